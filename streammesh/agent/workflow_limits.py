"""Checks the limits that an agent's workflows name, and keeps them stored in the mesh."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError
from streammesh.handlers.handler import Handler
from streammesh.limits.limit import Limit, run_gates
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
    """The limits of an agent's ``workflows``. Raises ConfigError if the mesh cannot enforce them."""

    def __init__(self, mesh: Mesh, workflows: Mapping[str, Workflow], limits: Mapping[str, Limit]) -> None:
        self._mesh = mesh
        self._stored = RunLimits(mesh.store, mesh.keys)
        self._gates = {name: run_gates(w.name, w.limits, limits, mesh.keys.shards) for name, w in workflows.items()}
        self._limits = {name: limits[name] for workflow in workflows.values() for name in workflow.limits}
        #: When `restore` first postponed the changes that are still pending (monotonic).
        self.postponed_at: float | None = None

    async def declare(self) -> None:
        """Store all limits. A workflow that names none loses those of earlier deployments."""
        if self._gates:
            for text in _removals(await self._stored.gates(), self._gates):
                _log.warning("removing %s, because this agent's code does not name it", text)
        await self._write(list(self._limits), self._gates)

    async def _write(self, names: Sequence[str], gates: Mapping[str, str]) -> None:
        if names:
            await self._mesh.limits.declare([self._limits[name] for name in names], {})
        if names or gates:
            await self._stored.apply(list(self._limits), gates)

    async def changed(self, newer: Iterable[str] = ()) -> tuple[list[str], dict[str, str]]:
        """Return the limits and the workflows' gates that differ in Redis, unless an agent in ``newer`` has them."""
        mesh = self._mesh
        if not self._gates:
            return [], {}
        taken = set[str]()
        for agent in newer:
            taken.update((await mesh.store.look("HGET", mesh.keys.agent(agent), "workflows") or "").split())
            if taken >= self._gates.keys():
                return [], {}
        names = []
        for name, limit in self._limits.items():
            stored = await mesh.limits.get(name)
            if stored and taken.isdisjoint(stored.workflows) and not declared_as(stored, limit):
                names.append(name)
        shards = [await self._stored.gates(shard) for shard in range(mesh.keys.shards)]
        own = {workflow: gates for workflow, gates in self._gates.items() if workflow not in taken}
        return names, {name: gates for name, gates in own.items() if any(s.get(name, "") != gates for s in shards)}

    async def restore(self, newer: Iterable[str]) -> list[str]:
        """Store whatever has `changed`, and return the names of those limits and workflows.

        If that could release waiting runs, nothing is stored until `ROLLBACK_GRACE_S` has passed.
        """
        names, gates = await self.changed(newer)
        if (names or gates) and (relaxed := await self._relaxed(names, gates)):
            if self.postponed_at is None:
                self.postponed_at = time.monotonic()
                message = "no live agent declares %s; reverting to this agent's limits in %g s unless one returns"
                _log.warning(message, relaxed, ROLLBACK_GRACE_S)
            if time.monotonic() - self.postponed_at < ROLLBACK_GRACE_S:
                return []
            _log.warning("reverting %s, so waiting runs may start", relaxed)
        self.postponed_at = None
        await self._write(names, gates)
        return [*names, *gates]

    async def _relaxed(self, names: Sequence[str], gates: Mapping[str, str]) -> str:
        """Describe the stored restrictions that these changes would lift, or return ''."""
        found = _removals(await self._stored.gates(), gates)
        for name in names:
            own, stored = self._limits[name], await self._mesh.limits.get(name)
            if stored and (bool(own.each) != stored.each or (own.concurrency or 0) > (stored.concurrency or 0)):
                found.append(f"the current settings of the limit {name}")
        return ", ".join(found)

    async def copy_overrides(self) -> None:
        """Apply an override that an earlier release or an interrupted client stored only in the first shard."""
        if self._limits:
            await self._stored.apply(list(self._limits))
