"""One activation of one run: from a claimed wake-up to the commit that parks or ends the run.

An activation replays the journal, then goes on live: it commits the workflow's commands and feeds the answers, until
nothing moves. It waits a moment for the next answer, so that a chain of quick steps needs no new claim, and then parks:
a parked run is a list in the server and nothing anywhere else. Every commit carries the fence (agent, attempt); an
activation that lost its run notices that at its next commit and is dropped without a trace.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from streammesh.agent.claiming.claimed_entry import RunClaim, StopReason
from streammesh.agent.claiming.maintenance_wakeup import MaintenanceWakeup
from streammesh.agent.claiming.server_clock import ServerClock
from streammesh.agent.claiming.slots import Slots
from streammesh.agent.claiming.suspects import Suspects
from streammesh.agent.runs.journal_memory_budget import JournalMemory
from streammesh.agent.runs.local_steps import LocalSteps, Threads
from streammesh.agent.runs.mismatched_runs import Misfit, MisfitRuns
from streammesh.agent.runs.run_committer import RunCommitter, check_weight, known_by, notes_for_head, waits_of
from streammesh.client.mesh import Mesh
from streammesh.errors import (
    HistoryFull,
    MeshError,
    NonDeterminism,
    PayloadError,
    WorkflowRunaway,
)
from streammesh.handlers.around import Around, Work
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.journal_records import LONG, LONGEST, Unread, named, read_record
from streammesh.runs.engine.outbox import Effect
from streammesh.runs.engine.replay_cursor import RestingPlace
from streammesh.runs.run import Run
from streammesh.runs.run_store import Commit
from streammesh.runs.updates import unread_updates
from streammesh.runs.workflow import Workflow
from streammesh.runtime.give_way import Pieces, give_way
from streammesh.runtime.guarded_call import Raised
from streammesh.serialization import codec
from streammesh.store.reply_listener import Answer
from streammesh.wire.error_text import error_text, exc_info
from streammesh.wire.text_checks import is_text
from streammesh.wire.times import iso

#: Bytes of records that are read without room for them.
SHORT = 64 * 1024
#: How often a run comes back to agents whose code does not fit it, while others may have the right code; and the
#: longest wait each time, in seconds.
PASSES, LONGEST_PASS = 100, 5.0
#: Records and effects are committed in parts of about this size.
COMMIT_PART_BYTES = 8 * 1024 * 1024

_log = logging.getLogger("streammesh.agent")


@dataclass(slots=True)
class Shared:
    """Shared by all activations of one agent, which is called ``me``. ``around`` is the code around runs and steps,
    ``filled`` gives a function what lifespans yield."""

    mesh: Mesh
    me: str
    workflows: Mapping[str, Workflow]
    slots: Slots
    clock: ServerClock
    wakeup: MaintenanceWakeup
    threads: Threads
    around: Around
    filled: Callable[[Callable[..., Any]], Callable[..., Any]]
    #: How long, in seconds, an activation waits for the next answer before it parks its run.
    linger: float
    #: Only a few long journals are read and replayed at a time, and only as many are held as there is room for.
    reading: asyncio.Semaphore
    room: JournalMemory
    turns: Suspects
    committer: RunCommitter
    pieces: Pieces = field(default_factory=Pieces)
    misfits: MisfitRuns = field(default_factory=MisfitRuns)
    #: The latest errors that were logged.
    reported: deque[tuple[Any, ...]] = field(default_factory=lambda: deque(maxlen=200))

    def now_iso(self) -> str:
        """Now, by the server's clock."""
        return iso(self.clock.now())

    def begin(self, workflow: Workflow, execution: Execution, input: dict[str, Any]) -> Any:
        """The coroutine of a workflow."""
        mesh = self.mesh
        run = Run(
            execution, mesh.keys, mesh.auctions.eligible, mesh.votes.electorate, mesh.registry.resolve, workflow.takes
        )
        return workflow.begin(execution, run, input)

    def report(self, run: str, what: str, error: BaseException | None, generation: int) -> None:
        """Log errors that nothing awaits in a workflow, once here: an activation that begins anew meets them again."""
        known = (run, generation, what, repr(type(error)))
        if known not in self.reported:
            self.reported.append(known)
            _log.error("agent=%s run=%s %s", self.me, run, what, exc_info=exc_info(error))


