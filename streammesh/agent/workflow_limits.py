"""Checks the limits that an agent's workflows name, and keeps them stored in the mesh."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from streammesh.agent.shared_declarations import SharedDeclarations, run_target
from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError
from streammesh.handlers.handler import Handler
from streammesh.limits.limit import Limit, in_joining_order, run_gates
from streammesh.limits.limit_store import declared_as
from streammesh.limits.run_limits import RunLimits
from streammesh.text.printable import logger

if TYPE_CHECKING:
    from streammesh.runs.workflow import Workflow

#: How long an older agent waits before it relaxes the limits of a newer agent that has left. That agent may only be
#: restarting, and runs that were released cannot be put back in line.
ROLLBACK_GRACE_S = 300.0

_log = logger("streammesh.agent")


def check_unshared(workflows: Iterable[Workflow], handlers: Iterable[Handler]) -> None:
    """Raise ConfigError if a workflow and a capability name the same limit."""
    of_tasks = {name: handler.capability for handler in handlers for name in handler.limits}
    for workflow in workflows:
        for name in sorted(of_tasks.keys() & workflow.limits):
            raise ConfigError(
                f"workflow {workflow.name!r} and capability {of_tasks[name]!r} both name the limit {name!r}, but a "
                "limit counts either runs or tasks; declare a separate limit for each"
            )


def _removals(stored: Mapping[str, str], gates: Mapping[str, str]) -> list[str]:
    return [
        f"the limit {name} of workflow {workflow}"
        for workflow, names in gates.items()
        for name in stored.get(workflow, "").split()
        if name not in names.split()
    ]


class WorkflowLimits:
    """The limits of the ``workflows`` of the agent ``me``. Raises ConfigError if the mesh cannot enforce them."""

    def __init__(self, mesh: Mesh, me: str, workflows: Mapping[str, Workflow], limits: Mapping[str, Limit]) -> None:
        self._mesh = mesh
        self._me = me
        self._stored = RunLimits(mesh.store, mesh.keys)
        self._gates = {name: run_gates(w.name, w.limits, limits, mesh.keys.shards) for name, w in workflows.items()}
        self._limits = {name: limits[name] for workflow in workflows.values() for name in workflow.limits}
        #: The `_removals` that wait only for agents which were there before this one. They need no grace period.
        self._deferred: set[str] = set()
        #: When `restore` first postponed the changes that are still pending (monotonic).
        self.postponed_at: float | None = None

    async def declare(self) -> None:
        """Store all limits. A workflow loses those that no live agent declares."""
        if not self._gates:
            return
        shards = await self._shards()
        gates = await self._changed_gates(shards, SharedDeclarations(self._mesh, self._me))
        for text in _removals(shards[0], gates):
            _log.warning("removing %s, because no live agent declares it", text)
        self._deferred = set(_removals({**shards[0], **gates}, self._gates))
        for text in sorted(self._deferred):
            _log.info("keeping %s while another agent declares it", text)
        await self._write(list(self._limits), gates)

    async def _write(self, names: Sequence[str], gates: Mapping[str, str]) -> None:
        if names:
            await self._mesh.limits.declare([self._limits[name] for name in names], {})
        await self._stored.apply(list(self._limits), gates)

    async def _shards(self) -> list[dict[str, str]]:
        return [await self._stored.gates(shard) for shard in range(self._mesh.keys.shards)]

    async def _changed_gates(self, shards: Sequence[Mapping[str, str]], shared: SharedDeclarations) -> dict[str, str]:
        own = {run_target(workflow): gates.split() for workflow, gates in self._gates.items()}
        stored = {run_target(workflow): shards[0].get(workflow, "").split() for workflow in self._gates}
        wanted, changed = await shared.merged(own, stored), {}
        for workflow in self._gates:
            target = run_target(workflow)
            if target in shared.newer and wanted[target] == stored[target]:
                continue
            gates = in_joining_order([await self._limit(name) for name in wanted[target]])
            if any(shard.get(workflow, "") != gates for shard in shards):
                changed[workflow] = gates
        return changed

    async def _limit(self, name: str) -> Limit:
        if name in self._limits:
            return self._limits[name]
        stored = await self._mesh.limits.get(name)
        return Limit(name, each=stored.each, strict=stored.strict) if stored else Limit(name)

    async def changed(self, shared: SharedDeclarations) -> tuple[list[str], dict[str, str]]:
        """Return the limits and the workflows' gates that this agent has to store."""
        if not self._gates:
            return [], {}
        names = []
        for name, limit in self._limits.items():
            stored = await self._mesh.limits.get(name)
            taken = stored and any(run_target(workflow) in shared.newer for workflow in stored.workflows)
            if stored and not taken and not declared_as(stored, limit):
                names.append(name)
        shards = await self._shards()
        self._deferred.intersection_update(_removals(shards[0], self._gates))
        return names, await self._changed_gates(shards, shared)

    async def restore(self, shared: SharedDeclarations) -> list[str]:
        """Store whatever has `changed`, and return the names of those limits and workflows.

        If that would relax the limits of a newer agent that has left, nothing is stored until `ROLLBACK_GRACE_S` has
        passed.
        """
        names, gates = await self.changed(shared)
        if not (names or gates):
            self.postponed_at = None
            return []
        removals = _removals(await self._stored.gates(), gates)
        if relaxed := ", ".join([text for text in removals if text not in self._deferred] + await self._raised(names)):
            if self.postponed_at is None:
                self.postponed_at = time.monotonic()
                message = "no live agent declares %s; reverting to this agent's limits in %g s unless one returns"
                _log.warning(message, relaxed, ROLLBACK_GRACE_S)
            if time.monotonic() - self.postponed_at < ROLLBACK_GRACE_S:
                return []
            _log.warning("reverting %s, so waiting runs may start", relaxed)
        for text in self._deferred.intersection(removals):
            _log.warning("removing %s, because no live agent declares it", text)
        self.postponed_at = None
        await self._write(names, gates)
        self._deferred.difference_update(removals)
        return [*names, *gates]

    async def _raised(self, names: Sequence[str]) -> list[str]:
        """Describe the stored settings that are tighter than those of this agent's limits ``names``."""
        found = []
        for name in names:
            own, stored = self._limits[name], await self._mesh.limits.get(name)
            if stored and (bool(own.each) != stored.each or (own.concurrency or 0) > (stored.concurrency or 0)):
                found.append(f"the current settings of the limit {name}")
        return found

    async def copy_overrides(self) -> None:
        """Apply an override that an earlier release or an interrupted client stored only in the first shard."""
        if self._limits:
            await self._stored.apply(list(self._limits))
