"""Keeps the declared limits and schedules in Redis equal to what the live agents declare.

Each agent writes its declarations when it starts. If that agent then leaves, as after a rollback, its declarations
would stay. So whenever the membership changes, each agent rewrites whatever no newer live agent declares.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from streammesh.agent.assembly import Declared
from streammesh.client.mesh import Mesh
from streammesh.errors import ScheduleNotFound
from streammesh.limits.limit import Limit, gates_word
from streammesh.limits.limit_store import LimitState
from streammesh.registry.agent_info import AgentInfo
from streammesh.wire.printable import logger

#: Seconds between two looks at the in-memory roster. A look costs no Redis command.
TICK = 1.0
#: Seconds after a membership change until a second check, which undoes a write that raced with an agent's start. A
#: schedule must be undeclared for this long before it is reported, so that a restart causes no warning.
SETTLE = 5.0

_log = logger("streammesh.agent")


class LiveDeclarations:
    """The declarations of the running agent with the ID ``me``."""

    def __init__(self, mesh: Mesh, me: str, declared: Declared) -> None:
        self._mesh = mesh
        self._me = me
        self._declared = declared
        self._agents = 1
        #: Schedules that no live agent declares -> when that was first seen (monotonic).
        self._undeclared: dict[str, float] = {}
        self._reported: set[str] = set()

    async def loop(self) -> None:
        """Check after each membership change, and once more when the membership has settled."""
        checked, again = "", float("inf")
        while True:
            # Each check reads all agent cards, so large meshes check less often.
            await asyncio.sleep(TICK * max(1.0, self._agents / 20))
            cursor = self._mesh.roster.cursor
            if cursor != checked or time.monotonic() >= again:
                await self._check()
                pending = cursor != checked or self._undeclared.keys() - self._reported
                checked, again = cursor, time.monotonic() + SETTLE if pending else float("inf")

    async def _check(self) -> None:
        agents = await self._mesh.registry.agents()
        self._agents = len(agents)
        me = next((one for one in agents if one.id == self._me), None)
        if me is None or me.state == "draining":
            return
        newer = [one for one in agents if one.epoch > me.epoch and one.state != "draining"]
        await self._restore_limits({name for one in newer for name in one.capabilities})
        await self._restore_schedules({name for one in newer for name in one.schedules})
        if newer:
            self._undeclared.clear()
        else:
            await self._report_undeclared(agents)

    async def _restore_limits(self, offered_by_newer: set[str]) -> None:
        mesh, limits = self._mesh, self._declared.limits
        handlers = [one for one in self._declared.handlers.values() if one.capability not in offered_by_newer]
        if not handlers:
            return
        changed = []
        for name in sorted({name for one in handlers for name in one.limits}):
            stored = await mesh.limits.get(name)
            # An agent declares exactly the limits that its capabilities name.
            if stored and offered_by_newer.isdisjoint(stored.capabilities) and not _same(stored, limits[name]):
                changed.append(limits[name])
        stored_gates = await mesh.store.command("HMGET", mesh.keys.gated, *(one.capability for one in handlers))
        gates = {}
        for one, before in zip(handlers, stored_gates, strict=True):
            word = gates_word(one.capability, one.limits, one.fair, limits)
            # "over" is a capability without limits whose queue is still emptying.
            if (word or "over") != (before or "over") or any(limit.name in one.limits for limit in changed):
                gates[one.capability] = word
        # Only on a difference: declaring resets the turns of all waiting keys.
        if gates:
            await mesh.limits.declare(changed, gates)
            _log.info("agent=%s restored its declared limits for %s", self._me, ", ".join(gates))

    async def _restore_schedules(self, declared_by_newer: set[str]) -> None:
        for name, schedule in self._declared.schedules.items():
            if name in declared_by_newer:
                continue
            try:
                _, stored = await self._mesh.schedules.read(name)
            except ScheduleNotFound:
                continue
            # What an operator has removed or replaced stays so until an agent starts.
            if "declared" in stored.fields:
                await schedule.put(self._mesh, self._declared.name)

    async def _report_undeclared(self, agents: Sequence[AgentInfo]) -> None:
        found = [one for one in await self._mesh.schedules.undeclared(agents) if one.state == "active"]
        now = time.monotonic()
        self._undeclared = {one.name: self._undeclared.get(one.name, now) for one in found}
        self._reported &= self._undeclared.keys()
        for one in found:
            if one.name not in self._reported and now - self._undeclared[one.name] >= SETTLE:
                self._reported.add(one.name)
                said = (
                    f"schedule {one.name} still starts the {one.kind} {one.target}, but no live agent declares it "
                    f"(agent {one.fields['declared']} did); if it was removed from the code, run: "
                    f"streammesh schedule rm {one.name}"
                )
                _log.warning("agent=%s %s", self._me, said)


def _same(stored: LimitState, limit: Limit) -> bool:
    """Whether ``stored`` was declared as ``limit``. An operator's override makes no difference."""
    declared = (",".join(limit.args()[1:5]), limit.each, limit.strict, limit.stops)
    return (stored.declared, stored.each, stored.strict, stored.stops) == declared
