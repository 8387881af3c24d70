"""Checks the limits that an agent's workflows name, and keeps them stored in the mesh."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError
from streammesh.handlers.handler import Handler
from streammesh.limits.limit import Limit, run_gates
from streammesh.limits.limit_store import declared_as
from streammesh.limits.run_limits import RunLimits

if TYPE_CHECKING:
    from streammesh.runs.workflow import Workflow


def check_unshared(workflows: Iterable[Workflow], handlers: Iterable[Handler]) -> None:
    """Raise ConfigError if a workflow and a capability name the same limit."""
    of_tasks = {name: handler.capability for handler in handlers for name in handler.limits}
    for workflow in workflows:
        for name in sorted(of_tasks.keys() & workflow.limits):
            raise ConfigError(
                f"workflow {workflow.name!r} and capability {of_tasks[name]!r} both name the limit {name!r}, but a "
                "limit counts either runs or tasks; declare a separate limit for each"
            )


class WorkflowLimits:
    """The limits of an agent's ``workflows``. Raises ConfigError if the mesh cannot enforce them."""

    def __init__(self, mesh: Mesh, workflows: Mapping[str, Workflow], limits: Mapping[str, Limit]) -> None:
        self._mesh = mesh
        self._stored = RunLimits(mesh.store, mesh.keys)
        self._gates = {name: run_gates(w.name, w.limits, limits, mesh.keys.shards) for name, w in workflows.items()}
        self._limits = {name: limits[name] for workflow in workflows.values() for name in workflow.limits}

    async def declare(self) -> None:
        """Store all limits. A workflow that names none loses those of earlier deployments."""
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
        """Store whatever has `changed`, and return the names of those limits and workflows."""
        names, gates = await self.changed(newer)
        await self._write(names, gates)
        return [*names, *gates]

    async def copy_overrides(self) -> None:
        """Apply an override that an earlier release or an interrupted client stored only in the first shard."""
        if self._limits:
            await self._stored.apply(list(self._limits))
