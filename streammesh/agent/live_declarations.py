"""Keeps the declared limits, failure hooks, retentions and schedules in Redis equal to what the live agents declare.

Each agent writes its declarations when it starts. If that agent then leaves, as after a rollback, its declarations
would stay. So whenever the membership changes, each agent rewrites whatever no newer live agent declares.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence

from streammesh.agent.assembly import Declared
from streammesh.agent.workflow_limits import WorkflowLimits
from streammesh.client.mesh import Mesh
from streammesh.errors import ScheduleNotFound
from streammesh.handlers.handler import Handler
from streammesh.limits.limit import Limit, gates_word
from streammesh.limits.limit_store import declared_as
from streammesh.registry.agent_info import AgentInfo, queues_of
from streammesh.scheduling.record import is_marked_stopped
from streammesh.scheduling.stops import Stops, is_stale
from streammesh.tasks.endings import Endings, ending_fields
from streammesh.text.printable import logger

#: Seconds between checks of the in-memory roster, which cost no Redis command.
TICK = 1.0
#: Seconds after a membership change until a second check, which undoes a write that raced with an agent's start. A
#: schedule must be undeclared for this long before it is reported, so that a restart causes no warning.
SETTLE = 5.0
#: Seconds between checks that the overrides of limits on runs have reached all shards.
COPY_INTERVAL = 10.0

_log = logger("streammesh.agent")


class LiveDeclarations:
    """Restores the limits, failure hooks, retentions and schedules declared by the agent with the ID ``me``."""

    def __init__(self, mesh: Mesh, me: str, declared: Declared) -> None:
        self._mesh = mesh
        self._me = me
        self._declared = declared
        self._run_limits = WorkflowLimits(mesh, declared.workflows, declared.limits)
        self._endings = Endings(mesh.store, mesh.keys)
        #: Newer agents -> the schedules that they declare, which never change.
        self._schedules_of: dict[str, list[str]] = {}
        #: Schedules that no live agent declares -> when that was first seen (monotonic).
        self._undeclared: dict[str, float] = {}
        self._reported: set[str] = set()

    async def loop(self) -> None:
        """Check after each membership change, and once more when the membership has settled."""
        checked, again, copied = "", float("inf"), time.monotonic()
        while True:
            await asyncio.sleep(TICK)
            cursor = self._mesh.roster.cursor
            if cursor != checked or time.monotonic() >= again:
                await self._check()
                postponed = self._run_limits.postponed_at is not None
                pending = cursor != checked or postponed or self._undeclared.keys() - self._reported
                checked, again = cursor, time.monotonic() + SETTLE if pending else float("inf")
            if time.monotonic() - copied >= COPY_INTERVAL:
                copied = time.monotonic()
                await self._run_limits.copy_overrides()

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
        if await self._changed_endings():
            await mesh.roster.look()
            if endings := await self._changed_endings():
                await self._endings.declare(endings)
                names = ", ".join(sorted({field.partition(" ")[0] for field in endings}))
                _log.info("agent=%s restored its declared on_failure and retention for %s", self._me, names)
        if any(await self._run_limits.changed()):
            await mesh.roster.look()
            newer = self._newer()
            if newer is not None and (restored := await self._run_limits.restore(peer.id for peer in newer)):
                _log.info("agent=%s restored its declared limits for %s", self._me, ", ".join(restored))
        else:
            self._run_limits.postponed_at = None
        if self._newer() == []:
            await self._report_undeclared(await mesh.registry.agents())
        else:
            self._undeclared.clear()

    def _newer(self) -> list[AgentInfo] | None:
        """Return newer agents that are not draining, newest first. Return None if this agent is draining or
        unlisted."""
        peers = {peer.id: peer for peer in self._mesh.roster.cached() if peer.state != "draining"}
        if self._me not in peers:
            return None
        newer = (peer for peer in peers.values() if peer.epoch > peers[self._me].epoch)
        return sorted(newer, key=lambda peer: -peer.epoch)

    def _own_handlers(self) -> tuple[list[Handler], set[str]]:
        """Return the handlers whose declarations this agent restores, and the capabilities of newer agents."""
        newer = self._newer()
        offered = {name for peer in newer or () for name in queues_of(peer)}
        own = [handler for name, handler in self._declared.handlers.items() if name not in offered]
        return [] if newer is None else own, offered

    async def _changed_endings(self) -> dict[str, str]:
        handlers, _ = self._own_handlers()
        return await self._endings.changed(ending_fields((h.capability, h.on_failure, h.retention) for h in handlers))

    async def _changed_limits(self) -> tuple[list[Limit], dict[str, str]]:
        """Return the arguments for `Limits.declare`: whatever differs in Redis and no newer agent declares."""
        mesh, limits = self._mesh, self._declared.limits
        handlers, offered_by_newer = self._own_handlers()
        if not handlers:
            return [], {}
        changed = []
        for name in sorted({name for handler in handlers for name in handler.limits}):
            stored = await mesh.limits.get(name)
            # An agent declares exactly the limits that its capabilities name.
            if stored and offered_by_newer.isdisjoint(stored.capabilities) and not declared_as(stored, limits[name]):
                changed.append(limits[name])
        stored_gates = await mesh.store.command("HMGET", mesh.keys.gated, *(handler.capability for handler in handlers))
        gates = {}
        for handler, before in zip(handlers, stored_gates, strict=True):
            declared = gates_word(handler.capability, handler.limits, handler.fair, limits)
            # "over" is a capability without limits whose queue is still emptying.
            if (declared or "over") != (before or "over") or any(limit.name in handler.limits for limit in changed):
                gates[handler.capability] = declared
        return changed, gates

    async def _own_schedules(self) -> list[str]:
        """Return the schedules that this agent declares and no newer agent does."""
        newer = self._newer()
        if newer is None:
            return []
        own = set(self._declared.schedules)
        self._schedules_of = {peer.id: self._schedules_of[peer.id] for peer in newer if peer.id in self._schedules_of}
        for peer in newer:
            if not own:
                break
            if peer.id not in self._schedules_of:
                names = await self._mesh.store.look("HGET", self._mesh.keys.agent(peer.id), "schedules")
                if names is not None:
                    self._schedules_of[peer.id] = names.split()
            own.difference_update(self._schedules_of.get(peer.id, ()))
        return sorted(own)

    async def _restore_schedule(self, name: str) -> None:
        """Rewrite a schedule, unless an operator has removed or replaced it since the agent started."""
        with contextlib.suppress(ScheduleNotFound):
            if "declared" in (await self._mesh.schedules.read(name))[1].fields:
                await self._declared.schedules[name].put(self._mesh, self._declared.name, restore=True)

    async def _report_undeclared(self, agents: Sequence[AgentInfo]) -> None:
        """Stop the schedules that were deleted from the code, and warn about the other undeclared ones."""
        found = await self._mesh.schedules.undeclared(agents)
        found = [schedule for schedule in found if schedule.state != "ended" and not is_marked_stopped(schedule)]
        now = time.monotonic()
        self._undeclared = {schedule.name: self._undeclared.get(schedule.name, now) for schedule in found}
        self._reported &= self._undeclared.keys()
        for schedule in found:
            if now - self._undeclared[schedule.name] < SETTLE:
                continue
            if is_stale(schedule, agents):
                # The next check confirms the stop.
                self._reported.discard(schedule.name)
                await Stops(self._mesh.store, self._mesh.keys).update(schedule)
                continue
            if schedule.state == "active" and schedule.name not in self._reported:
                message = (
                    f"schedule {schedule.name} still starts the {schedule.kind} {schedule.target}, but no live "
                    f"agent declares it (agent {schedule.fields['declared']} did); if it was removed from the code, "
                    f"run: streammesh schedule rm {schedule.name}"
                )
                _log.warning("agent=%s %s", self._me, message)
            self._reported.add(schedule.name)
