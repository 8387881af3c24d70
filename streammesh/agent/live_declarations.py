"""Keeps the declared limits, failure hooks, retentions and schedules in Redis equal to what the live agents declare.

Each agent writes its declarations when it starts. If that agent then leaves, as after a rollback, its declarations
would stay. So whenever the membership changes, each agent rewrites whatever no newer live agent declares, and
removes what no live agent declares. See `shared_declarations`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Collection, Sequence

from streammesh.agent.assembly import Declared
from streammesh.agent.shared_declarations import SharedDeclarations, run_target
from streammesh.agent.workflow_limits import WorkflowLimits
from streammesh.client.mesh import Mesh
from streammesh.errors import ScheduleNotFound
from streammesh.limits.limit import Limit
from streammesh.limits.limit_store import declared_as
from streammesh.registry.agent_info import AgentInfo, queues_of
from streammesh.scheduling.record import is_marked_stopped
from streammesh.scheduling.stops import Stops, is_stale
from streammesh.tasks.endings import Endings
from streammesh.text.commands import command_line
from streammesh.text.printable import logger

#: Seconds between checks of the in-memory roster, which cost no Redis command.
TICK = 1.0
#: Seconds after a membership change until a second check, which undoes a write that raced with an agent's start. A
#: schedule must be undeclared for this long before it is stopped or reported, so that a restart causes neither.
SETTLE = 5.0
#: Seconds between checks that the overrides of limits on runs have reached all shards.
COPY_INTERVAL = 10.0

_log = logger("streammesh.agent")


class LiveDeclarations:
    """Restores the limits, failure hooks, retentions and schedules declared by the agent with the ID ``me``."""

    def __init__(self, mesh: Mesh, me: str, declared: Declared, run_limits: WorkflowLimits) -> None:
        self._mesh = mesh
        self._me = me
        self._declared = declared
        self._run_limits = run_limits
        #: A card field that never changes -> newer agents -> the names in that field.
        self._lists: dict[str, dict[str, list[str]]] = {}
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
        mesh, declared = self._mesh, self._declared
        shared = await self._shared()
        # Most agents find nothing to do here, without reading the registry.
        if shared and (
            (await self._changed_limits(shared))[1]
            or await shared.endings(declared.handlers.values(), declared.workflows)
            or any(await self._run_limits.changed(shared))
            or await self._own_schedules()
        ):
            # An agent that has just written its declarations may not be in the in-memory roster yet.
            await mesh.roster.look()
            if shared := await self._shared():
                await self._restore(shared)
        else:
            self._run_limits.postponed_at = None
        if self._newer() == []:
            await self._report_undeclared(await mesh.registry.agents())
        else:
            self._undeclared.clear()

    async def _restore(self, shared: SharedDeclarations) -> None:
        mesh, declared = self._mesh, self._declared
        limits, gates = await self._changed_limits(shared)
        if gates:
            await mesh.limits.declare(limits, gates)
            _log.info("agent=%s restored its declared limits for %s", self._me, ", ".join(gates))
        if endings := await shared.endings(declared.handlers.values(), declared.workflows):
            await Endings(mesh.store, mesh.keys).declare(endings)
            names = ", ".join(sorted({field.partition(" ")[0] for field in endings}))
            _log.info("agent=%s restored its declared on_failure and retention for %s", self._me, names)
        if restored := await self._run_limits.restore(shared):
            _log.info("agent=%s restored its declared limits for %s", self._me, ", ".join(restored))
        for name in await self._own_schedules():
            await self._restore_schedule(name)

    def _newer(self) -> list[AgentInfo] | None:
        """Return newer agents that are not draining, newest first. Return None if this agent is draining or
        unlisted."""
        peers = {peer.id: peer for peer in self._mesh.roster.cached() if peer.state != "draining"}
        if self._me not in peers:
            return None
        newer = (peer for peer in peers.values() if peer.epoch > peers[self._me].epoch)
        return sorted(newer, key=lambda peer: -peer.epoch)

    async def _shared(self) -> SharedDeclarations | None:
        """Return None if this agent is draining or unlisted."""
        if (newer := self._newer()) is None:
            return None
        offered = {name for peer in newer for name in queues_of(peer)}
        offered.update(map(run_target, await self._listed_by(newer, "workflows", self._declared.workflows)))
        return SharedDeclarations(self._mesh, self._me, offered)

    async def _listed_by(self, peers: Sequence[AgentInfo], field: str, own: Collection[str]) -> set[str]:
        """Return those of the names ``own`` that one of ``peers`` has in this field of its card."""
        known = self._lists.get(field, {})
        self._lists[field] = known = {peer.id: known[peer.id] for peer in peers if peer.id in known}
        found: set[str] = set()
        for peer in peers:
            if len(found) == len(own):
                break
            if peer.id not in known:
                names = await self._mesh.store.look("HGET", self._mesh.keys.agent(peer.id), field)
                if names is not None:
                    known[peer.id] = names.split()
            found.update(name for name in known.get(peer.id, ()) if name in own)
        return found

    async def _changed_limits(self, shared: SharedDeclarations) -> tuple[list[Limit], dict[str, str]]:
        """Return the arguments for `Limits.declare`. The values of a newer agent's limits stay."""
        limits, handlers = self._declared.limits, dict(self._declared.handlers)
        own = [handler for name, handler in handlers.items() if name not in shared.newer]
        changed = []
        for name in sorted({name for handler in own for name in handler.limits}):
            stored = await self._mesh.limits.get(name)
            taken = stored and any(capability in shared.newer for capability in stored.capabilities)
            if stored and not taken and not declared_as(stored, limits[name]):
                changed.append(limits[name])
        return changed, {
            capability: wanted
            for capability, (before, wanted) in (await shared.gates(handlers.values(), limits)).items()
            if wanted != before or any(limit.name in handlers[capability].limits for limit in changed)
        }

    async def _own_schedules(self) -> list[str]:
        """Return the schedules that this agent declares and no newer agent does."""
        newer = self._newer()
        if newer is None:
            return []
        own = self._declared.schedules.keys()
        return sorted(own - await self._listed_by(newer, "schedules", own))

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
                    f"run: {command_line('schedule rm', schedule.name)}"
                )
                _log.warning("agent=%s %s", self._me, message)
            self._reported.add(schedule.name)
