"""Executes each claimed run in a `RunActivation`, and releases the run if its activation is interrupted."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from streammesh.agent.claiming.claimed_entry import RunClaim, StopReason
from streammesh.agent.claiming.outcome import Release
from streammesh.agent.claiming.settler import Settler
from streammesh.agent.claiming.suspects import Suspects
from streammesh.agent.claiming.timing import MaintenanceWakeup, ServerClock
from streammesh.agent.runs.activation_services import ActivationServices
from streammesh.agent.runs.commit_throttle import CommitThrottle
from streammesh.agent.runs.execution_cache import DEFAULT_SIZE_BYTES, ExecutionCache
from streammesh.agent.runs.journal_memory_budget import JournalMemory
from streammesh.agent.runs.large_runs import LargeRuns
from streammesh.agent.runs.local_steps import Threads
from streammesh.agent.runs.run_activation import RunActivation
from streammesh.agent.runs.run_committer import RunCommitter
from streammesh.agent.tasks.chunk_writer import ChunkWriter
from streammesh.agent.tasks.key_check import warn_of_missing_key
from streammesh.client.mesh import Mesh
from streammesh.errors import (
    MeshError,
    StorageUnavailable,
    StoreUnavailable,
)
from streammesh.handlers.around import Around
from streammesh.runs.workflow import Workflow
from streammesh.runtime.encryption_keys import MissingKey
from streammesh.runtime.guarded_call import Raised
from streammesh.runtime.protected_tasks import cancel_once_started
from streammesh.wire.error_text import error_text, exc_info

#: How long an activation waits for the next answer before it parks its run.
LINGER_S = 0.2
#: The limits on the long journals that an agent replays concurrently and holds in memory.
MAX_CONCURRENT_READS, JOURNAL_BUDGET_BYTES = 4, 32 * 1024 * 1024
#: The interruptions, other than Redis outages, after which a run is stuck. Middleware failures have their own limit.
MAX_INTERRUPTIONS, MAX_MIDDLEWARE_FAILURES = 3, 100
#: The longest delay before a run is retried after a middleware failure.
MAX_RETRY_DELAY_S = 30.0
#: The range of the delay before a run is replayed if its large values could not be fetched.
STORAGE_RETRY_DELAY_S = (1.0, 5.0)

_log = logging.getLogger("streammesh.agent")


class RunMemory(NamedTuple):
    """The options of `Agent` for runs in memory. Sizes are in bytes, and None selects the default."""

    journal_budget: int | None
    run_cache: int | None
    read_only_context: bool


class RunExecutor:
    """Executes the runs that the agent ``me`` has claimed. ``threads`` is the number of threads for local steps."""

    def __init__(
        self,
        mesh: Mesh,
        me: str,
        workflows: Mapping[str, Workflow],
        threads: int,
        settler: Settler,
        clock: ServerClock,
        wakeup: MaintenanceWakeup,
        around: Around,
        inject: Callable[[Callable[..., Any], Workflow], Callable[..., Any]],
        memory: RunMemory,
    ) -> None:
        self._me = me
        self._mesh = mesh
        self._settler = settler
        self.slots = settler.slots
        # Tests replay every wake-up, so that they find code that is not deterministic.
        in_test = mesh.store.movable or mesh.testing_hooks.in_test
        cache_size = DEFAULT_SIZE_BYTES if memory.run_cache is None else memory.run_cache
        journal_memory = JournalMemory(memory.journal_budget or JOURNAL_BUDGET_BYTES)
        self.services = ActivationServices(
            mesh,
            me,
            workflows,
            settler.slots,
            clock,
            wakeup,
            Threads(me, threads),
            around,
            inject,
            # In a mesh with a movable clock, the test that moves it waits for runs to park.
            0.005 if mesh.store.movable else LINGER_S,
            asyncio.Semaphore(MAX_CONCURRENT_READS),
            journal_memory,
            Suspects(partial(mesh.journal.try_alone, me)),
            RunCommitter(mesh.journal, me, CommitThrottle(mesh, me, settler.slots)),
            ChunkWriter(mesh, me),
            settler.storage_waits,
            ExecutionCache(0 if in_test else cache_size, read_only_context=memory.read_only_context),
            # Middleware stays open while a run waits, and may hold a connection that the run's tasks need.
            LargeRuns(settler.slots, journal_memory, enabled=not (in_test or around.declared)),
        )
        self._claims: dict[str, RunClaim] = {}
        self._activations: dict[RunClaim, RunActivation] = {}

    def start(self, claim: RunClaim) -> None:
        former = self._claims.get(claim.id)
        if former and former.work and not former.work.done() and not former.stopping:
            # Redis lost data or declared this agent dead, so the previous activation is void.
            former.stopping = StopReason.LOST
            cancel_once_started(former.work)
        self._claims[claim.id] = claim
        self.slots.begin(claim, self._activate(claim), partial(self._settler.forget, claim))
        if self.slots.open <= 0:
            self.services.large_runs.park_one()

    def drain(self) -> None:
        """Release each run as soon as its running steps have finished."""
        for claim in list(self._claims.values()):
            activation = self._activations.get(claim)
            if not (claim.settling if activation is None else activation.drain()):
                self.slots.stop(claim, StopReason.RELEASE)
        # Queued at-most-once steps are recorded as started, so start them now to use the whole grace period.
        self.services.threads.remove_limits()

    async def _activate(self, claim: RunClaim) -> None:
        activation: RunActivation | None = None
        try:
            activation = self._activations[claim] = RunActivation(self.services, claim)
            while await activation.execute():
                activation.close()
                activation = self._activations[claim] = RunActivation(self.services, claim)
            if (last := activation.last_commit) is not None:
                del self._activations[claim]
                # If closing fails, the run still ends, and the error is raised again below.
                with contextlib.suppress(Exception):
                    activation.close()
                    activation = None
                await self.services.committer.send_last(claim, *last)
            self._settler.forget(claim)
        except BaseException as error:
            await self._interrupted(claim, error)
        finally:
            self._activations.pop(claim, None)
            if self._claims.get(claim.id) is claim:
                del self._claims[claim.id]
            self.slots.ended(claim)
            # Close last, so that an error here cannot leak the slot.
            if activation is not None:
                activation.close()

    async def _interrupted(self, claim: RunClaim, error: BaseException) -> None:
        """Release the run of an interrupted activation. Repeated interruptions make the run stuck."""
        me = asyncio.current_task()
        if isinstance(error, asyncio.CancelledError) and me is not None and me.cancelling():
            if claim.stopping is None:
                raise error
            if claim.stopping == StopReason.RELEASE:
                self._settler.settle(claim, Release())
            else:
                self._settler.forget(claim)
            return
        in_middleware = isinstance(error, Raised)
        error = error.error if isinstance(error, Raised) else error
        run = claim.id.removeprefix("run ")
        missing_key = str(error) if isinstance(error, MissingKey) else ""
        if missing_key:
            warn_of_missing_key(self._me, claim.capability, missing_key)
        elif isinstance(error, MeshError):
            _log.warning("agent=%s run=%s was interrupted and will be replayed: %s", self._me, run, error)
        else:
            _log.error("agent=%s run=%s was interrupted and will be replayed", self._me, run, exc_info=exc_info(error))
        if isinstance(error, StorageUnavailable | MissingKey) and not in_middleware and not claim.stopping:
            # Wait in Redis, so that other runs can use the slot.
            with contextlib.suppress(MeshError):
                delay = random.uniform(*STORAGE_RETRY_DELAY_S)
                await self._mesh.journal.give_up(self._me, run, claim.attempt, missing_key, "storage", 0, delay)
                self._settler.forget(claim)
                return
        if not in_middleware:
            # Back off, because Redis may be full or unavailable.
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1.0)
        try:
            # A key of the wrong type needs an operator, and does not count against the run.
            waits = isinstance(error, StoreUnavailable) or (isinstance(error, MeshError) and "WRONGTYPE" in str(error))
            if (in_middleware or not waits) and not claim.stopping:
                # Middleware may need a database that is down. Wait in Redis, so that other runs can use the slot.
                tries, wait = (
                    (MAX_MIDDLEWARE_FAILURES, MAX_RETRY_DELAY_S) if in_middleware else (MAX_INTERRUPTIONS, 0.0)
                )
                failed = "middleware (@agent.around) failed" if in_middleware else "the run could not be executed"
                reason = f"{failed} {tries} times: {error_text(error)}"
                if (
                    await self._mesh.journal.give_up(self._me, run, claim.attempt, reason, "failed", tries, wait)
                    == "stuck"
                ):
                    _log.error("agent=%s run=%s is stuck: %s", self._me, run, reason)
                self._settler.forget(claim)
                return
        except MeshError as other:
            _log.warning("agent=%s run=%s could not be released: %s", self._me, run, other)
        self._settler.settle(claim, Release())

    async def close(self) -> None:
        """Free the cached executions, and shut down the step threads and the chunk writer."""
        self.services.cache.close()
        self.services.threads.close()
        await self.services.chunks.close()
