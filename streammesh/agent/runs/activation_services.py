"""The services that the activations of an agent share."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from streammesh.agent.claiming.slots import Slots
from streammesh.agent.claiming.storage_waits import StorageWaits
from streammesh.agent.claiming.suspects import Suspects
from streammesh.agent.claiming.timing import MaintenanceWakeup, ServerClock
from streammesh.agent.runs.compared_runs import ComparedRuns
from streammesh.agent.runs.execution_cache import ExecutionCache
from streammesh.agent.runs.journal_memory_budget import JournalMemory
from streammesh.agent.runs.large_runs import LargeRuns
from streammesh.agent.runs.local_steps import Threads
from streammesh.agent.runs.mismatched_runs import MismatchedRuns
from streammesh.agent.runs.run_committer import RunCommitter
from streammesh.agent.tasks.chunk_writer import ChunkWriter
from streammesh.client.mesh import Mesh
from streammesh.handlers.around import Around
from streammesh.runs.engine.execution import Execution
from streammesh.runs.run import Run
from streammesh.runs.workflow import Workflow
from streammesh.runtime.give_way import LoopBudget
from streammesh.wire.error_text import exc_info
from streammesh.wire.times import iso

_log = logging.getLogger("streammesh.agent")


@dataclass(slots=True)
class ActivationServices:
    """The services that all activations of the agent ``me`` share.

    ``around`` is the middleware, and ``inject`` injects dependencies into a workflow's step.
    """

    mesh: Mesh
    me: str
    workflows: Mapping[str, Workflow]
    slots: Slots
    clock: ServerClock
    wakeup: MaintenanceWakeup
    threads: Threads
    around: Around
    inject: Callable[[Callable[..., Any], Workflow], Callable[..., Any]]
    #: How long, in seconds, an activation waits for the next answer before it parks its run.
    linger: float
    #: Limits on the long journals that are replayed concurrently and held in memory.
    long_replays: asyncio.Semaphore
    journal_memory: JournalMemory
    suspects: Suspects
    committer: RunCommitter
    chunks: ChunkWriter
    storage_waits: StorageWaits
    cache: ExecutionCache
    large_runs: LargeRuns
    loop_budget: LoopBudget = field(default_factory=LoopBudget)
    mismatches: MismatchedRuns = field(default_factory=MismatchedRuns)
    compared: ComparedRuns = field(default_factory=ComparedRuns)
    #: The latest errors that were logged.
    reported: deque[tuple[Any, ...]] = field(default_factory=lambda: deque(maxlen=200))

    def now_iso(self) -> str:
        """Return the current time by the Redis clock."""
        return iso(self.clock.now())

    def begin(self, workflow: Workflow, execution: Execution, input: dict[str, Any]) -> Any:
        """Create a workflow's coroutine."""
        mesh = self.mesh
        lookups = mesh.auctions.eligible, mesh.votes.electorate, mesh.registry.resolve
        run = Run(execution, mesh.keys, *lookups, workflow.takes, mesh.asking.affine)
        return workflow.begin(execution, run, input)

    def report(self, run: str, what: str, error: BaseException | None, generation: int) -> None:
        """Log a workflow's unawaited error, unless an earlier activation on this agent has logged it."""
        known = (run, generation, what, repr(type(error)))
        if known not in self.reported:
            self.reported.append(known)
            _log.error("agent=%s run=%s %s", self.me, run, what, exc_info=exc_info(error))