class TimedEvent:
    """Says to one waiting task that something has happened. An `asyncio.Event` under a timeout costs more than most
    steps."""

    __slots__ = ("_happened", "_waiter")

    def __init__(self) -> None:
        self._happened = False
        self._waiter: asyncio.Future[None] | None = None

    def set(self) -> None:
        """Something has happened."""
        self._happened = True
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait(self, seconds: float | None) -> bool:
        """Whether something has happened since the last wait, or does within ``seconds``."""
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

    def __init__(self, shared: Shared, held: RunClaim) -> None:
        self._a = shared
        self._mesh = shared.mesh
        self._held = held
        self._id = held.id.removeprefix("run ")
        self._workflow = shared.workflows[held.capability]
        self._execution = Execution(
            self._id, partial(shared.begin, self._workflow), partial(shared.report, self._id), self._workflow.written
        )
        self._execution.cursor.read, self._execution.cursor.rested = held.read, RestingPlace.read(held.rested)
        # To leave the run is to end its steps here, and to begin them again elsewhere: no bad value may cause that.
        self._execution.commands.defers_invalid_values = lambda: not held.final and not self._steps.at_work
        self._moved = TimedEvent()
        #: The number of records so far, and the last of them, where it is short.
        self._nudges: deque[tuple[int, str | None]] = deque()
        self._steps = LocalSteps(
            shared.me,
            self._execution,
            held,
            shared.threads,
            now=shared.now_iso,
            moved=self._moved.set,
            torn=shared.slots.torn,
            around=shared.around,
            filled=shared.filled,
        )
        # Not from 0: if data were lost, another execution could be in the same attempt, and its commits are not those
        # of this one.
        self._number = random.getrandbits(40)
        self._last = self._held_last = b""
        self._warned = False
        #: The commit that ends the run, where the caller of `go` has to send it. It closes the activation first: else
        #: the objects of hundreds would wait for the server together, and the collector would walk them all.
        self.last_commit: Commit | None = None
        #: Whether an operator has paused the run.
        self._paused = False
        #: Bytes of room that this activation holds, where the journal is long; and of long records that it will read.
        self._weight = self._coming = 0

    async def go(self) -> bool:
        """Execute until the run is parked, ended, stuck or lost to another agent. Returns whether it has to begin once
        more, now that the claim is `final`."""
        try:
            await self._load()
            await (self._live_within() if self._a.around else self._live())
        except Raised:
            # Code around the run failed, not the run: it begins anew.
            raise
        except NonDeterminism as error:
            return await self._misfit(str(error), isinstance(error, Unread))
        except (HistoryFull, PayloadError, WorkflowRunaway) as error:
            await self._get_stuck(str(error))
        except MeshError:
            raise
        except Exception as error:
            # This error would occur on every agent that reads the journal: an operator should look, not one agent after
            # another.
            _log.exception("agent=%s run=%s could not be executed", self._a.me, self._id)
            await self._get_stuck(f"it could not be executed: {error_text(error)}")
        return False

    async def _load(self) -> None:
        """Replay the journal, as soon as it is this run's turn. Raises NonDeterminism where the code does not fit."""
        await self._a.turns.begin(self._held)
        if self._held.length:
            await self._enter()
        # Not while it waits for room: the notifications would need room as well.
        self._mesh.replies.watch(f"run {self._id}", self._nudged)
        async with self._a.reading if self._held.length else contextlib.nullcontext():
            try:
                found = await self._replay()
            except NonDeterminism:
                # An update that nobody answers any more is told by its name.
                await self._check_updates()
                raise
        if found is not None:
            # Others get the room and the turn meanwhile.
            self._leave()
            self._a.turns.end(self._held)
            found.passed += 1
            await asyncio.sleep(min(LONGEST_PASS, 0.05 * 2 ** min(found.passed, 10)))
            raise (Unread if found.unread else NonDeterminism)(found.why)
        self._a.turns.limit(self._held)
        if self._held.deaths:
            self._steps.suspect_open_ones()
        await self._check_updates()
        # The agent that began the step may have received more before it died: the doubt is recorded, and journaled,
        # after all that.
        for path, doubted in self._execution.commands.doubts.items():
            why = (
                f"step {doubted['name']!r} at path {path!r} had begun when its agent died, and may run once at most; "
                "whether it did is unknown"
            )
            self._execution.outbox.records.append({**doubted, "what": "step", "error": why, "doubt": True})

    async def _check_updates(self) -> None:
        """Raises NonDeterminism where an earlier execution has answered an update that the code does not read now: its
        effect would be gone, without a word."""
        unread = {} if self._execution.cursor.fork else unread_updates(self._execution.commands)
        for id in await self._mesh.journal.closed(self._id, "update", unread) if unread else ():
            raise NonDeterminism(
                f"an earlier execution has answered the update {unread[id]!r} ({id}), and no function of the code "
                f"reads it; keep @run.update({unread[id]!r}) for runs that have got one"
            )

    async def _live_within(self) -> None:
        """As `_live`, within the code around runs, which sees the error of a run that has failed."""
        execution, held = self._execution, self._held
        committed: BaseException | None = None

        async def live() -> None:
            nonlocal committed
            await self._live()
            if execution.done and execution.lifecycle.failure is not None and execution.ending()[0] == "failed":
                committed = execution.lifecycle.failure
                raise committed

        try:
            await self._a.around.outside(Work("run", held.capability, self._id, held.attempt, held.traceparent), live)
        except BaseException as error:
            if (error.error if isinstance(error, Raised) else error) is not committed:
                raise

    async def _live(self) -> None:
        """Commit what the workflow asks for and feed it the answers, until nothing moves."""
        execution = self._execution
        # The journal is as old as the claim: read it once more before waiting.
        peek = whole = True
        while True:
            leaves = self._paused or self._a.slots.draining
            if whole and leaves and (execution.outbox.starts or not (execution.done or self._steps.tasks)):
                await self._leave_to_others()
                return
            then, value = execution.ending() if execution.done else ("continue", "")
            self._check_length(then)
            begun = await self._steps.move() if execution.outbox.starts or execution.outbox.given_up else []
            if execution.outbox.records or execution.outbox.effects or then != "continue" or peek:
                word, heard = await self._commit(then, value)
                whole = word == "ok"
                if word == "fenced" or (word == "ok" and then != "continue"):
                    return
                peek = False
                if begun:
                    await self._steps.resume(begun, committed=whole)
                if heard:
                    continue
            if self._nudges and await self._take_nudges():
                continue
            if execution.commands.holds and not self._steps.tasks:
                path, why = next(iter(execution.commands.holds.items()))
                await self._get_stuck(
                    f"what was done could not be undone: {why}; put it right by hand, then: streammesh run skip "
                    f"{self._id} {path}, and streammesh run resume {self._id}"
                )
                return
            if not await self._wait():
                if vain := await self._find_vain():
                    word, heard = await self._commit("continue", "")
                    if word == "fenced":
                        return
                    if heard:
                        # Its answer, perhaps.
                        continue
                    raise NonDeterminism(
                        f"the code waits for {named(execution.cursor.known[vain])} at path {vain!r}, which an earlier "
                        "execution has taken back: nothing would ever come; run.patched(…) keeps the old way for "
                        "old runs"
                    )
                word, _ = await self._commit("park", waits_of(execution))
                if word not in ("more", "part"):
                    self._tell_unanswered()
                    return
            if self._nudges:
                await self._take_nudges()
            peek = self._missed()
            if peek and self._coming > SHORT and not self._held.length:
                # Hundreds of runs may get large results at once. Nobody waits for room while holding some, for a long
                # journal or for earlier results: all would wait for each other.
                self._leave()
                await self._a.room.enter(self._coming)
                self._weight, self._coming = self._coming, 0

    async def _find_vain(self) -> str:
        """The path of a command of an earlier execution that the code waits for, and that is not open any more; ''
        where there is none."""
        execution = self._execution
        waits = (*execution.commands.pending, *execution.commands.timers)
        former = [path for path in waits if path in execution.cursor.known and path not in execution.outbox.given_up]
        if not former or execution.cursor.fork:
            return ""
        return next(iter(await self._mesh.journal.closed(self._id, "open", former)), "")

    def _tell_unanswered(self) -> None:
        """Log updates that nobody answers, and errors of tasks that nobody has awaited, each once: the run is parked,
        and may wait in vain because of them."""
        for name, error in self._execution.loop.unawaited():
            said = f"is parked, and nothing has awaited a task that has failed [{name}]"
            self._a.report(self._id, said, error, self._execution.cursor.start.generation)
        for id, name in unread_updates(self._execution.commands).items():
            if name not in self._execution.commands.updates and (self._id, id) not in self._a.reported:
                self._a.reported.append((self._id, id))
                _log.warning(
                    "agent=%s run=%s has got the update %r, which no function answers so far (it answers: %s)",
                    self._a.me,
                    self._id,
                    name,
                    ", ".join(self._execution.commands.updates) or "none",
                )

    def drain(self) -> bool:
        """Begin to leave the run to others; False where nothing runs here that has to end before."""
        self._moved.set()
        # A step that may run only once has begun in the journal before it does so here.
        busy = bool(self._steps.tasks) or self._held.settling
        self._steps.take_back_queued()
        return busy

    async def _leave_to_others(self) -> None:
        """Let the steps that run here end, commit their outcomes, and release the run; nothing else begins."""
        execution, reread = self._execution, list[Effect]()
        while self._steps.tasks or execution.outbox.records:
            await self._take_nudges()
            self._steps.drop()
            if any(record["what"] == "patched" and record["name"] == "unfit" for record in execution.outbox.records):
                reread = [Effect("reread", "", (self._held.read,))]
            # A replay gives the other commands again. They are younger than any step that runs.
            execution.outbox.keep_only_step_outcomes()
            execution.outbox.effects.extend(reread)
            if execution.outbox.records:
                if (await self._commit("continue", ""))[0] == "fenced":
                    return
            elif self._steps.tasks:
                await self._wait()
        self._a.slots.stop(self._held, StopReason.RELEASE)
        await asyncio.sleep(0)

    async def _enter(self) -> None:
        """Wait for room for a long journal. The room is held until the activation ends."""
        async with self._a.reading:
            weight = await self._mesh.journal.weigh(self._id, self._held.length, self._a.room.size)
        await self._a.room.enter(weight)
        self._weight = weight

    def _leave(self) -> None:
        if self._weight:
            self._a.room.leave(self._weight)
            self._weight = 0

    async def _replay(self) -> Misfit | None:
        """Run the workflow through the journal as it was at the claim. Returns the misfit, where this agent's code is
        known not to fit this journal."""
        held, execution = self._held, self._execution
        texts, held.journal = held.journal, []
        last = texts[-1] if texts else ""
        replay = execution.loading(texts)
        if held.length:
            # The journal did not come with the claim. None of its texts is kept: the records read from them take as
            # much memory again.
            records: list[dict[str, Any]] = []
            sound, since = True, time.monotonic()
            async for last in self._mesh.journal.read(self._id, held.length):
                sound = sound and (bool(records) or is_text(last))
                records.append(read_record(last))
                since = await give_way(since)
            replay = execution.replaying(records, sound)
        if not last:
            raise MeshError(f"run {self._id} has no journal: somebody deleted it, or the server has lost it")
        self._last = self._held_last = known_by(last)
        found = None if held.final else self._a.misfits.find(self._id, self._last)
        if found is not None:
            return found
        await self._a.pieces.work(replay)
        return None

    async def _commit(self, then: str, value: Any) -> tuple[str, bool]:
        """Commit new records and effects; returns the word ('part': something is left), and whether the execution got
        any notification."""
        execution = self._execution
        records, encoded, effects = execution.outbox.take_commit(COMMIT_PART_BYTES)
        effects += execution.signals.news()
        if part := bool(execution.outbox.records):
            then, value = "continue", ""
        if then == "again":
            # Not before the last thing that happened: the server's clock may have leapt since this agent asked for it.
            at = max(self._a.now_iso(), iso(execution.loop.now * 1000))
            encoded, value = [codec.encode_record(record) for record in execution.next_generation(value, at)], ""
        suspected = self._steps.suspected(records)
        self._number += 1
        commit = Commit(
            self._id,
            self._held.attempt,
            self._number,
            execution.cursor.seen,
            self._last,
            then,
            value,
            encoded,
            [*effects, *notes_for_head(execution, then, alone=bool(effects) and not records, suspected=suspected)],
            self._workflow.retention,
        )
        check_weight(commit)
        if then == "succeeded" and not self._a.around and not any(execution.signals.unread()):
            self.last_commit = commit
            return "ok", False
        word, tail = await self._a.committer.send(self._held, commit)
        if word == "fenced":
            return word, False
        if word == "more":
            # Nothing was changed: these records and effects come again, after the notifications that were missing.
            execution.outbox.put_back(records, effects)
            await self._tell(tail)
            return word, True
        if then in ("continue", "park"):
            if effects:
                self._watch_timers(effects)
            try:
                await self._tell(tail)
            except Unread:
                # The journal has these as well, for the activation that begins anew.
                execution.cursor.seen += len(records)
                raise
            if records:
                self._last = known_by(encoded[-1])
                await self._a.pieces.work(execution.committing(records))
                if not suspected:
                    self._a.turns.end(self._held)
        elif then == "failed":
            _log.error(
                "agent=%s run=%s failed: %s",
                self._a.me,
                self._id,
                value,
                exc_info=exc_info(execution.lifecycle.failure),
            )
        return "part" if part else word, part or bool(tail) or any(record["what"] == "step" for record in records)

    def _watch_timers(self, effects: list[Effect]) -> None:
        """Let this agent wake up for new timers: its sweep would find the next one up to a second late."""
        times = [effect.args for effect in effects if effect.verb == "timer"]
        if times:
            now = self._a.clock.now()
            left = min(due - now if span == "" else span for due, span in times)
            self._a.wakeup.within(max(0.0, left / 1000))

    async def _tell(self, texts: list[str]) -> None:
        if texts:
            self._last = known_by(texts[-1])
            await self._a.pieces.work(self._execution.telling(texts))

    def _check_length(self, then: str) -> None:
        """Refuse commands that the journal could not hold, before any of them begins: repaired code can go on from the
        journal."""
        asked = self._execution.cursor.command_count
        if asked > LONGEST and then in ("continue", "succeeded"):
            raise HistoryFull(
                f"it asks for {asked} steps and other commands, and a journal holds {LONGEST}; nothing of what it "
                "asked for last has begun: share the work out among children (run.child) of some 1,000 steps each, or "
                "go on by run.continue_as_new(…) in time"
            )
        if asked > LONG and not self._warned:
            self._warned = True
            _log.warning(
                "agent=%s run=%s has a journal of %d steps and other commands; use run.continue_as_new(…)",
                self._a.me,
                self._id,
                asked,
            )

    async def _misfit(self, why: str, unread: bool) -> bool:
        """The code here does not fit the journal, or a value that no code has read (``unread``): if other agents have
        the workflow, with their version of the code, they try. Else such a value is the workflow's error: True."""
        others = await self._mesh.journal.untried(self._id, self._workflow.stream, self._a.me, other_shapes=unread)
        if others:
            # Once for each journal: it comes back until others have it, or are found dead.
            fresh = self._a.misfits.add(self._id, self._held_last, why, unread)
            _log.log(
                logging.WARNING if fresh else logging.DEBUG,
                "agent=%s run=%s does not fit the code here, and is left to %s: %s",
                self._a.me,
                self._id,
                ", ".join(others[:5]),
                why,
            )
            word = await self._mesh.journal.give_up(self._a.me, self._id, self._held.attempt, why, "misfit", PASSES)
            if word == "stuck":
                _log.error("agent=%s run=%s is stuck: %s", self._a.me, self._id, why)
        elif unread:
            self._held.final, self._held.length = True, self._execution.cursor.seen
            return True
        else:
            await self._get_stuck(why)
        return False

    async def _get_stuck(self, why: str) -> None:
        _log.error("agent=%s run=%s is stuck: %s", self._a.me, self._id, why)
        execution = self._execution
        commit = Commit(
            self._id, self._held.attempt, self._number + 1, execution.cursor.seen, self._last, "stuck", why, [], []
        )
        await self._a.committer.send_last(self._held, commit)

    # -- waiting

    def _nudged(self, answer: Answer) -> None:
        _, _, told = answer.state.partition(" ")
        count, _, size = told.partition(" ")
        self._coming += int(size or 0)
        if count == "pause":
            self._paused = True
            self._steps.take_back_queued()
            self._moved.set()
        if count.isdigit():
            self._nudges.append((int(count), answer.value))
            self._moved.set()

    async def _take_nudges(self) -> bool:
        """Feed the records that came as nudges, up to the first missing one; True when there was one."""
        execution = self._execution
        texts: list[str] = []
        while self._nudges and self._nudges[0][0] <= execution.cursor.seen + len(texts) + 1:
            count, text = self._nudges[0]
            if count == execution.cursor.seen + len(texts) + 1:
                if text is None:
                    break
                texts.append(text)
            self._nudges.popleft()
        await self._tell(texts)
        return bool(texts)

    def _missed(self) -> bool:
        """Whether a nudge announces a record that this activation has not seen: then it has to read the journal."""
        return bool(self._nudges) and self._nudges[0][0] > self._execution.cursor.seen

    async def _wait(self) -> bool:
        """Wait until something happens; False when the linger is over, and no step runs here."""
        linger = self._a.linger if self._a.slots.free > 0 else 0.005
        return await self._moved.wait(None if self._steps.tasks else linger)

    def close(self) -> None:
        """Free everything in memory."""
        self._mesh.replies.unwatch(f"run {self._id}", self._nudged)
        self._leave()
        self._a.turns.end(self._held)
        self._steps.close()
        self._execution.close()
