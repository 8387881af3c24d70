"""One execution of a run: the workflow's coroutine against its journal, as a pure state machine.

The journal holds, in order, *commands* (the requests of the workflow, each under a path that does not depend on the
order of others) and *notifications* (the answers, in the order in which they were recorded). An execution feeds
notifications one at a time and lets the coroutine run until nothing is ready, live and in replay alike; so every race
has the same winner again. A command that the journal knows is not given again. One that differs from its record is
non-determinism: it is raised before any result could reach the wrong place.

Nothing here talks to a server: `out` collects the records and effects to commit, `starts` the local steps to run.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator
from datetime import datetime
from functools import partial
from operator import itemgetter
from typing import Any, NoReturn

from streammesh.errors import InvalidPayload, NonDeterminism, PayloadError, WorkflowRunaway
from streammesh.runs.engine import journal_records
from streammesh.runs.engine.asyncio_tasks import RunTask
from streammesh.runs.engine.code_location import place
from streammesh.runs.engine.cpython import asyncio_waits
from streammesh.runs.engine.effects import Effect, StepStart, add, asked_again
from streammesh.runs.engine.ending import ending_of
from streammesh.runs.engine.event_loop import SLICE, RunLoop
from streammesh.runs.engine.input_digest import difference, sketched
from streammesh.runs.engine.journal_records import COMMANDS, error_of, error_of_step, is_told, named, read_record
from streammesh.runs.engine.patches import Patches
from streammesh.runs.engine.resting_place import RestingPlace, astray
from streammesh.runs.engine.run_fork import ForkHistory, stopped
from streammesh.runs.engine.signals import Signals
from streammesh.runs.engine.status import Status
from streammesh.runs.engine.timers import Timers
from streammesh.runs.engine.unawaited_errors import Report, Reporter
from streammesh.runs.engine.winding_up import Undoing, unfinished, wind_up
from streammesh.runs.step_arguments.argument_copies import Tables, detached
from streammesh.runs.step_arguments.shared_objects import Lifetime, Owners, lifetime_of
from streammesh.serialization import codec
from streammesh.serialization.value_builders import Shape
from streammesh.wire.error_text import error_text
from streammesh.wire.text_checks import is_text, truncated

__all__ = [
    "Execution",
]


#: Records of a journal that are read without a pause.
PIECE = 20
#: Slots: Python reads the attributes of an object slowly where its dict has more than 30.
_ATTRIBUTES = (
    "_begin", "_broken", "_cancel", "_end", "_expected", "_fork", "_given", "_heard", "_patches", "_report", "_root",
    "_settled", "_tables", "_write", "compares", "consumed", "doubts", "effects", "ended_after", "failure",
    "generation", "given_up", "holds", "id", "known", "late_cancel", "leaves_misfits", "life", "loop", "pending",
    "read", "records", "rested", "sagas", "seed", "seen", "signals", "starts", "status", "timers", "typed", "updates",
    "version", "winding_up", "workflow", "reworded",
)  # fmt: skip
asyncio_waits.install()


class Execution:
    """The run ``id`` executed by ``begin(execution, input)``, which makes the workflow's coroutine.

    ``report`` gets each error that nothing awaits; ``write`` makes JSON of the result.
    """

    __slots__ = _ATTRIBUTES

    def __init__(
        self,
        id: str,
        begin: Callable[[Execution, dict[str, Any]], Coroutine[Any, Any, Any]],
        report: Report | None = None,
        write: Callable[[Any], bytes] = codec.encode,
    ) -> None:
        self.id = id
        self.timers = Timers(self)
        self.loop = RunLoop(id, self.timers, lambda context: self._reporter()(context))  # type: ignore[abstract]
        self._begin, self._report, self._write = begin, report, write
        self._root: RunTask | None = None
        #: How many journal records have been read, and how many notifications the coroutine has been given.
        self.seen = self.consumed = 0
        #: How many records earlier executions may have read, and how many notifications are among them (-1: there was
        #: no earlier execution); whether the journal says which values did not fit their types (earlier ones do not).
        self.read, self._heard, self.typed = 0, -1, False
        self.rested = RestingPlace()
        #: Whether a value that does not fit, and that no execution has read, is left to agents with other code.
        self.leaves_misfits: Callable[[], bool] = lambda: False
        self.records: list[dict[str, Any]] = []
        self.effects: list[Effect] = []
        self.starts: list[StepStart] = []
        #: Paths of commands that nobody waits for any more, for the executor of the local steps among them.
        self.given_up: set[str] = set()
        #: Path -> why: commands that only an operator can answer; the run is stuck until then.
        self.holds: dict[str, str] = {}
        #: Sagas whose block has not ended: the run waits for them.
        self.sagas: list[Undoing] = []
        self.winding_up = False
        #: Name of an update -> its function.
        self.updates: dict[str, Any] = {}
        self.known: dict[str, dict[str, Any]] = {}
        self._expected: deque[dict[str, Any]] = deque()
        #: After how many notifications the last command was given, and the run has ended.
        self._settled = self.ended_after = -1
        #: The last request to cancel that the workflow was given.
        self._cancel: dict[str, Any] | None = None
        #: The exception of the workflow, where it has failed.
        self.failure: BaseException | None = None
        #: A request to cancel that came when the workflow had ended, or that it had put off until then.
        self.late_cancel: dict[str, Any] | None = None
        self._given, self._tables = set[str](), Tables()
        self.pending: dict[str, asyncio.Future[Any]] = {}
        self.signals = Signals(self.loop)
        self.workflow, self.version = "", 1
        self.status = Status()
        #: A word for this start of the id, and how often the run began anew: leftovers must not meet the next steps.
        self.life, self.generation = "", 0
        #: The run that seeds the random numbers of this one: its own id, or that of the run that it was forked from.
        self.seed = id
        self._fork: ForkHistory | None = None
        self._patches = Patches()
        self._broken: NonDeterminism | None = None
        self.doubts: dict[str, dict[str, Any]] = {}
        #: Whether the arguments of commands are compared. Not where nobody knows the run's id: it may be part of them.
        self.compares = True
        self._end: tuple[str, Any] | None = None
        self.reworded: dict[str, str] = {}

    # -- reading the journal

    def load(self, texts: list[str]) -> None:
        """Read the whole journal, run the coroutine through it, and put everything new into records, effects and
        starts. Raises NonDeterminism when the code does not fit the journal."""
        for _ in self.loading(texts):
            pass

    def loading(self, texts: list[str]) -> Iterator[None]:
        """The same in pieces of PIECE records, for callers that have other work to do in between."""
        records = []
        for number, text in enumerate(texts, 1):
            records.append(read_record(text))
            if number % PIECE == 0:
                yield
        yield from self.replaying(records, is_text(texts[0]))

    def replaying(self, records: list[dict[str, Any]], sound: bool) -> Iterator[None]:
        """The same for records that were read already; ``sound``: the first of them is UTF-8 text.

        A result or payload that the workflow has received is removed from its record: nobody needs it there again.
        """
        first = records[0]
        for record in records:
            if record["what"] in COMMANDS:
                self.known[record["path"]] = record
                self._settled = max(self._settled, record["after"])
        self._expected = deque(sorted(self.known.values(), key=itemgetter("after")))
        self.seen = len(records)
        self.workflow, self.version = first["workflow"], first["version"]
        self.life, self.generation = first.get("life", ""), first.get("generation", 0)
        self.seed = first.get("seed", f"{self.id}~{self.life}" if self.life else self.id)
        self.loop.number_from(self.seed)
        self._fork = ForkHistory(records) if "fork" in first else None
        self._clock(first)
        # Nobody knows how the first run of a fork went on from the event at which the fork begins.
        past = first["clock"][-1][0] - 1 if "fork" in first else -1
        self._heard = max(past, sum(map(is_told, records[1 : self.read])) if self.read else -1)
        self.typed = "typed" in first
        told = [record for record in records[1:] if is_told(record)]
        self.ended_after = len(told) - 1 if records[-1]["what"] == "end" else -1
        try:
            if not sound:
                raise InvalidPayload("the input is not UTF-8 text; expected JSON")
            work = self._begin(self, first["input"])
        except (TypeError, PayloadError) as error:
            # The input does not fit the workflow: that fails the run, as if its code had raised the error.
            work = self._refuse(error)
        # To enter the loop costs as much as a record does: once for each piece.
        piece = partial(next, self._feeding_all(work, told), False)
        while self.loop.within(piece):
            yield
        again = self._fork.again() if self._fork else None
        if again is not None:
            self.records.insert(0, {"what": "reissued", "paths": [effect.path for effect in again]})
            again += stopped(again, self.given_up)
            if self.status:
                again.append(Effect("status", "status", (self.status.set({}),)))
            self.effects[:0] = again

    def telling(self, texts: list[str]) -> Iterator[None]:
        """Feed records that came since, in their order; in pieces, as `loading`."""
        self.seen += len(texts)
        for text in texts:
            yield from self._feeding(read_record(text))

    def committing(self, records: list[dict[str, Any]]) -> Iterator[None]:
        """Feed the run's own records after their commit, behind the notifications: steps are notifications as well."""
        self.seen += len(records)
        for record in records:
            if record["what"] == "step":
                yield from self._feeding(record)

    async def _refuse(self, error: Exception) -> NoReturn:
        self.check_past("", str(error))
        raise error

    def _start(self, work: Coroutine[Any, Any, Any]) -> None:
        self._root = self.loop.create_task(work)

    def _feeding_all(self, work: Coroutine[Any, Any, Any], records: list[dict[str, Any]]) -> Iterator[bool]:
        """Start the workflow, and feed the records; True after each piece, which is shorter where it computes."""
        for _ in self._settling(partial(self._start, work)):
            yield True
        count, until = 0, time.monotonic() + SLICE
        for record in records:
            if count == PIECE or time.monotonic() > until:
                yield True
                count, until = 0, time.monotonic() + SLICE
            count += 1
            for _ in self._feeding(record):
                pass
            record.pop("result", None)
            if record["what"] == "signal":
                del record["payload"]

    def _feeding(self, record: dict[str, Any]) -> Iterable[None]:
        self.consumed += 1
        self._clock(record)
        if self._fork and "of" in record:
            self._fork.closed(record["of"])
        if record["what"] == "signal" and not self.done and not self.signals.awaited(record["name"]):
            # It waits for its reader, and nothing runs.
            self.signals.deliver(record["name"], record["payload"])
            self._check_given()
            self._check_passed()
            return ()
        return self._settling(partial(self._late if self.done else self._take, record))

    def _take(self, record: dict[str, Any]) -> None:
        match record["what"]:
            case "done":
                self._resolve(record["of"], record["result"], None)
            case "failed":
                self._resolve(record["of"], None, error_of(record))
            case "step":
                self._resolve(record["path"], record.get("result"), error_of_step(record))
            case "fired":
                handle = self.timers.fired(record["of"])
                if handle is not None:
                    self.loop.fire(handle)
                else:
                    # The time of a question, unless it was given up before.
                    self._resolve(record["of"], None, TimeoutError("nobody has answered in time"))
            case "signal":
                self.signals.deliver(record["name"], record["payload"])
            case "cancel":
                if self._root is not None and self._root.done():
                    self.late_cancel = record
                    return
                self._cancel = record
                if self._root is not None:
                    self._root.cancel()
            case "end":
                self._check_end(record)

    def _late(self, record: dict[str, Any]) -> None:
        """After the end of the workflow: signals and a cancellation come along where the run continues as new."""
        match record["what"]:
            case "signal":
                self.signals.deliver(record["name"], record["payload"])
            case "cancel":
                self.late_cancel = record
            case "end":
                self._check_end(record)

    def _check_end(self, record: dict[str, Any]) -> None:
        if record["state"] != "cancelled" and (not self.done or self.records):
            asked = f" asks for {named(self.records[0])}" if self.records else ""
            raise NonDeterminism(f"the journal ends here, and the code{asked or ' goes on'}{self.where()}")

    def _settling(self, first: Callable[[], object]) -> Iterator[None]:
        """Call ``first``, and run everything that is ready; then every notification that the journal calls consumed by
        now must have been consumed."""
        self.loop.replays = self.consumed <= self._heard
        yield from self.loop.driving(first)
        if self._root and not self.loop.is_closed() and (self.signals.kept or self._root.done()):
            self._wind_up(self._root)
        if self.given_up and self.starts:
            # A step that nobody waits for any more is not begun again by the agent that takes over the run.
            self.starts = [start for start in self.starts if start.path not in self.given_up]
        if self._broken is not None:
            # Even if the workflow has caught it.
            raise self._broken
        if self.done and not self.loop.is_closed():
            self._keep_ending()
            if self._cancel and self._root and asyncio_waits.missed_cancellation(self._root):
                self.late_cancel = self.late_cancel or self._cancel
            self.loop.unwind()
        self._check_given()
        self._check_passed()

    def _wind_up(self, root: RunTask) -> None:
        """The workflow has ended, or goes on as new: end what it leaves, and wait for nothing that cannot come."""
        if not root.done() and not self.signals.is_left_alone([*self.pending, *self.timers.paths]):
            self.loop.drive(self.signals.release)
        if root.done() and (self.sagas or self._closes_generators()):
            if not self.sagas:
                self._keep_ending()
            wind_up(self.loop, self.sagas, self.winding_up, partial(setattr, self, "winding_up", True))
            if not (self.pending or self.timers or self.signals.count()):
                self.loop.generators.give_up()

    def _keep_ending(self) -> None:
        """The tasks and generators that it has left behind cannot change how it ended."""
        with contextlib.suppress(PayloadError, NonDeterminism):
            self._end = self._end or self._ending()

    def _check_passed(self, asks: str = "") -> None:
        if self.passed and (why := astray(self, asks)):
            self.mismatch(why)

    def _check_given(self) -> None:
        while self._expected and self._expected[0]["after"] <= self.consumed:
            record = self._expected.popleft()
            if record["path"] not in self._given:
                how = f"failed before it: {error_text(self.failure)}" if self.failure else "did not come to it"
                self.mismatch(
                    f"the journal has {named(record)} at path {record['path']!r} (after {record['after']} "
                    f"notifications), and the code {how}"
                )

    def _clock(self, record: dict[str, Any]) -> None:
        if (at := record.get("at")) and (now := datetime.fromisoformat(at).timestamp()) > self.loop.now:
            self.loop.now = now
        if self._fork:
            self.loop.now = self._fork.clock(self.consumed, self.loop.now)

    def _resolve(self, path: str, result: Any, error: BaseException | None) -> None:
        future = self.pending.pop(path, None)
        if future is None or future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    # -- giving commands

    def check_inside(self) -> None:
        """Raises RuntimeError outside of the workflow's own code: in a step's function, a thread, a finalizer."""
        assert self.loop.scope

    def path(self, name: str) -> str:
        """The path of the next command called ``name`` in the current task."""
        path = self.loop.scope.next_path(name)
        if self.signals.kept:
            self.signals.gives(path)
        return path

    def may_send(self, path: str) -> bool:
        """Whether the command at ``path`` needs its effect: in a replay most do not."""
        return self._fork is not None or path not in self.known

    def command(self, what: str, name: str, journal: dict[str, Any], effect: Effect | None, path: str) -> bool:
        """Give a command; True when it is new. Raises NonDeterminism when the journal has another one at its path."""
        if self._broken is not None:
            raise self._broken
        if self._over():
            self._given.add(path)
            return False
        known = self.known.get(path)
        self._given.add(path)
        if known is not None:
            same = known["what"] == what or (what == "begin" and known["what"] == "step")
            was, now = known.get("run"), journal.get("run")
            child = was == now or (self._fork and was and now and self._fork.same_child(path, was, now, self.id))
            if not same or known.get("name", name) != name or not child:
                to = f" {journal['run']}" if "run" in journal else ""
                self.mismatch(
                    f"at path {path!r} the journal has {named(known)}, and the code gives {what} {name!r}{to}"
                )
            differs = difference(known, journal) if self.compares else ""
            if differs and not (self._fork and self._fork.excuses(known, journal)):
                self.mismatch(f"at path {path!r} the journal has {named(known)} with {differs}")
            if known["after"] != self.consumed:
                self.mismatch(
                    f"at path {path!r} the journal has {named(known)} after {known['after']} notifications, and the "
                    f"code gives it after {self.consumed}"
                )
            if self._fork:
                self._fork.given(path, effect)
            return False
        if self._settled > self.consumed:
            self.mismatch(
                f"the code gives {what} {name!r} at path {path!r} after {self.consumed} notifications, and the "
                f"journal, which goes on to {self._settled}, does not have it"
            )
        if self.rested.signals and what != "patched":
            self._check_passed(f"gives {what} {name!r}")
        self.records.append({"what": what, "path": path, "name": name, **journal, "after": self.consumed})
        if effect is not None:
            self.effects.append(effect)
        return True

    def child(self, path: str, id: str) -> str:
        """The id of the child that the command at ``path`` began; in a fork it may be a child of the original run."""
        return self._fork.child(path, self.known[path]["run"], id) if self._fork and path in self.known else id

    def mismatch(self, why: str, cure: str = "run.patched(…) keeps the old way for old runs") -> NoReturn:
        """The code does not fit the journal: raised here, and again where the workflow cannot catch it."""
        self._broken = NonDeterminism(f"{why}; {cure}{self.where()}")
        raise self._broken

    def check_past(self, path: str, why: str) -> None:
        """A value does not fit its type, as ``why`` says. Raises NonDeterminism where an earlier execution took it (it
        went on from here without the command ``path``), and Unread where other code may take it."""
        cure = "give a new field or parameter a default; let no validator look at the clock or at files"
        if path in self.known or self._over():
            return
        if max(self._heard, self._settled - 1) >= self.consumed:
            self.mismatch(f"an earlier execution took a value that no longer fits the code: {why}", cure)
        if self.leaves_misfits():
            self._broken = journal_records.Unread(f"a value does not fit the code: {why}; {cure}{self.where()}")
            raise asyncio.CancelledError("no `except` of the workflow is to see that")

    def mark(self, id: str, *, passed: bool = False) -> bool:
        """Whether the patch ``id`` applies, as in `Patches.applies`."""
        self.check_inside()
        return self._patches.applies(self, id, passed)

    async def outcome(self, path: str, drop: tuple[Any, ...] | None = None) -> Any:
        """Wait for the notification that answers ``path``; when the wait is cancelled, cancel the command."""
        future = self.pending[path] = self.loop.create_future()
        try:
            return await future
        except asyncio.CancelledError:
            self.pending.pop(path, None)
            self.doubts.pop(path, None)
            self.given_up.add(path)
            if drop is not None and not (drop[0].startswith("task ") and self._awaits_end(path, drop)):
                self.effect("drop", path, drop)
            raise

    def _awaits_end(self, path: str, task: tuple[Any, ...]) -> bool:
        """Whether the call belongs to the block of a saga: its undos wait until the task has ended."""
        me = f"{self.loop.scope.path}."
        around = [saga for saga in self.sagas if saga.encloses(me)]
        if not around or self._over() or not self.mark("undo-after-calls"):
            return False
        end = self.pending[path] = self.loop.create_future()
        for saga in around:
            saga.await_end(end)
        self.effect("stop", path, task)
        return True

    def effect(self, verb: str, path: str, args: tuple[Any, ...]) -> None:
        """Send an effect without a record; not again where the journal shows that it was committed."""
        if self._over():
            return
        theirs = self._fork is not None and (
            # A fork gives out what comes behind its step.
            self._fork.closed(path) if verb == "drop" else verb == "emit" and self.loop.replays
        )
        if self._settled <= self.consumed and not theirs:
            add(self.effects, Effect(verb, path, args))

    def has_mark(self, id: str, answer: bool | None = None) -> bool:
        """Return whether the journal has recorded the patch ``id``, optionally with the given answer."""
        return (answer is not False and f"patched/{id}" in self.known) or (
            answer is not True and f"unpatched/{id}" in self.known
        )

    def is_mark_due(self, id: str) -> bool:
        """Return whether the journal records the patch ``id`` at this point, and the code has not asked for it yet."""
        return id not in self._patches.answers and self.known.get(f"patched/{id}", {}).get("after") == self.consumed

    def lifetime(self, function: Any, values: list[Any]) -> Lifetime:
        """Return the shortest lifetime among the objects that ``function`` uses."""
        return lifetime_of(values, self._root, self.loop, function)

    def local(
        self,
        path: str,
        name: str,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        once: bool,
        retries: int,
        shape: Shape | None = None,
    ) -> None:
        """A local step: run it now, unless the journal has its outcome. ``shape`` builds its result."""
        self._given.add(path)
        if self._over():
            return
        known, given = self.known.get(path), sketched(function, args, kwargs)
        if known is not None and known["what"] == "step":
            self.command("begin" if once else "step", name, given, None, path)
            return
        if once:
            if not self.command("begin", name, given, None, path):
                self.doubts[path] = known or {}
                return
        elif known is not None:
            self.mismatch(f"at path {path!r} the journal has {named(known)}, and the code gives step {name!r}")
        # Nobody sees changes that the function makes to them, as after a crash, when the step is not run again.
        owners = partial(Owners, self._root, self.loop, function)
        call = detached(function, args, kwargs, owners, f"{self.seed} {self.generation} {path}", tables=self._tables)
        self.starts.append(StepStart(path, name, *call, self.consumed, retries, once, given, shape))

    def step_done(
        self, start: StepStart, result: Any = None, error: str | None = None, at: str = "", **about: Any
    ) -> None:
        """The outcome of a local step, for the next commit."""
        self.records.append(start.record(result, error, at, about))

    async def signal(self, name: str) -> Any:
        """The next signal of that name: one that came before, or the next to come."""
        self.check_inside()
        return await self.signals.next(name)

    # -- the state of the execution

    def _over(self) -> bool:
        """Whether the workflow can give no more commands: it has ended, or its `finally` blocks run while it is
        unwound."""
        return self.done or self.loop.is_closed()

    @property
    def behind(self) -> bool:
        """Whether the journal has commands that the code has not given yet."""
        return self._settled > self.consumed or any(record["path"] not in self._given for record in self._expected)

    @property
    def passed(self) -> bool:
        """Whether an earlier execution has gone on from here, though the journal may have no command of that."""
        return self.consumed <= self.rested.after

    @property
    def asked(self) -> int:
        """How many commands the workflow has given, of which a journal holds a bounded number. Marks do not count:
        each update has one, and signals are bounded where they are sent."""
        return len(self._given) - len(self._patches.answers)

    @property
    def done(self) -> bool:
        """Whether the workflow has ended, and everything it has left behind is undone."""
        if self._root is None or not self._root.done():
            return False
        if self.loop.is_closed():
            return True
        return not unfinished(self.sagas) and not (self.loop.generators.closing and self._closes_generators())

    def _closes_generators(self) -> bool:
        """Whether the end of the run waits for its async generators: earlier journals end without that."""
        return bool(self.loop.generators) and (self.winding_up or self.consumed != self.ended_after or self.behind)

    @property
    def forked(self) -> ForkHistory | None:
        """The steps that the run took over of another one, if it did."""
        return self._fork

    @property
    def again(self) -> bool:
        """Whether the workflow has asked to go on as new."""
        root = self._root
        return bool(root and root.done() and not root.cancelled() and asked_again(root.exception()))

    def ending(self) -> tuple[str, Any]:
        """How the finished coroutine ended: ('succeeded', JSON), ('failed' | 'cancelled', text) or ('again', input).

        Raises PayloadError where its result is no JSON.
        """
        end, late = self._end or self._ending(), self.late_cancel
        if end[0] == "again" and late is not None and "carried" in late:
            # It was carried over once, and this execution, too, waited for nothing that could have received it.
            return "cancelled", truncated(f"cancelled by {late['by']}")
        return end

    def _ending(self) -> tuple[str, Any]:
        assert self._root is not None
        state, value, self.failure = ending_of(self._root, self._write, self._cancel)
        return state, value

    def where(self) -> str:
        """File and line in the workflow's own code, for an operator."""
        work: Any = self._root.get_coro() if self._root is not None else None
        found = place(work, asyncio._get_running_loop() is self.loop)
        return f" [{found}]" if found else ""

    def close(self) -> None:
        """Free a workflow that has not ended, without running any more of it (see `coroutine_drop`)."""
        self.signals.clear()
        if not self.loop.is_closed():
            self._root = None
            self.pending.clear()
            self.timers.clear()
            with contextlib.suppress(WorkflowRunaway):
                self.loop.let_go()
        # Nothing refers back to it from here on: it is freed at once, and the collector has no work with it.
        self.timers.close()
        self.loop.report_to(self._reporter())
        self.leaves_misfits = lambda: False

    def _reporter(self) -> Reporter:
        """An error that nothing awaits is reported once: not in a replay, nor where a parked run may still await it."""
        live = self.consumed > self._settled and (self.done or not self.loop.is_closed()) and self._broken is None
        return Reporter(self._report if live else None, self.generation, bool(self._end and self._end[0] == "again"))
