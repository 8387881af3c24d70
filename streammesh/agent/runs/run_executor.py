"""Executes the runs that an agent has claimed: each in an activation of its own (see `run_activation`), and hands back
those whose activation was interrupted."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from streammesh.agent.claiming.claimed_entry import RunClaim, StopReason
from streammesh.agent.claiming.maintenance_wakeup import MaintenanceWakeup
from streammesh.agent.claiming.outcome import Release
from streammesh.agent.claiming.server_clock import ServerClock
from streammesh.agent.claiming.settler import Settler
from streammesh.agent.claiming.suspects import Suspects
from streammesh.agent.runs.journal_memory_budget import JournalMemory
from streammesh.agent.runs.local_steps import Threads
from streammesh.agent.runs.run_activation import RunActivation, Shared
from streammesh.agent.runs.run_committer import RunCommitter
from streammesh.client.mesh import Mesh
from streammesh.errors import (
    MeshError,
    StoreUnavailable,
)
from streammesh.handlers.around import Around
from streammesh.runs.workflow import Workflow
from streammesh.runtime.guarded_call import Raised
from streammesh.runtime.protected_tasks import cancel_in_its_body
from streammesh.wire.error_text import error_text, exc_info

#: How long, in seconds, an activation waits for the next answer before it parks its run.
LINGER = 0.2
#: How many long journals an agent reads and replays at a time; and the most bytes that the long journals of all its
#: activations have together: a journal that is larger is alone.
READING, ROOM = 4, 32 * 1024 * 1024
#: Interrupted activations after which a run is stuck, where the server was not the cause; or the code around runs was.
TRIES, TRIES_AROUND = 3, 100
#: The longest wait, in seconds, of a run around which code has failed.
LONGEST_WAIT = 30.0

_log = logging.getLogger("streammesh.agent")


class RunExecutor:
    """Executes claimed runs for the agent ``me``, and hands them back by ``settler``; ``threads`` is the number of
    threads for local steps."""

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
        filled: Callable[[Callable[..., Any]], Callable[..., Any]],
    ) -> None:
        self._me = me
        self._mesh = mesh
        self._settler = settler
        self.slots = settler.slots
        self.shared = Shared(
            mesh,
            me,
            workflows,
            settler.slots,
            clock,
            wakeup,
            Threads(me, threads),
            around,
            filled,
            # In a mesh with a movable clock, the test that moves it waits for runs to park.
            0.005 if mesh.store.movable else LINGER,
            asyncio.Semaphore(READING),
            JournalMemory(ROOM),
            Suspects(partial(mesh.journal.try_alone, me)),
            RunCommitter(mesh.journal, me),
        )
        self._held: dict[str, RunClaim] = {}
        self._active: dict[RunClaim, RunActivation] = {}

    def start(self, held: RunClaim) -> None:
        """Begin an activation."""
        former = self._held.get(held.id)
        if former and former.work and not former.work.done() and not former.stopping:
            # The server handed out the run again, because it lost data or took this agent for dead: the former
            # activation is void.
            former.stopping = StopReason.LOST
            cancel_in_its_body(former.work)
        self._held[held.id] = held
        self.slots.begin(held, self._activate(held), partial(self._settler.forget, held))

    def drain(self) -> None:
        """Leave the runs to others: at once, or as soon as the steps that run here have ended."""
        for held in list(self._held.values()):
            activation = self._active.get(held)
            if not (held.settling if activation is None else activation.drain()):
                self.slots.stop(held, StopReason.RELEASE)
        # Steps that still wait may run once at most, and count as begun: they need the whole grace.
        self.shared.threads.open_all()

    async def _activate(self, held: RunClaim) -> None:
        activation: RunActivation | None = None
        try:
            activation = self._active[held] = RunActivation(self.shared, held)
            while await activation.go():
                activation.close()
                activation = self._active[held] = RunActivation(self.shared, held)
            if (commit := activation.last_commit) is not None:
                del self._active[held]
                # Where that fails, the run ends all the same; the error comes again below.
                with contextlib.suppress(Exception):
                    activation.close()
                    activation = None
                await self.shared.committer.send_last(held, commit)
            self._settler.forget(held)
        except BaseException as error:
            await self._interrupted(held, error)
        finally:
            self._active.pop(held, None)
            if self._held.get(held.id) is held:
                del self._held[held.id]
            self.slots.ended(held)
            # Last: it may fail, such as in a process that may open no more files, and no slot may be lost.
            if activation is not None:
                activation.close()

    async def _interrupted(self, held: RunClaim, error: BaseException) -> None:
        """An activation was interrupted: its run is handed back. After the third time an operator has to act."""
        me = asyncio.current_task()
        if isinstance(error, asyncio.CancelledError) and me is not None and me.cancelling():
            if held.stopping is None:
                raise error
            if held.stopping == StopReason.RELEASE:
                self._settler.settle(held, Release())
            else:
                self._settler.forget(held)
            return
        around = isinstance(error, Raised)
        error = error.error if isinstance(error, Raised) else error
        run = held.id.removeprefix("run ")
        if isinstance(error, MeshError):
            _log.warning("agent=%s run=%s interrupted, it begins anew from its journal: %s", self._me, run, error)
        else:
            _log.error(
                "agent=%s run=%s interrupted, it begins anew from its journal", self._me, run, exc_info=exc_info(error)
            )
        if not around:
            # A server that is full, or away, is not asked again at once.
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1.0)
        try:
            # A key that holds another type is put right by an operator; the run waits for that.
            waits = isinstance(error, StoreUnavailable) or (isinstance(error, MeshError) and "WRONGTYPE" in str(error))
            if (around or not waits) and not held.stopping:
                # The code around it may need a database that is away. It waits in the server: here it would take the
                # place of runs that need none.
                tries, wait = (TRIES_AROUND, LONGEST_WAIT) if around else (TRIES, 0.0)
                failed = "the code around it (@agent.around) failed" if around else "it could not be executed"
                why = f"{failed} {tries} times: {error_text(error)}"
                if await self._mesh.journal.give_up(self._me, run, held.attempt, why, "failed", tries, wait) == "stuck":
                    _log.error("agent=%s run=%s is stuck: %s", self._me, run, why)
                self._settler.forget(held)
                return
        except MeshError as other:
            _log.warning("agent=%s run=%s could not be given up: %s", self._me, run, other)
        self._settler.settle(held, Release())

    def close(self) -> None:
        """Shut down the step threads."""
        self.shared.threads.close()
