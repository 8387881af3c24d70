"""One activation of a run: from the claim to the commit that parks or ends the run.

An activation replays the journal, then commits the workflow's commands and feeds it the answers. It lingers briefly for
the next answer, so that quick steps need no new claim, and then parks the run. A large run waits longer (see
`large_runs`). Every commit is fenced by agent and attempt, so an activation that has lost its run stops at its next
commit.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any, Literal

from streammesh.agent.claiming.claimed_entry import RunClaim, StopReason
from streammesh.agent.runs.activation_services import ActivationServices
from streammesh.agent.runs.execution_cache import ParkedExecution
from streammesh.agent.runs.inherited_state import InheritedState
from streammesh.agent.runs.journal_loader import UNBUDGETED_BYTES, JournalLoader
from streammesh.agent.runs.large_runs import LARGE_RUN_ITEMS
from streammesh.agent.runs.local_steps import LocalSteps
from streammesh.agent.runs.run_committer import check_size, encode_waits, head_effects, unfinished_input
from streammesh.errors import HistoryFull, MeshError, NonDeterminism, PayloadError, WorkflowRunaway
from streammesh.handlers.around import Work
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.journal_records import ACCEPT_OFFER, MAX_COMMANDS, WARN_COMMANDS, Record, named
from streammesh.runs.engine.outbox import Effect, StepStart
from streammesh.runs.engine.recorded_errors import UnreadInvalidValue
from streammesh.runs.engine.replay_cursor import IdlePoint
from streammesh.runs.run_store import Commit
from streammesh.runs.updates import unread_updates, was_accepted
from streammesh.runtime.encryption_keys import MissingKey
from streammesh.runtime.guarded_call import Raised
from streammesh.serialization import codec
from streammesh.serialization.ciphertext import Encryption
from streammesh.store.reply_waits import Answer
from streammesh.text.commands import command_line
from streammesh.text.log_fields import current_fields
from streammesh.wire.error_text import error_text, exc_info
from streammesh.wire.text_checks import truncated
from streammesh.wire.times import iso
from streammesh.wire.work_key import IN_WORKFLOW, current_work

#: How often a mismatched run may return to this agent while others may have matching code, and the longest delay.
MAX_HANDOVERS, MAX_HANDOVER_DELAY_S = 100, 5.0
#: How long running steps may delay the read of the records that arrived between the claim and the replay.
PEEK_DELAY_S = 0.02
#: Records and effects are committed in parts of about this size.
COMMIT_PART_BYTES = 8 * 1024 * 1024

_NO_LIMIT = contextlib.nullcontext()
_log = logging.getLogger("streammesh.agent")


class TimedEvent:
    """An event for one waiter. An `asyncio.Event` under a timeout would cost more than most steps."""

    __slots__ = ("_happened", "_waiter")

    def __init__(self) -> None:
        self._happened = False
        self._waiter: asyncio.Future[None] | None = None

    def set(self) -> None:
        """Wake the waiter."""
        self._happened = True
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait(self, seconds: float | None) -> bool:
        """Return whether the event was set since the last wait, or is set within ``seconds``."""
        if not self._happened:
            loop = asyncio.get_running_loop()
            self._waiter = loop.create_future()
            timer = None if seconds is None else loop.call_later(seconds, self._wake)
            try:
                await self._waiter
            finally:
                if timer is not None:
                    timer.cancel()
        happened, self._happened = self._happened, False
        return happened


class RunActivation:
    """One activation of one run."""

    def __init__(self, services: ActivationServices, claim: RunClaim) -> None:
        self._services = services
        self._mesh = services.mesh
        self._claim = claim
        self._id = claim.id.removeprefix("run ")
        self._workflow = services.workflows[claim.capability]
        self._wakeup = TimedEvent()
        #: For each announced record: the journal's length, and the record itself if it is short.
        self._announcements: deque[tuple[int, str | None]] = deque()
        self._loader = JournalLoader(services, claim, self._id)
        self._use(self._new_execution())
        self._warned_of_length = False
        self._unchecked_commands = min(WARN_COMMANDS, MAX_COMMANDS)
        #: The arguments of `RunCommitter.send_last`. The caller of `execute` first frees the activation.
        self.last_commit: tuple[Commit, set[str]] | None = None
        #: Whether an operator has paused the run.
        self._paused = False
        #: Whether the last commit marked the run as waiting only for results. See lua/lib/held_timeouts.lua.
        self._marked_working = False
        #: In a test that replays every step: the number of notifications that the replay has delivered.
        self._replayed: int | None = None
        #: Set once the run has parked, if the cache is to keep the execution.
        self._parked: ParkedExecution | None = None
        #: For a large run: the journal's length when it was last read before a long wait.
        self._peeked_at = 0

    def _new_execution(self) -> Execution:
        services, workflow = self._services, self._workflow
        return Execution(
            self._id, partial(services.begin, workflow), partial(services.report, self._id), workflow.written
        )

    def _use(self, execution: Execution) -> None:
        """Make ``execution`` the one that this activation feeds and closes."""
        services, claim = self._services, self._claim
        self._execution = execution
        execution.cursor.read, execution.cursor.idle_point = claim.read, IdlePoint.read(claim.idle_point)
        execution.cursor.headers = claim.fields or execution.cursor.headers
        execution.cursor.open_updates = dict.fromkeys(claim.open_updates, 0)
        execution.cursor.compared = services.compared.position(self._id)
        # Handing over the run would restart its running steps, which an invalid value must not cause.
        execution.commands.defers_invalid_values = lambda: not claim.final and not self._steps.busy
        workflow = self._workflow
        self._steps = LocalSteps(
            services.me,
            execution,
            claim,
            services.threads,
            namespace=services.mesh.keys.namespace,
            now=services.now_iso,
            on_outcome=self._wakeup.set,
            agent_cancelled=services.slots.agent_cancelled,
            around=services.around,
            inject=lambda function: services.inject(function, workflow),
            chunks=services.chunks,
            limited=bool(workflow.limits),
        )
        self._loader.use(execution, self._steps)

    def _switch(self, cached: Execution | None) -> None:
        """Close the execution, and continue with a ``cached`` one or a new one."""
        self._execution.close()
        self._use(self._new_execution() if cached is None else cached)

    async def execute(self) -> bool:
        """Execute until the run is parked, finished, stuck or lost. Return True to restart with a final claim."""
        claim = self._claim
        current_work.set(IN_WORKFLOW)
        current_fields.set(
            {"agent": self._services.me, "run": self._id, "workflow": claim.capability, "attempt": claim.attempt}
        )
        try:
            if claim.deaths:
                await self._services.suspects.begin(claim)
            await self._loader.prepare()
            await (self._run_with_middleware() if self._services.around else self._run_until_idle())
        except Raised:
            # The middleware failed, so the run is retried.
            raise
        except NonDeterminism as error:
            return await self._handle_mismatch(str(error), isinstance(error, UnreadInvalidValue))
        except (HistoryFull, PayloadError, WorkflowRunaway) as error:
            await self._mark_stuck(str(error))
        except MeshError:
            raise
        except Exception as error:
            # Every agent would hit this error, so leave the run to an operator.
            _log.exception("agent=%s run=%s could not be executed", self._services.me, self._id)
            await self._mark_stuck(f"the run could not be executed: {error_text(error)}")
        return False

    async def _load(self) -> None:
        """Replay the journal. Raises NonDeterminism on a mismatch."""
        # Subscribe only after the memory was reserved, because notifications need memory too.
        self._mesh.replies.watch(f"run {self._id}", self._on_notification)
        inherited = InheritedState()
        async with self._services.long_replays if self._claim.length else _NO_LIMIT:
            try:
                found = await self._loader.load(inherited, self._switch)
            except NonDeterminism:
                # Prefer the more specific error about an update without a handler.
                await self._check_updates()
                raise
        if found is not None:
            # Release the memory and the turn during the delay.
            self._loader.release_memory()
            self._services.suspects.end(self._claim)
            found.handovers += 1
            await asyncio.sleep(min(MAX_HANDOVER_DELAY_S, 0.05 * 2 ** min(found.handovers, 10)))
            raise (UnreadInvalidValue if found.unread else NonDeterminism)(found.reason)
        if self._mesh.testing_hooks.replays_every_step:
            self._replayed = self._execution.cursor.consumed
        self._services.suspects.limit(self._claim)
        if self._claim.deaths:
            self._steps.suspect_unfinished()
        await self._check_updates()
        if self._execution.cursor.unguarded and not self._claim.final:
            await self._prefer_guard()
        # Record the doubt last, because the crashed agent may have received further notifications.
        for path, doubted in self._execution.commands.doubts.items():
            reason = (
                f"step {doubted['name']!r} at path {path!r} had started when its agent died, and may run at most once; "
                "its outcome is unknown"
            )
            self._execution.outbox.records.append({**doubted, "what": "step", "error": reason, "doubt": True})

    async def _prefer_guard(self) -> None:
        """Leave the run to agents with other code, if any. This code may be from before the patch, not after it."""
        if await self._mesh.journal.untried(self._id, self._workflow.stream, self._services.me, other_shapes=True):
            patch = self._execution.cursor.unguarded
            raise UnreadInvalidValue(f"the run took the new branch of run.patched({patch!r}), which this code lacks")

    async def _check_updates(self) -> None:
        """Raise NonDeterminism if the code no longer reads an update that an earlier execution answered."""
        unread = {} if self._execution.cursor.fork else unread_updates(self._execution.commands)
        closed = await self._mesh.journal.closed(self._id, "update", unread) if unread else []
        if closed and (await self._mesh.journal.head(self._id)).fields.keys() & {"retries", "forked_of"}:
            # The run's failure, or an execution that the retry has undone, may have closed the update.
            closed = [id for id in closed if was_accepted(self._execution.commands, unread[id], id)]
        for id in closed:
            raise NonDeterminism(
                f"the run has already answered the update {unread[id]!r} (ID {id}), but the current code has no "
                f"handler for that update; keep @run.update({unread[id]!r}) for runs that have received it"
            )

    async def _run_with_middleware(self) -> None:
        """Run `_run_until_idle` inside the middleware, which sees the error of a failed run."""
        claim = self._claim
        committed: BaseException | None = None

        async def inner() -> None:
            nonlocal committed
            await self._run_until_idle()
            execution = self._execution
            if execution.done and execution.lifecycle.failure is not None and execution.ending()[0] == "failed":
                committed = execution.lifecycle.failure
                raise committed

        try:
            await self._services.around.outside(
                Work("run", claim.capability, self._id, claim.attempt, claim.traceparent, headers=claim.headers), inner
            )
        except BaseException as error:
            if (error.error if isinstance(error, Raised) else error) is not committed:
                raise

    async def _run_until_idle(self) -> None:  # noqa: C901 (a hot path, whose conditions avoid calls)
        """Replay the journal, then commit the workflow's commands and feed it the answers until the run is idle."""
        # The workflow copies its context variables in the replay, so that must happen inside the middleware.
        await self._load()
        execution, outbox = self._execution, self._execution.outbox
        # The journal is as old as the claim: read it once more before waiting.
        peek = may_delay_peek = fully_committed = True
        while True:
            if self._steps.leaving:
                await self._save_backoffs()
            if fully_committed and not peek and outbox.starts and not await self._step_by_step():
                return
            if fully_committed and self._must_release():
                await self._release()
                return
            if outbox.effects:
                await self._order_cancellations()
            if execution.lifecycle.compensated and self._must_hold_compensations():
                if not await self._hold_compensations():
                    return
                continue
            then, value = self._next_state()
            if then != "continue" and execution.lifecycle.may_be_retried(then):
                await self._steps.finish_threads()
            if Encryption.imported and then == "continue":
                await self._require_keys()
            deferred = await self._steps.start_new() if outbox.starts or outbox.given_up else []
            if then != "continue" and self._workflow.limits:
                await self._stop_steps()
            has_news = outbox.records or outbox.effects or then != "continue"
            if self._steps.tasks and self._has_uncommitted_signal_wait():
                # The run does not park during a step, so only a commit stores the wait.
                has_news = True
            delays_peek = may_delay_peek and self._steps.tasks and not (has_news or deferred)
            may_delay_peek = False
            if delays_peek:
                # The commit of a quick step reads the journal too.
                await self._wakeup.wait(PEEK_DELAY_S)
                continue
            if has_news or peek:
                status, delivered = await self._commit(then, value)
                fully_committed = status == "ok"
                if status == "fenced" or (status == "ok" and then != "continue"):
                    return
                peek = False
                if deferred:
                    await self._start_deferred(deferred, committed=fully_committed)
                if delivered:
                    continue
            if (action := await self._wait_or_park()) == "stop":
                return
            peek = action == "peek"

    def _must_hold_compensations(self) -> bool:
        """Return whether a compensation is about to start while a cancelled local step is still running."""
        outbox = self._execution.outbox
        if not any("compensation" in fields for fields in (*outbox.records, *(one.fields for one in outbox.starts))):
            return False
        self._steps.cancel_abandoned()
        return bool(self._steps.stopping)

    async def _hold_compensations(self) -> bool:
        """Until the cancelled local steps have ended, commit only cancellations. Return False if the run was lost.

        The journal does not show the wait, because the steps would die with this agent.
        """
        while self._steps.stopping:
            await self._order_cancellations()
            if cancellations := self._execution.outbox.take_cancellations():
                # Unlike `_commit`, this must not say that the workflow has rested, because its commands are held back.
                commit = self._without_records("continue", "", [*cancellations, *self._reread()])
                status, tail = await self._services.committer.send(self._claim, commit)
                if status == "fenced":
                    return False
                await self._loader.feed_committed(commit, [], tail)
            elif not await self._deliver_announced():
                await self._wait()
            self._steps.cancel_abandoned()
        # The wait may have used up the event of a notification.
        self._wakeup.set()
        return True

    async def _order_cancellations(self) -> None:
        outbox = self._execution.outbox
        if cancellations := outbox.unordered_cancellations():
            started = await self._mesh.journal.started_among([effect.args[0] for effect in cancellations])
            outbox.order_cancellations(cancellations, started, self._execution.cursor.issued)

    async def _start_deferred(self, starts: list[StepStart], *, committed: bool) -> None:
        """Start the steps that waited for a commit, except at-most-once steps that may have run before a loss."""
        if committed and any(start.once for start in starts) and await self._mesh.journal.was_resent(self._id):
            starts = self._steps.doubt_at_most_once(starts)
        await self._steps.start_deferred(starts, committed=committed)

    async def _wait_or_park(self) -> Literal["continue", "peek", "stop"]:
        """Wait for the next event, or park the run if none comes. Return 'peek' if the journal has to be read."""
        if self._announcements and await self._deliver_announced():
            return "continue"
        if self._execution.commands.holds and not self._steps.tasks:
            await self._mark_stuck(self._failed_compensation())
            return "stop"
        woke = await self._wait()
        if not woke and self._may_wait_longer():
            if self._peeked_at != self._execution.cursor.seen:
                # Like the commit that parks a run, this finds the records whose notifications were lost.
                self._peeked_at = self._execution.cursor.seen
                return "peek"
            woke = await self._wait_longer()
        if not woke:
            if dead_wait := await self._find_dead_wait():
                status, delivered = await self._commit("continue", "")
                if status == "fenced":
                    return "stop"
                if delivered:
                    # The answer may have just arrived.
                    return "continue"
                raise self._dead_wait_error(dead_wait)
            if await self._park():
                return "stop"
        if self._announcements:
            await self._deliver_announced()
        if self._announcements and self._announcements[0][0] > self._execution.cursor.seen:
            # A notification is missing, or came without its record.
            await self._loader.reserve_for_announced()
            return "peek"
        return "continue"

    async def _stop_steps(self) -> None:
        """Cancel the steps of a run with limits and wait for them, because the run's end starts the next run."""
        self._steps.close()
        while self._steps.stopping:
            await self._wait()

    def _must_release(self) -> bool:
        """Return whether a pause, drain or test stops the run now. A running step's outcome may still end the run."""
        if not (self._paused or self._services.slots.draining):
            advanced = self._replayed is not None and self._execution.cursor.consumed > self._replayed
            return advanced and not self._steps.uncommitted
        return bool(self._execution.outbox.starts) or not (self._execution.done or self._steps.uncommitted)

    def _failed_compensation(self) -> str:
        path, reason = next(iter(self._execution.commands.holds.items()))
        skip, resume = command_line("run skip", self._id, path), command_line("run resume", self._id)
        return f"a compensation failed: {reason}; fix it by hand, then run: {skip}, and {resume}"

    def _has_uncommitted_signal_wait(self) -> bool:
        """Return whether the workflow waits for a signal, although Redis has it as waiting only for results."""
        return self._marked_working and self._execution.signals.count() > 0

    def _is_undisturbed(self) -> bool:
        """Return whether no step is running, and nothing but the outbox's steps and records needs attention."""
        outbox = self._execution.outbox
        return not (
            self._steps.tasks
            or self._steps.stopping
            or outbox.effects
            or outbox.given_up
            or self._announcements
            or self._paused
            or self._services.slots.draining
            or self._claim.deaths
            or self._has_uncommitted_signal_wait()
            or self._replayed is not None
            or self._execution.commands.tracker
        )

    async def _step_by_step(self) -> bool:
        """Run, commit and feed one local step after another. Return False if the run was lost.

        This is `_run_until_idle` without the checks that cannot apply. Anything unusual is left to that method.
        """
        execution, claim, retention = self._execution, self._claim, self._workflow.retention
        loader, committer = self._loader, self._services.committer
        outbox, cursor, root = execution.outbox, execution.cursor, execution.lifecycle.root
        assert root is not None
        while len(outbox.starts) == 1 and not (outbox.starts[0].once or outbox.records or root.done()):
            if len(cursor.issued) > self._unchecked_commands or not self._is_undisturbed():
                break
            self._steps.start_single()
            await self._wakeup.wait(None)
            records = outbox.records
            succeeded = len(records) == 1 and "result" in records[0] and not outbox.starts and self._is_undisturbed()
            if not succeeded or len(text := codec.encode_checked(records[0])) > UNBUDGETED_BYTES:
                # `_run_until_idle` has to see this event.
                self._wakeup.set()
                break
            outbox.records = []
            number, effects = next(claim.commit_numbers), execution.signals.news()
            commit = Commit(
                self._id,
                claim.attempt,
                number,
                cursor.seen,
                loader.suffixes,
                "continue",
                "",
                (text,),
                effects,
                retention,
            )
            status, tail = await committer.send(claim, commit)
            if status == "fenced":
                return False
            await loader.feed_committed(commit, records, tail)
        return True

    async def _park(self) -> bool:
        """Park the run. Return False if it has to continue, because records have arrived or remain to be committed."""
        parked, notes = self._loader.for_cache()
        status, _ = await self._commit("park", waits := encode_waits(self._execution), notes)
        if status in ("more", "part"):
            return False
        self._log_unhandled()
        # Only a comparison of all steps shows whether a later call is one that has moved.
        if not (self._mesh.testing_hooks.replays_every_step or self._execution.commands.edits.displaced):
            self._services.compared.remember(self._execution.cursor)
        if waits.startswith('"'):
            await self._log_if_stuck()
            return True
        self._parked = parked if status == "ok" else None
        return True

    async def _log_if_stuck(self) -> None:
        """Log a run that waits for no command or signal. Only Redis knows whether a deadline will wake it."""
        with contextlib.suppress(MeshError):
            if (head := await self._mesh.journal.head(self._id)).state == "stuck":
                _log.error("agent=%s run=%s is stuck: %s", self._services.me, self._id, head.fields.get("error"))

    async def _find_dead_wait(self) -> str:
        """Return the path of a command that the code waits for but that an earlier execution cancelled, or ''."""
        execution = self._execution
        waits = (*execution.commands.pending, *execution.commands.timers)
        known, given_up = execution.cursor.known, execution.outbox.given_up
        parked_waits = self._loader.parked_waits
        former = [path for path in waits if (path in known or path in parked_waits) and path not in given_up]
        if not former or execution.cursor.fork:
            return ""
        return next(iter(await self._mesh.journal.closed(self._id, "open", former)), "")

    def _dead_wait_error(self, path: str) -> NonDeterminism:
        # The cursor lacks the commands that a cached execution issued before it parked.
        record = self._execution.cursor.known.get(path)
        return NonDeterminism(
            f"the code waits for {named(record) if record else 'the command'} at path {path!r}, but the journal "
            "records it as cancelled, so the wait would never end; guard the code change with run.patched(…)"
        )

    def _log_unhandled(self) -> None:
        """Log unhandled updates and unawaited errors once, because they may explain why the run stays parked."""
        for name, error in self._execution.loop.unawaited():
            message = f"is parked with a failed task that was never awaited [{name}]"
            self._services.report(self._id, message, error, self._execution.cursor.start.generation)
        for id, name in unread_updates(self._execution.commands).items():
            if name not in self._execution.commands.updates and (self._id, id) not in self._services.reported:
                self._services.reported.append((self._id, id))
                _log.warning(
                    "agent=%s run=%s received the update %r, which has no handler yet (handlers: %s)",
                    self._services.me,
                    self._id,
                    name,
                    ", ".join(self._execution.commands.updates) or "none",
                )

    def drain(self) -> bool:
        """Start to release the run. Return whether running work has to finish first."""
        self._wakeup.set()
        if self._wakeup.set in self._services.large_runs.waiting:
            # The run parks. After a release, another agent would replay it only to wait again.
            return True
        # A queued at-most-once step is already recorded as started.
        busy = self._steps.uncommitted or self._claim.settling or self._loader.storing or bool(self._steps.stopping)
        self._steps.take_back_queued()
        return busy or self._steps.has_new_backoffs

    async def _save_backoffs(self) -> None:
        """Store the steps' failed attempts now, because a drain may run out of time before the other steps finish."""
        while backoffs := self._steps.unsaved_backoffs():
            await self._mesh.journal.note_backoffs(self._services.me, self._id, self._claim.attempt, backoffs)

    async def _release(self) -> None:
        if await self._finish_steps():
            self._services.slots.stop(self._claim, StopReason.RELEASE)
            await asyncio.sleep(0)

    async def _require_keys(self) -> None:
        """If a new step lacks an encryption key, raise MissingKey once the running steps are recorded."""
        try:
            self._steps.check_keys()
        except MissingKey:
            await self._finish_steps()
            raise

    async def _finish_steps(self) -> bool:
        """Let the running steps finish, and commit their outcomes. Return False if the run was lost."""
        execution, reread = self._execution, list[Effect]()
        while self._steps.tasks or self._steps.stopping or execution.outbox.records or self._steps.has_new_backoffs:
            await self._save_backoffs()
            await self._deliver_announced()
            self._steps.cancel_abandoned()
            reread = reread or self._reread()
            # A replay issues the other commands again. They are newer than any running step.
            execution.outbox.keep_only_step_outcomes()
            execution.outbox.effects.extend(reread)
            if execution.outbox.records:
                if (await self._commit("continue", ""))[0] == "fenced":
                    return False
            elif self._steps.tasks or self._steps.stopping:
                await self._wait()
        return True

    def _reread(self) -> list[Effect]:
        """Return the effect for a commit that leaves out the record of a validation error, if there is one."""
        records = self._execution.outbox.records
        is_unfit = any(record["what"] == "patched" and record["name"] == "unfit" for record in records)
        return [Effect("reread", "", (self._claim.read,))] if is_unfit else []

    def _without_records(self, then: str, value: str, effects: list[Effect]) -> Commit:
        claim, seen = self._claim, self._execution.cursor.seen
        number = next(claim.commit_numbers)
        return Commit(self._id, claim.attempt, number, seen, self._loader.suffixes, then, value, [], effects)

    async def _commit(  # noqa: C901 (a hot path, whose halves would have to share six values)
        self, then: str, value: Any, more_notes: Sequence[Effect] = ()
    ) -> tuple[str, bool]:
        """Commit the outbox. Return the status ('part' if work remains) and whether a notification was delivered."""
        execution = self._execution
        if execution.commands.tracker:
            execution.commands.tracker.add_changes(execution.outbox.records, execution.cursor.consumed)
        records, encoded, effects = execution.outbox.take_commit(COMMIT_PART_BYTES, ended=execution.done)
        effects += execution.signals.news()
        written = records
        if part := bool(execution.outbox.records or execution.outbox.effects):
            then, value = "continue", ""
        if then == "continue" and execution.commands.timers:
            # See lua/lib/held_timeouts.lua.
            value = "working" if execution.commands.pending and not execution.signals.count() else "waiting"
        self._marked_working = then == "continue" and value == "working"
        if then in ("failed", "cancelled"):
            value = truncated(value)
        if then == "again":
            following = self._next_generation(value)
            written, encoded = [*records, *following], [*encoded, *map(codec.encode_record, following)]
            value = " ".join(map(str, execution.lifecycle.target or ()))
        suspected = self._steps.suspected(records)
        notes = head_effects(execution, then, alone=bool(effects) and not (records or part), suspected=suspected)
        if then not in ("continue", "park"):
            notes += unfinished_input(execution, then)
        if self._loader.cache_result and then != "continue":
            notes.append(Effect("wake_up", "", (self._loader.cache_result,)))
        commit = Commit(
            self._id,
            self._claim.attempt,
            next(self._claim.commit_numbers),
            execution.cursor.seen,
            self._loader.suffixes,
            then,
            value,
            encoded,
            [*effects, *notes, *more_notes, *self._steps.failures(records)],
            self._workflow.retention,
        )
        if commit.weight > codec.MAX_BYTES:
            await self._loader.store_large_values(commit, written)
        check_size(commit)
        if then == "succeeded" and not self._services.around and not any(execution.signals.unread()):
            self.last_commit = commit, {*execution.signals.idle}
            return "ok", False
        status, tail = await self._services.committer.send(self._claim, commit)
        if status == "fenced":
            return status, False
        if status == "more":
            # Nothing was written. Send these records and effects again after the missed notifications.
            execution.outbox.put_back(records, effects)
            await self._loader.feed_committed(commit, [], tail)
            return status, True
        consumed = execution.cursor.consumed
        if then in ("continue", "park"):
            if effects:
                self._watch_timers(effects)
            await self._loader.feed_committed(commit, records, tail)
            if records and not suspected:
                self._services.suspects.end(self._claim)
        elif then == "failed":
            failure = exc_info(execution.lifecycle.failure)
            _log.error("agent=%s run=%s failed: %s", self._services.me, self._id, value, exc_info=failure)
        return "part" if part else status, part or execution.cursor.consumed != consumed

    def _next_generation(self, input: dict[str, Any]) -> list[Record]:
        # Never go back before the last event, even if the Redis clock has jumped.
        at = max(self._services.now_iso(), iso(self._execution.loop.now * 1000))
        return self._execution.next_generation(input, at)

    def _watch_timers(self, effects: list[Effect]) -> None:
        """Wake this agent for new timers, which its periodic sweep would find up to a second late."""
        times = [effect.args for effect in effects if effect.verb == "timer"]
        if times:
            now = self._services.clock.now()
            left = min(due - now if span == "" else span for due, span, *_ in times)
            self._services.wakeup.within(max(0.0, left / 1000))

    def _next_state(self) -> tuple[str, Any]:
        """Return how the workflow has ended, or 'continue'. Raises HistoryFull."""
        lifecycle = self._execution.lifecycle
        then, value = lifecycle.ending() if lifecycle.done else ("continue", "")
        if len(self._execution.cursor.issued) > self._unchecked_commands:
            self._check_length(then)
        return then, value

    def _check_length(self, then: str) -> None:
        """Reject commands beyond the journal's limit before they start, so that fixed code can resume the run."""
        count = self._execution.cursor.command_count
        if count > MAX_COMMANDS and then in ("continue", "succeeded"):
            raise HistoryFull(
                f"the workflow has issued {count} commands (steps, calls and timers), but a journal holds "
                f"{MAX_COMMANDS} at most; the latest commands were not started. Split the work among children "
                "(run.child) of about 1,000 steps each, or call run.continue_as_new(…) earlier"
            )
        if count > WARN_COMMANDS and not self._warned_of_length:
            self._warned_of_length = True
            _log.warning(
                "agent=%s run=%s has a journal of %d steps and other commands; use run.continue_as_new(…)",
                self._services.me,
                self._id,
                count,
            )

    async def _handle_mismatch(self, reason: str, unread: bool) -> bool:
        """Hand a mismatched run to agents that may have other code, or make it stuck.

        Return True to replay the run again: an ``unread`` invalid value is now the workflow's own error, and a
        remembered mismatch lacks the changed arguments.
        """
        changes, acceptable = self._execution.cursor.changes, ACCEPT_OFFER in reason
        others = await self._mesh.journal.untried(
            self._id, self._workflow.stream, self._services.me, other_shapes=unread
        )
        if others:
            # Warn once per journal. The run keeps returning until another agent takes it or the others have died.
            fresh = self._services.mismatches.add(self._id, self._loader.suffix_at_claim, reason, unread)
            _log.log(
                logging.WARNING if fresh else logging.DEBUG,
                "agent=%s run=%s does not match this agent's code, and is left to %s: %s",
                self._services.me,
                self._id,
                ", ".join(others[:5]),
                reason,
            )
            # A heartbeat may see the handover before its reply arrives, and must not report the run as lost.
            self._claim.settling = True
            status = await self._mesh.journal.give_up(
                self._services.me, self._id, self._claim.attempt, reason, "misfit", MAX_HANDOVERS
            )
            if status == "stuck":
                _log.error("agent=%s run=%s is stuck: %s", self._services.me, self._id, reason)
        elif unread or (acceptable and not changes and not self._claim.final):
            self._claim.final, self._claim.length = True, self._execution.cursor.seen or self._claim.length
            return True
        else:
            notes = [Effect("changes", "", (changes.report(),))] if acceptable and changes else []
            await self._mark_stuck(reason, *notes)
        return False

    async def _mark_stuck(self, reason: str, *notes: Effect) -> None:
        _log.error("agent=%s run=%s is stuck: %s", self._services.me, self._id, reason)
        await self._services.committer.send_last(self._claim, self._without_records("stuck", reason, [*notes]))

    # -- waiting

    def _on_notification(self, answer: Answer) -> None:
        _, _, details = answer.state.partition(" ")
        count, _, size = details.partition(" ")
        self._loader.announced_bytes += int(size or 0)
        if count == "pause":
            self._paused = True
            self._steps.take_back_queued()
            self._wakeup.set()
        elif count == f"ended:{self._claim.entry}":
            self._stop_terminated()
        if count.isdigit():
            self._announcements.append((int(count), answer.value))
            self._wakeup.set()

    def _stop_terminated(self) -> None:
        """Stop the steps of a run that has ended. A commit finishes first, because it releases its large values."""
        claim = self._claim
        if (claim.settling or self._loader.storing) and claim.work and not claim.work.done():
            asyncio.get_running_loop().call_later(PEEK_DELAY_S, self._stop_terminated)
        else:
            self._services.slots.stop(claim, StopReason.LOST)

    async def _deliver_announced(self) -> bool:
        """Feed the records that arrived with notifications, up to the first gap. Return whether there were any."""
        execution = self._execution
        texts: list[str] = []
        while self._announcements and self._announcements[0][0] <= execution.cursor.seen + len(texts) + 1:
            count, text = self._announcements[0]
            if count == execution.cursor.seen + len(texts) + 1:
                if text is None:
                    break
                texts.append(text)
            self._announcements.popleft()
        await self._loader.feed(texts)
        return bool(texts)

    def _wait(self) -> Awaitable[bool]:
        """Wait for an event. Return False if the linger time passes while no step is running."""
        if self._steps.tasks or self._steps.stopping:
            return self._wakeup.wait(None)
        return self._wakeup.wait(self._services.linger if self._services.slots.free > 0 else 0.005)

    def _may_wait_longer(self) -> bool:
        """Return whether the run is large, waits for a result, and is costly to wake, and may keep its place."""
        execution, loader = self._execution, self._loader
        tasks = execution.loop.task_count
        # After a crash the run parks, so that crashes during its waits cannot add up to those of a poison run.
        if execution.cursor.seen + tasks < LARGE_RUN_ITEMS or not execution.commands.pending or self._claim.deaths:
            return False
        # Even a wake-up from the cache visits every task.
        if tasks < LARGE_RUN_ITEMS and loader.cache_result != "misses" and loader.for_cache()[0] is not None:
            return False
        return self._services.large_runs.admits and loader.can_borrow()

    async def _wait_longer(self) -> bool:
        """Wait for an event of a large run. Return False if the run has to park."""
        services, items = self._services, self._execution.cursor.seen + self._execution.loop.task_count
        with self._loader.borrowing():
            woke = await services.large_runs.wait(self._wakeup.wait, self._wakeup.set, items)
        return woke and not (self._paused or services.slots.draining)

    def close(self) -> None:
        """Free the activation's memory."""
        self._mesh.replies.unwatch(f"run {self._id}", self._on_notification)
        self._loader.release_memory()
        self._services.suspects.end(self._claim)
        self._steps.close()
        if self._parked is None:
            self._execution.close()
        else:
            # That function refers to this activation.
            self._execution.commands.defers_invalid_values = bool
            self._services.cache.put(self._parked)
