"""Keeps the declared limits and schedules in Redis equal to what the live agents declare.

Each agent writes its declarations when it starts. If that agent then leaves, as after a rollback, its declarations
would stay. So whenever the membership changes, each agent rewrites whatever no newer live agent declares.
"""

from __future__ import annotations

import asyncio
import contextlib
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
        #: Newer agents -> the schedules that they declare, which never change.
        self._schedules_of: dict[str, list[str]] = {}
        #: Schedules that no live agent declares -> when that was first seen (monotonic).
        self._undeclared: dict[str, float] = {}
        self._reported: set[str] = set()

    async def loop(self) -> None:
        """Check after each membership change, and once more when the membership has settled."""
        checked, again = "", float("inf")
        while True:
            await asyncio.sleep(TICK)
            cursor = self._mesh.roster.cursor
            if cursor != checked or time.monotonic() >= again:
                await self._check()
                pending = cursor != checked or self._undeclared.keys() - self._reported
                checked, again = cursor, time.monotonic() + SETTLE if pending else float("inf")

    async def _check(self) -> None:
        mesh = self._mesh
        # Most agents find nothing to do here, without reading the registry.
        if (await self._changed_limits())[1] or await self._own_schedules():
            # An agent that has just written its declarations may not be in the in-memory roster yet.
            await mesh.roster.look()
            limits, gates = await self._changed_limits()
            if gates:
                await mesh.limits.declare(limits, gates)
                _log.info("agent=%s restored its declared limits for %s", self._me, ", ".join(gates))
            for name in await self._own_schedules():
                await self._restore_schedule(name)
        if self._newer() == []:
            await self._report_undeclared(await mesh.registry.agents())
        else:
            self._undeclared.clear()

    def _newer(self) -> list[AgentInfo] | None:
        """The agents that started after this one and are not draining, newest first. None if this agent has no say,
        because it is draining or not in the registry."""
        peers = {one.id: one for one in self._mesh.roster.cached() if one.state != "draining"}
        if self._me not in peers:
            return None
        newer = (one for one in peers.values() if one.epoch > peers[self._me].epoch)
        return sorted(newer, key=lambda one: -one.epoch)

    async def _changed_limits(self) -> tuple[list[Limit], dict[str, str]]:
        """The arguments for `Limits.declare`: what differs in Redis and is not declared by a newer agent."""
        mesh, limits, newer = self._mesh, self._declared.limits, self._newer()
        offered_by_newer = {name for one in newer or () for name in one.capabilities}
        handlers = [one for one in self._declared.handlers.values() if one.capability not in offered_by_newer]
        if newer is None or not handlers:
            return [], {}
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
        return changed, gates

    async def _own_schedules(self) -> list[str]:
        """The schedules that this agent declares and no newer agent does."""
        newer = self._newer()
        if newer is None:
            return []
        own = set(self._declared.schedules)
        self._schedules_of = {one.id: self._schedules_of[one.id] for one in newer if one.id in self._schedules_of}
        for one in newer:
            if not own:
                break
            if one.id not in self._schedules_of:
                names = await self._mesh.store.look("HGET", self._mesh.keys.agent(one.id), "schedules")
                if names is not None:
                    self._schedules_of[one.id] = names.split()
            own.difference_update(self._schedules_of.get(one.id, ()))
        return sorted(own)

    async def _restore_schedule(self, name: str) -> None:
        """A schedule that an operator has removed or replaced stays that way until an agent starts."""
        with contextlib.suppress(ScheduleNotFound):
            if "declared" in (await self._mesh.schedules.read(name))[1].fields:
                await self._declared.schedules[name].put(self._mesh, self._declared.name)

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
