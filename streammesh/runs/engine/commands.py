"""The workflow's side of an execution: issues commands, checks them against the journal, and awaits their outcomes."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from streammesh.errors import ConfigError, InvalidPayload, NonDeterminism, PayloadError, PayloadTooLarge
from streammesh.runs.engine.call_digest import (
    OPAQUE,
    Digest,
    FormerFields,
    OnceRejected,
    StepDigests,
    json_tables,
    main_part,
)
from streammesh.runs.engine.call_matching import Ambiguous
from streammesh.runs.engine.changed_arguments import ArgumentChanges, Change, is_acceptable
from streammesh.runs.engine.cpython.asyncio_tasks import RunTask
from streammesh.runs.engine.cpython.event_loop import RunLoop
from streammesh.runs.engine.edited_calls import AGAIN, REST, Edit, EditedCalls, Remedy, is_repeat
from streammesh.runs.engine.failure_causes import ErrorHandlers, blame
from streammesh.runs.engine.input_digest import HeadCache, fingerprint, sketched
from streammesh.runs.engine.journal_records import OLD_WAY, WORDING, Kind, Record, named, only
from streammesh.runs.engine.lifecycle import Lifecycle, OpenSaga, compensating
from streammesh.runs.engine.outbox import Effect, LibraryStep, Outbox, Status, StepStart
from streammesh.runs.engine.plain_steps import PlainStep, plain_step
from streammesh.runs.engine.recorded_errors import UnreadInvalidValue
from streammesh.runs.engine.replay_cursor import ReplayCursor
from streammesh.runs.engine.saga_blocks import TaskPosition
from streammesh.runs.engine.sections import current_section
from streammesh.runs.engine.shown_arguments import MAX_BEGIN_BYTES, ArgumentRecorder, by_name
from streammesh.runs.engine.signals import Signals
from streammesh.runs.engine.step_state.changes import LostUpdate
from streammesh.runs.engine.step_state.tracking import StateTracker, result_of
from streammesh.runs.engine.typed_arguments import changed_digest, fields_in, has_other_models, models_of
from streammesh.runs.step_arguments.shared_objects import LazyOwnerSearch
from streammesh.runtime.argument_copies import CopiedCall, Tables, all_scalars, detached
from streammesh.serialization import codec
from streammesh.serialization.value_builders import Shape
from streammesh.text.commands import command_line
from streammesh.wire.error_text import error_text

_NOTHING_SHARED = frozenset[int]()
_STOP_MARK = "undo-after-children"
#: A wait whose length changes by fewer ms is the same wait.
SAME_WAIT_MS = 1000


def _is_raced_sleep(task: asyncio.Task[Any] | None) -> bool:
    """Return whether the task only sleeps, as the timeout of an `asyncio.wait`. In a `gather`, it limits nothing."""
    if not (isinstance(task, RunTask) and task.is_raced):
        return False
    return getattr(task.get_coro(), "__qualname__", "") in ("sleep", "Run.sleep", "Run.sleep_until")


class Commands:
    """The commands of one execution.

    A new command goes into the outbox. A recorded command is not sent again. A command that differs from its record
    raises NonDeterminism before any result can reach the wrong place.
    """

    def __init__(
        self, loop: RunLoop, cursor: ReplayCursor, outbox: Outbox, signals: Signals, lifecycle: Lifecycle
    ) -> None:
        self.loop = loop
        self.cursor = cursor
        self.outbox = outbox
        self.signals = signals
        self.lifecycle = lifecycle
        #: By path: awaited outcomes, open timers, and the reasons of commands that only an operator can answer.
        self.pending: dict[str, asyncio.Future[Any]] = {}
        self.timers: dict[str, asyncio.TimerHandle] = {}
        self.holds: dict[str, str] = {}
        #: By path: at-most-once steps that an earlier execution started and did not finish.
        self.doubts: dict[str, Record] = {}
        #: Set once a library step has a state.
        self.tracker: StateTracker | None = None
        #: Set if the workflow records the arguments of its local steps.
        self.arguments: ArgumentRecorder | None = None
        #: By path: who has just answered a question, and their note.
        self.respondents: dict[str, tuple[str, str]] = {}
        #: By ID: the path and the terms with which the workflow first asked for each named child.
        self._named_children: dict[str, tuple[str, object]] = {}
        #: The update handlers by name.
        self.updates: dict[str, Any] = {}
        #: By name: where each running update handler began, and those that have started work since.
        self.updating: dict[str, TaskPosition] = {}
        self.working_updates: set[str] = set()
        #: The callers of `Run.updates_done`.
        self.update_waiters: list[asyncio.Future[None]] = []
        #: By name: the number of the notification that is its last initial signal. See `initial_signals`.
        self.initial_signals: dict[str, int] = {}
        self.status = Status()
        #: The names of the questions asked so far.
        self.asked: tuple[str, ...] = ()
        #: The first mismatch. It is raised again outside the workflow, which may have caught it.
        self.broken: NonDeterminism | None = None
        self.edits = EditedCalls()
        #: Returns whether an invalid value that no execution has read should be left to agents with other code.
        self.defers_invalid_values: Callable[[], bool] = bool
        #: For the release check: receives the place, the deserializer and the JSON of each typed value.
        self.on_read: Callable[[str, Callable[[Any], Any], Any], None] | None = None
        self._timer_paths: dict[int, str] = {}
        #: For each timer whose length differs from its record: whether it is for a date, and its effect's last part.
        self._resized: dict[str, tuple[bool, tuple[Any, ...]]] = {}
        #: The timers of waits that began after their dates, with those dates, and the date for the next timer.
        self.overdue: dict[str, float] = {}
        self._next_overdue = 0.0
        #: The path of the timer that fired last, and the number of that notification.
        self.fired = "", -1
        self.handlers = ErrorHandlers()
        self._tables = Tables()
        self._digests = StepDigests(self._tables)
        self._head_cache = HeadCache()
        loop.on_timer_set, loop.on_timer_cancelled = self._set_timer, self._cancel_timer

    @property
    def waiting(self) -> bool:
        """Whether the workflow waits for a command or a timer."""
        return bool(self.pending or self.timers)

    def check_inside(self) -> None:
        """Raise RuntimeError outside workflow code, such as in a step, a thread or a finalizer."""
        assert self.loop.scope

    def path(self, name: str) -> str:
        """Allocate the path of the next command called ``name`` in the current section or task."""
        path = self.loop.next_path(name)
        if self.signals.kept:
            self.signals.gives(path)
        return path

    def position(self) -> TaskPosition:
        """Return the point that the current task has reached."""
        scope = self.loop.scope
        return TaskPosition(scope.path, scope.children, len(self.cursor.issued))

    def may_send(self, path: str) -> bool:
        """Return whether the command at ``path`` needs its effect. In a replay, most commands do not."""
        cursor = self.cursor
        return cursor.fork is not None or path not in cursor.known or bool(cursor.retry and cursor.retry.may_send(path))

    def identify(
        self,
        path: str,
        what: Kind,
        name: str,
        fields: Record,
        digest: Callable[[], Digest],
        once: bool = False,
        identifying: Callable[[], Digest] | None = None,
    ) -> None:
        """Add to the record ``fields`` what a retry needs to recognize the command. Call it before `issue`.

        That includes the ID of a task or child, unless it follows from the path. ``identifying`` is as in
        `CallIds.assign`. Raises NonDeterminism.
        """
        if self.lifecycle.over:
            return
        cursor, handling = self.cursor, self.handlers.current()
        if self.updating or self.lifecycle.sagas or cursor.start.in_saga:
            self._note_work(path, what)
        if (known := cursor.known.get(path)) is not None:
            if "retry" in known:
                inherited = cursor.fork and cursor.fork.inherits(path)
                ids = ("retry",) if inherited or "run" in fields else ("retry", "task", "run")
                fields |= only(known, ids)
            elif (what == "auction" or "roles" in fields) and not (cursor.fork and cursor.fork.inherits(path)):
                fields |= only(known, ("identity", "resumes"))
            if cursor.retry and cursor.compares and known["name"] == name:
                recorded_at = cursor.retry.replayed(known, digest, cursor.consumed)
                is_marked = cursor.changes is not None and path in cursor.changes.marked
                self._check_not_moved(what, name, path, "" if is_marked else recorded_at)
            return
        fields |= (found := digest())
        if type(found) is OnceRejected and self._was_passed():
            raise found.error
        self._add_circumstances(fields, handling)
        if cursor.retry and cursor.compares:
            self._check_not_moved(what, name, path, cursor.retry.displaced_from((what, name), fields))
            try:
                cursor.retry.identify(path, (what, name), fields, cursor.consumed, once, self._unfinished_scopes)
            except Ambiguous as doubt:
                self._stop_retry(
                    f"{what} {name!r} at path {path!r} may repeat the {what} that succeeded at path "
                    f"{doubt.earlier.path!r} before the retry. {doubt}"
                )
        if self.edits.displaced or cursor.changes:
            self.check_new_call(path, what, name, fingerprint(fields), main_part(fields))
            self._check_not_superseded(path, what, name, fields)
        if cursor.call_ids and what != "step":
            repeated = cursor.retry.repeated(path) if cursor.retry and "repeats" in fields else None
            cursor.call_ids.assign(what, name, fields, repeated, identifying)

    def check_new_call(self, path: str, what: Kind, name: str, *keys: str) -> None:
        """Raise NonDeterminism if a new command has moved here. ``keys`` identify it, as in `note_edit`."""
        if recorded_at := self.edits.moved_from(what, name, *keys):
            self.mismatch(
                f"the code issues {what} {name!r} at path {path!r} with the arguments that the journal has at path "
                f"{recorded_at!r}, where it passes others, so a call may have been added or moved"
            )

    def _check_not_superseded(self, path: str, what: Kind, name: str, fields: Record) -> None:
        """Raise NonDeterminism if a new command may repeat a call whose changed arguments were accepted."""
        earlier = self.cursor.changes and self.cursor.changes.superseded.get(path)
        if earlier and earlier.is_available and "repeats" not in fields:
            self._stop_retry(
                f"{what} {name!r} at path {path!r} succeeded before the retry with other arguments, which may differ "
                "only by the change that an operator has accepted"
            )

    def _note_work(self, path: str, what: Kind) -> None:
        """Note work for sagas and update handlers. During continue-as-new, stop a handler before its first work."""
        if what != "ask" and (self.lifecycle.sagas or self.cursor.start.in_saga):
            self.lifecycle.work[path] = self.loop.scope.path
            if what != "timer":
                self.lifecycle.working_tasks.add(self.loop.scope.path)
        for name, start in self.updating.items():
            if name not in self.working_updates and start.covers(self.loop.scope.path):
                if self.signals.kept and self.mark_from_here("updates start no work"):
                    raise asyncio.CancelledError("the run is continuing as new")
                self.working_updates.add(name)

    def _add_circumstances(self, fields: Record, handling: str) -> None:
        if handling:
            fields["handling"] = handling
        if self.loop.knows_error_text:
            fields["wording"] = WORDING
        if self.lifecycle.compensated and compensating.get():
            fields["compensation"] = True

    def compares(self, known: Record) -> bool:
        """Return whether the arguments of the recorded command ``known`` have to be the same again.

        They may contain an error's text that the workflow has read, and that another release worded differently.
        """
        if not self.loop.knows_error_text or known["what"] in ("timer", "patched"):
            return True
        return known.get("wording") == WORDING

    def _was_passed(self) -> bool:
        """Return whether an earlier execution went past this point without the command that is now issued."""
        cursor = self.cursor
        if cursor.retry or cursor.fork:
            # These journals have gaps for the commands that run again.
            reopened = cursor.retry and cursor.consumed in cursor.retry.reopened
            return cursor.last_command_after > cursor.consumed and not reopened
        return cursor.was_here

    def _check_not_moved(self, what: str, name: str, path: str, recorded_at: str) -> None:
        if recorded_at:
            self._stop_retry(
                f"{what} {name!r} is now at path {path!r}, but the call with the same arguments was recorded at path "
                f"{recorded_at!r}, so recorded results would reach the wrong calls"
            )

    def _stop_retry(self, reason: str) -> NoReturn:
        fork = command_line("run fork --from STEP", self.cursor.id)
        self.mismatch(
            f"the retry cannot continue safely: {reason}",
            f"check which steps still need to run, then terminate the run and start a fork: {fork}",
        )

    def _unfinished_scopes(self) -> set[str]:
        return {task.scope.path for task in self.loop.unfinished() if isinstance(task, RunTask)}

    def issue(self, what: Kind, name: str, fields: Record, effect: Effect | None, path: str, body: bytes = b"") -> bool:
        """Issue a command with the record ``fields``, and return whether it is new. Raises NonDeterminism.

        ``body`` is its payload, which an operator sees if it has changed.
        """
        if self.broken is not None:
            raise self.broken
        cursor = self.cursor
        cursor.issued[path] = None
        if self.lifecycle.over:
            return False
        known = cursor.known.get(path)
        if known is not None:
            if difference := cursor.compare(known, what, name, fields, self.compares(known)):
                self._note_change(known, fields, difference, cursor.compare(known, what, name, fields, False), body)
            if "tags" in fields:
                self._compare_tags(known, fields["tags"])
            if cursor.fork:
                cursor.fork.given(path, effect)
            if cursor.retry:
                cursor.retry.given(known, effect)
            return False
        if cursor.last_command_after > cursor.consumed and not (
            cursor.retry and cursor.consumed in cursor.retry.reopened
        ):
            self.mismatch(
                f"the code issues {what} {name!r} at path {path!r}, which is not in the journal: the recorded run "
                "went past this point without it, so it was added or moved"
            )
        if cursor.idle_point.signals and what != "patched" and cursor.passed:
            self._check_resting_place(f"issues {what} {name!r}")
        record: Record = {"what": what, "path": path, "name": name, **fields, "after": cursor.consumed}
        self.outbox.records.append(record)
        if cursor.retry:
            self.outbox.effects += cursor.retry.effects(record, effect)
        elif effect is not None:
            self.outbox.effects.append(effect)
        return True

    def _note_change(self, known: Record, fields: Record, difference: str, besides_arguments: str, body: bytes) -> None:
        """Raise NonDeterminism, unless only the arguments differ, and an operator has accepted that or still can."""
        if body and not besides_arguments and self._passes_on(known, fields, body):
            return
        path, changes, now = known["path"], self._changes(), fingerprint(fields)
        reason = (
            f"at path {path!r} the journal has {(changes.is_accepted(path, now) and besides_arguments) or difference}"
        )
        if besides_arguments or not is_acceptable(known) or self.edits.replace(known, fingerprint(known), now):
            self.mismatch(reason)
        changes.paths.add(path)
        self._refuse(Change(path, reason, self.lifecycle.where()), now)
        if body and changes.is_shown(path):
            changes.show(codec.decode_own(body))

    def _compare_tags(self, known: Record, tags: dict[str, str]) -> None:
        """A release may add or remove a key or a header, but another value makes another call."""
        recorded = known.get("tags", {})
        shared = sorted(recorded.keys() & tags.keys())
        if any(recorded[name] != tags[name] for name in shared):
            was, now = (f"{fingerprint(known)} {[one[name] for name in shared]}" for one in (recorded, tags))
            self.note_edit(known, was, now, Remedy.REFUSE)

    def _passes_on(self, known: Record, fields: Record, arguments: bytes) -> bool:
        """Tolerate a call that differs only in model fields that the run has received."""
        if not (self.cursor.received and self.cursor.received.explain(known, fields, codec.decode_own(arguments))):
            return False
        self.edits.kept[known["path"]] = Edit(known, "", "", Remedy.KEEP, self.lifecycle.where())
        return True

    def _changes(self) -> ArgumentChanges:
        changes = self.cursor.changes = self.cursor.changes or ArgumentChanges()
        return changes

    def _refuse(self, change: Change, now: str) -> None:
        """Make the replay fail unless an operator has accepted the call ``now``. Raises NonDeterminism."""
        if not self._changes().is_accepted(change.path, now):
            if not self.cursor.collects_changes:
                self.mismatch(change.reason)
            self._changes().add(change, now)

    def note_edit(self, known: Record, was: str, now: str, remedy: Remedy, chain: set[str] | None = None) -> None:
        """Apply the rule of `edited_calls` if the keys ``was`` and ``now`` differ. Raises NonDeterminism."""
        cursor, path = self.cursor, known["path"]
        if was == now or not cursor.finds_edits or not self.compares(known):
            return
        # An inherited call may contain the ID, the input or the time of the original run.
        original = cursor.fork if cursor.fork and cursor.fork.inherits(path) else None
        # Waits of equal length have nothing else in common.
        if known["what"] != "timer" and not (original and original.has_new_input):
            self._check_in_place(known, was, now)
        if not (original or (cursor.changes and cursor.changes.is_accepted(path, now))):
            self.edits.waiting[path] = Edit(known, was, now, remedy, self.lifecycle.where(), chain)

    def _check_in_place(self, known: Record, was: str, now: str) -> None:
        if other := self.edits.replace(known, was, now):
            self.mismatch(
                f"the journal has {named(known)} at path {known['path']!r}, but a call has moved between there and "
                f"path {other!r}, and would get the outcome of another call"
            )

    def _refuse_edit(self, edit: Edit) -> None:
        path = edit.known["path"]
        reason = (
            f"at path {path!r} the journal has {named(edit.known)}, but the code makes that call with other values, "
            "and the run has not used its outcome yet"
        )
        self._refuse(Change(path, reason, edit.where), edit.now)

    def _receive(self, path: str) -> None:
        if edit := self.edits.receive(path, is_used=self.cursor.has_used(path)):
            self._refuse_edit(edit)

    def must_repeat(self, path: str, *, is_early: bool = False) -> bool:
        """Return whether the outcome that has just arrived was for another call, or ``is_early`` for this one."""
        cursor, id = self.cursor, AGAIN.format(path)
        if not (path in self.edits.stale or cursor.is_mark_due(id) or (is_early and not cursor.has_used(path))):
            return False
        self.edits.discard(path)
        return self.mark(id)

    def refuse_open_edits(self) -> None:
        """After the journal's last record, refuse the edited calls that are still open. Raises NonDeterminism."""
        for path, edit in self.edits.waiting.items():
            if edit.remedy is Remedy.REFUSE and path in self.pending and not self.lifecycle.done:
                self._refuse_edit(edit)

    def check_changes(self, *, acceptable: bool) -> None:
        """End a replay: raise NonDeterminism for the first changed arguments that no operator has accepted."""
        cursor = self.cursor
        cursor.collects_changes, cursor.received = False, None
        if cursor.changes and cursor.changes.unaccepted:
            run = cursor.id if acceptable and cursor.ended_after < 0 else ""
            self.broken = NonDeterminism(cursor.changes.message(run))
            raise self.broken from None

    def effect(self, verb: str, path: str, args: tuple[Any, ...]) -> None:
        """Send an effect that has no record, unless the journal shows that it was already committed."""
        if self.lifecycle.over:
            return
        cursor = self.cursor
        if cursor.retry and verb == "drop":
            cursor.retry.closed(path)
        # A fork neither cancels the original run's commands nor repeats its chunks.
        inherited = cursor.fork is not None and (
            cursor.fork.closed(path) if verb == "drop" else verb == "emit" and self.loop.replays
        )
        if cursor.last_command_after <= cursor.consumed and not inherited:
            self.outbox.add_effect(Effect(verb, path, args, cursor.consumed))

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
        plain: PlainStep | None = None,
    ) -> None:
        """Start a local step, unless the journal has its outcome. ``shape`` deserializes its result."""
        cursor = self.cursor
        cursor.issued[path] = None
        if self.lifecycle.over:
            return
        known, retry = cursor.known.get(path), cursor.retry
        fields = sketched(function, args, kwargs, self._head_cache)
        if known is not None:
            replayed = partial(self.digest_of, path, function, args, kwargs)
            self.identify(path, "step", name, fields, replayed)
            if known["what"] != "step" and not once:
                self.mismatch(f"at path {path!r} the journal has {named(known)}, but the code issues step {name!r}")
            self.issue("begin" if once else "step", name, fields, None, path)
            if cursor.compares_fields(known) and (now := changed_digest(known, function, args, kwargs, replayed)):
                self._note_other_objects(known, now, function, args, kwargs)
            if cursor.changes and self.arguments and cursor.changes.is_shown(path):
                with suppress(ConfigError):
                    cursor.changes.show(by_name(*self._copy(path, function, args, kwargs, plain is not None)[0]))
            if known["what"] == "step":
                return
            if not (retry and path in retry.rerun):
                self.doubts[path] = known
                return
        call, digest = self._copy(path, function, args, kwargs, plain is not None)
        if known is None:
            self.identify(path, "step", name, fields, digest, once)
            fields |= fields_in(models_of(*call[1:])) if call[3] is not _NOTHING_SHARED else {}
            if retry and self._reuse_step(path, name, fields, once):
                return
        else:
            fields |= digest()
        cursor.step_numbers.assign(path, name, fields, cursor.consumed)
        if once and known is None:
            # A step in doubt has only this record.
            shown = self.arguments.fields(call, MAX_BEGIN_BYTES) if self.arguments else {}
            self.issue("begin", name, fields | shown, None, path)
        if self.arguments:
            fields |= self.arguments.fields(call)
        start = StepStart(path, name, *call, cursor.consumed, retries, once, fields, shape, self.loop.now, plain)
        self.outbox.starts.append(start)

    def _note_other_objects(
        self, known: Record, digest: Digest, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        """Handle a recorded step whose objects have another ``digest``. Raises NonDeterminism."""
        cursor, path, now = self.cursor, known["path"], main_part(digest)
        call, _ = self._copy(path, function, args, kwargs, False)
        fields = fields_in(models := models_of(*call[1:]))
        # A step may take values that are not JSON.
        with suppress(PayloadError):
            if fields and self._passes_on(known, fields, codec.encode_sorted(models)):
                return
        # Runs of earlier releases may pass other values in each replay.
        if cursor.start.typed < 2 or not has_other_models(known, digest | fields, call):
            self.note_edit(known, main_part(known), now, Remedy.REFUSE)
        elif self.compares(known):
            self._check_in_place(known, main_part(known), now)
            reason = (
                f"at path {path!r} the journal has {named(known)} with other field values than the code passes, which "
                "must take times and IDs from run.now() and run.uuid()"
            )
            self._refuse(Change(path, reason, self.lifecycle.where()), now)

    def _copy(
        self,
        path: str,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        plain: bool,
        former: FormerFields | None = None,
    ) -> tuple[CopiedCall, Callable[[], Digest]]:
        """Copy a step's call, and return it with a function that digests it. Raises ConfigError."""
        if plain and all_scalars(args, kwargs):
            call: CopiedCall = function, args, kwargs, _NOTHING_SHARED
            return call, partial(self._digests.of, *call, str)
        # A replay does not run the step, so the workflow must not see changes to the arguments now either.
        owners = LazyOwnerSearch(self.lifecycle.root, self.loop, function)
        seed = self._seed(path)
        call = detached(function, args, kwargs, owners, seed, tables=self._tables, single_use=True, plain=plain)
        digests = self._digests if former is None else StepDigests(self._tables, former)
        return call, partial(digests.of, *call, owners.name_of)

    def digest_of(
        self,
        path: str,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        former: FormerFields | None = None,
    ) -> Digest:
        """Digest a call that does not run now, so the workflow must not see an error from copying it."""
        try:
            return self._copy(path, function, args, kwargs, plain_step(function) is not None, former)[1]()
        except ConfigError:
            return {"args": f"- {OPAQUE}"}

    def section_digest(self, value: Any) -> Digest:
        """Digest the value that a section depends on, like a step's argument, but without copying its tables."""
        owners = LazyOwnerSearch(self.lifecycle.root, self.loop, id)
        if tables := json_tables(value, lambda part: owners().outlives(part)):
            with suppress(ConfigError):
                # This copy shares the tables with the workflow, so it must stay out of the cache that steps use.
                _, args, _, kept = detached(id, (value,), {}, owners, self._seed(""), tables)
                return self._digests.of(id, args, {}, kept - tables, owners.name_of)
        return self.digest_of("", id, (value,), {})

    def _seed(self, path: str) -> str:
        return f"{self.cursor.start.seed} {self.cursor.start.generation} {path}"

    def library_step(
        self,
        path: str,
        name: str,
        function: Callable[[], Any],
        fields: Record,
        digest: Callable[[], Digest],
        options: LibraryStep,
    ) -> None:
        """Start a local step without copying or inspecting ``function``, unless the journal has its outcome."""
        cursor = self.cursor
        cursor.issued[path] = None
        if self.lifecycle.over:
            return
        self.identify(path, "step", name, fields, digest)
        if path in cursor.known:
            self.issue("step", name, fields, None, path)
            cursor.step_numbers.hold(name, cursor.known[path])
            return
        if self._reuse_step(path, name, fields):
            return
        cursor.step_numbers.assign(path, name, fields, cursor.consumed)
        start = StepStart(path, name, function, (), {}, frozenset(), cursor.consumed, 0, False, fields, None)
        start.library, start.issued_at = options, self.loop.now
        if options.tracker is not None:
            owners = LazyOwnerSearch(self.lifecycle.root, self.loop, id)
            options.tracker.exclude(path, lambda value: owners().outlives(value))
        self.outbox.starts.append(start)

    def track(self, path: str, state: Any) -> StateTracker:
        """Let the record of the library step at ``path`` change ``state``."""
        if self.tracker is None:
            code = getattr(self.lifecycle.root and self.lifecycle.root.get_coro(), "cr_code", None)
            self.tracker = StateTracker(code.co_filename if code else "")
        self.tracker.declare(path, state, self.cursor.known.get(path))
        return self.tracker

    def apply_changes(self, record: Record) -> Any:
        """Apply a step's changes to its state, and return the step's result. Raises NonDeterminism."""
        try:
            if self.tracker is not None:
                self.tracker.apply(record)
        except LostUpdate as lost:
            self._stop_retry(
                f"the recorded step at path {record['path']!r} has changed {lost!s:.80} in the agent's dependencies or "
                "context. The value that it replaced is now different or cannot be compared, so it may overwrite the "
                "change of a step that has run again"
            )
        except Exception as error:
            self.mismatch(
                f"the step at path {record['path']!r} changed the agent's dependencies or context, but its changes no "
                f"longer fit them: {error_text(error)}",
                "keep the fields and classes that open runs use, and import those classes at startup",
            )
        return result_of(record)

    def _reuse_step(self, path: str, name: str, fields: Record, once: bool = False) -> bool:
        """Record the outcome that a local step had before the run was retried. Return False if it has none."""
        if not self.cursor.retry:
            return False
        command: Record = {"what": "step", "path": path, "name": name, **fields, "after": self.cursor.consumed}
        if (record := self.cursor.retry.outcome(command)) is not None:
            numbers, earlier = self.cursor.step_numbers, self.cursor.retry.repeated(path)
            if main_part(earlier) == main_part(fields):
                numbers.inherit(name, fields, earlier)
            else:
                numbers.assign(path, name, fields, self.cursor.consumed)
            # The stub of a long record keeps only the fields before the outcome.
            record = command | fields | record
            if "changes" in record:
                record["reused"] = True
            self.outbox.records.append(record | {"once": True} if once else record)
        return record is not None

    def child(self, path: str, id: str) -> str:
        """Return the ID of the child started at ``path``. In a fork, it may be a child of the original run."""
        fork, known = self.cursor.fork, self.cursor.known
        return fork.child(path, known[path]["run"], id) if fork and path in known else id

    def first_request(self, child: str, path: str, terms: object) -> tuple[str, ...]:
        """Note a request for a named child. For a repeated one, return the pair for lua/lib/expired_children.lua."""
        if self.cursor.fork and self.cursor.fork.inherits(path):
            return ()
        first, first_terms = self._named_children.setdefault(child, (path, terms))
        return () if first == path else ("~first", f"{'same' if terms == first_terms else 'other'} {first}")

    def mark(self, id: str, *, passed: bool = False) -> bool:
        """Return whether the patch ``id`` applies, and record the answer the first time.

        A patch that is not in the journal applies unless an earlier execution went past this point. That is the case
        if the journal has later commands or an end, or if the caller knows that the run has ``passed`` it.
        """
        self.check_inside()
        cursor = self.cursor
        if id not in cursor.marks:
            path = cursor.mark_path(id)
            if path is None and not cursor.behind and cursor.ended_after < 0:
                path = f"{OLD_WAY}{id}" if passed else f"patched/{id}"
            if path is not None:
                self.issue("patched", id, {}, None, path)
            cursor.marks[id] = path is not None and not path.startswith(OLD_WAY)
        return cursor.marks[id]

    def mark_from_here(self, id: str) -> bool:
        """Like `mark`, but apply from the first point that no earlier release has passed, and record no refusal."""
        cursor = self.cursor
        known = cursor.known.get(f"patched/{id}")
        is_early = id not in cursor.marks and (known["after"] > cursor.consumed if known else cursor.was_here)
        return not is_early and self.mark(id)

    def encode(self, value: Any, what: str = "payload") -> bytes:
        """Serialize a payload or input. Raises PayloadError.

        Earlier releases rejected NumPy arrays, and values above 1 MiB. A run that went past this point gets that error
        again.
        """
        try:
            return codec.encode(value, what=what, numpy=False)
        except PayloadTooLarge:
            if not self.mark("large-values", passed=self.cursor.passed):
                raise
        except InvalidPayload:
            valid = codec.is_json(value, limit=codec.MAX_VALUE_BYTES, numpy=True)
            if not (valid and self.mark("numpy-values", passed=self.cursor.passed)):
                raise
        return codec.encode(value, what=what, limit=codec.MAX_VALUE_BYTES)

    async def outcome(self, path: str, drop: tuple[Any, ...] | None = None) -> Any:
        """Wait for the outcome of the command at ``path``. If the wait is cancelled, ``drop`` cancels the command."""
        future = self.pending[path] = self.loop.create_future()
        try:
            return await future
        except asyncio.CancelledError as error:
            self.note_timeout(error)
            self.pending.pop(path, None)
            self.doubts.pop(path, None)
            self.outbox.given_up.add(path)
            if self.lifecycle.sagas:
                self.lifecycle.given_up.add(path)
            if drop is not None and not self._stop_for_sagas(path, drop):
                self.effect("drop", path, drop)
            raise

    def note_timeout(self, error: asyncio.CancelledError) -> None:
        """If a timer has just cancelled a wait, make it the cause of the TimeoutError that follows."""
        path, number = self.fired
        if number == self.cursor.consumed:
            blame(error, [path])

    def note_draw(self, source: str) -> None:
        """Note that the workflow reads the clock or a random value. A library describes its steps without them."""
        if self.cursor.retry and current_section.get() is None:
            self.cursor.retry.drew(source, self.cursor.consumed)

    def resolve(self, path: str, result: Any, error: BaseException | None) -> None:
        """Deliver the outcome of the command at ``path``, if the workflow still waits for it."""
        if self.lifecycle.stopping:
            self.lifecycle.stopping.pop(path, None)
        future = self.pending.pop(path, None)
        if future is None or future.done():
            return
        if self.edits.waiting:
            self._receive(path)
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    def drop_digest_caches(self) -> None:
        """Free what is kept of the last step's arguments to digest the next step faster."""
        self._head_cache = HeadCache()
        self._digests.drop_last_text()

    def close(self) -> None:
        """Drop the references that lead back to the execution."""
        self.timers.clear()
        self.lifecycle.waits.clear()
        self.lifecycle.stopping.clear()
        self.tracker = self.on_read = None
        self.defers_invalid_values = bool

    def enclosing_sagas(self) -> list[OpenSaga]:
        """Return the sagas of this run to whose blocks the current task belongs."""
        caller = f"{self.loop.scope.path}."
        return [saga for saga in self.lifecycle.sagas if saga.encloses(caller)]

    def _stop_for_sagas(self, path: str, target: tuple[Any, ...]) -> bool:
        """If a cancelled task or child belongs to a saga, stop it and make the compensations wait for its end."""
        lifecycle, is_task = self.lifecycle, target[0].startswith("task ")
        if not (is_task or (target[0].startswith("child ") and not target[0].endswith(" abandon"))):
            return False
        sagas, is_noted = self.enclosing_sagas(), path in lifecycle.work
        if lifecycle.over:
            if is_noted:
                lifecycle.unstopped[path] = target
            return False
        if is_task and sagas:
            if not self.mark("undo-after-calls"):
                return False
            end = self.pending[path] = self.loop.create_future()
            for saga in sagas:
                saga.await_end(end)
        elif is_noted and (sagas or self.cursor.start.in_saga) and self.mark_from_here(_STOP_MARK):
            lifecycle.stopping[path] = sagas
        else:
            return False
        self.effect("stop", path, target)
        return True

    def wait_length(self, left: float) -> float:
        """Return the seconds for the timer that the caller sets next, for a wait with ``left`` seconds remaining.

        An overdue wait gets a short timer, because timers wait for the signals that are still in an SQL outbox.
        """
        date = self.loop.now + left
        if left < 0 and self.signals.last_sent < date and self.mark("overdue waits", passed=self.cursor.passed):
            self._next_overdue = date
            return 1e-4
        return max(0.0, left)

    def end_overdue_waits(self) -> None:
        """End the overdue waits whose dates the last signal has missed."""
        for path in [path for path, date in self.overdue.items() if date <= self.signals.last_sent]:
            del self.overdue[path]
            if (handle := self.timers.get(path)) is not None:
                self._cancel_timer(handle)
                self.loop.fire(handle)

    def _set_timer(self, handle: asyncio.TimerHandle, kind: str) -> None:
        path = self.path("timer")
        if self._next_overdue:
            self.overdue[path], self._next_overdue = self._next_overdue, 0.0
        self.timers[path] = handle
        self._timer_paths[id(handle)] = path
        due = int(handle.when() * 1000) + 1
        # The run's clock is that of its last event and may be far behind, so a duration is sent as a duration.
        duration = "" if kind == "until" else max(0, due - int(self.loop.now * 1000))
        # Without the kind, new code that waits with a timeout could take the end of an old sleep for its own.
        fields: Record = {"due": due, "wait": "timeout" if kind == "timeout" else "sleep"}
        timeout = (self.loop.scope.children,) if kind == "timeout" or _is_raced_sleep(asyncio.current_task()) else ()
        if kind != "timeout" and self.lifecycle.sagas and getattr(asyncio.current_task(), "is_gathered", False):
            self._note_sibling_sleep(path)
        if kind != "timeout" and self.signals.idle:
            self.signals.note_sleep()
        self._issue_timer(fields, Effect("timer", path, (due, duration, *timeout)), is_date=kind == "until")

    def _issue_timer(self, fields: Record, effect: Effect, *, is_date: bool) -> None:
        path, due = effect.path, fields["due"]
        if self.issue("timer", "timer", fields, effect, path):
            return
        known = self.cursor.known.get(path, fields)
        if abs(more := due - known.get("due", due)) > SAME_WAIT_MS:
            # A date that comes from the wall clock is later in every replay, so it is extended only once.
            extends = more > 0 and not (is_date and is_repeat(known))
            self.note_edit(known, str(known["due"]), str(due), Remedy.EXTEND if extends else Remedy.KEEP)
            self._resized[path] = is_date, effect.args[2:]

    def fire(self, path: str, handle: asyncio.TimerHandle) -> None:
        """End a wait. If its timer was for a shorter wait than the code's, wait for the rest of the time instead."""
        cursor, rest = self.cursor, REST.format(path)
        is_date, timeout = self._resized.pop(path, (False, ()))
        self._receive(path)
        if path not in self.edits.stale and rest not in cursor.known:
            self.fired = path, cursor.consumed
            self.loop.fire(handle)
            return
        self.edits.discard(path)
        self.timers[rest], self._timer_paths[id(handle)] = handle, rest
        if path in self.lifecycle.work:
            self.lifecycle.work[rest] = self.lifecycle.work[path]
        known, due = cursor.known[path], int(handle.when() * 1000) + 1
        # A duration has counted from its commit, which can be later than the run's clock.
        end = due if is_date else int(self.loop.now * 1000) + max(0, due - known["due"])
        effect = Effect("timer", rest, (end, "", *timeout))
        self._issue_timer({"due": due, **only(known, ["wait"])}, effect, is_date=is_date)

    def _note_sibling_sleep(self, path: str) -> None:
        """A saga waits for a sibling that is between two steps, as in a backoff, but not for one that has not begun."""
        scope = self.loop.scope
        if scope.children or scope.path in self.lifecycle.working_tasks:
            self.lifecycle.work[path] = scope.path

    def _cancel_timer(self, handle: asyncio.TimerHandle) -> None:
        path = self._timer_paths.pop(id(handle), None)
        if path is not None and self.timers.pop(path, None) is not None:
            self.effect("drop", path, ("timer",))

    # Mismatches

    def mismatch(self, reason: str, fix: str = "guard the change with run.patched(…)") -> NoReturn:
        """Raise NonDeterminism, and remember it in case the workflow catches it.

        The execution is then discarded, so these texts never reach a journal and can be reworded.
        """
        self.broken = NonDeterminism(f"{reason}; {fix}{self.lifecycle.where()}")
        raise self.broken

    def check_past(self, path: str, reason: str) -> None:
        """Check whether a validation error, to be recorded at ``path``, is the workflow's to handle.

        Raises NonDeterminism if an earlier execution accepted the value. Aborts the execution with
        `UnreadInvalidValue` if agents with other code may accept it.
        """
        cursor = self.cursor
        if path in cursor.known or self.lifecycle.over:
            return
        fix = "give new fields and parameters a default, and do not read the clock or files in validators"
        if max(cursor.delivered_before, cursor.last_command_after - 1) >= cursor.consumed:
            self.mismatch(f"a value that an earlier execution accepted now fails validation: {reason}", fix)
        if self.defers_invalid_values():
            self.broken = UnreadInvalidValue(f"a value fails validation: {reason}; {fix}{self.lifecycle.where()}")
            raise asyncio.CancelledError("stops the workflow code without entering its `except Exception` blocks")

    def check_progress(self) -> None:
        """Raise NonDeterminism if the code, now idle, has not come as far as the journal."""
        if record := self.cursor.next_missing():
            failure = self.lifecycle.failure
            outcome = f"failed before reaching it: {error_text(failure)}" if failure else "did not reach it"
            self.mismatch(f"the journal has {named(record)} at path {record['path']!r}, but the code {outcome}")
        cursor, lifecycle = self.cursor, self.lifecycle
        # Before the resting place, only a workflow that has ended or is compensating can differ.
        if cursor.passed and (cursor.consumed == cursor.idle_point.after or lifecycle.sagas or lifecycle.done):
            self._check_resting_place()

    def _check_resting_place(self, new_command: str = "") -> None:
        """Raise NonDeterminism if the code fails, stops or issues ``new_command`` where earlier code continued."""
        lifecycle = self.lifecycle
        cause = next((saga.cause for saga in lifecycle.sagas if saga.cause is not None), None)
        issued = new_command or any(not record["path"].startswith(OLD_WAY) for record in self.outbox.records)
        error = cause if issued and cause is not None else lifecycle.failure if lifecycle.done else None
        if error is not None and not lifecycle.again:
            self.mismatch(f"the code fails where an earlier execution continued: {error_text(error)}")
        if behavior := new_command or self._stops_elsewhere():
            unawaited = (error for _, error in self.loop.unawaited())
            error = cause or lifecycle.failure or sys.exception() or next(unawaited, None)
            after = f", after {error_text(error)}" if error is not None else ""
            self.mismatch(f"the code {behavior} where an earlier execution continued and waited for a signal{after}")

    def _stops_elsewhere(self) -> str:
        after, signals = self.cursor.idle_point
        if not signals or self.cursor.consumed < after:
            return ""
        if self.lifecycle.done:
            return "ends"
        if self.outbox.starts:
            return f"issues step {self.outbox.starts[0].name!r}"
        return "waits for fewer signals" if self.signals.count() < signals else ""
