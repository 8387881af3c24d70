"""The new work that an execution hands to its caller: records and effects to commit, and local steps to run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from streammesh.errors import PayloadTooLarge
from streammesh.runs.engine.journal_records import Record, of_kind
from streammesh.serialization import codec
from streammesh.serialization.value_builders import Shape

if TYPE_CHECKING:
    from streammesh.runs.engine.plain_steps import PlainStep
    from streammesh.runs.engine.step_state.tracking import StateTracker

#: The most arguments of one effect that emits chunks.
_MAX_EMIT_ARGS = 100
#: The effects of one commit may cost Redis as much as this many timers. Any other effect costs about 16 timers.
MAX_COMMIT_COST, _EFFECT_COST = 4096, 16
_STRINGS = (str, bytes)
#: The name of the context variable that holds OpenTelemetry's current span.
OTEL_CONTEXT = "current_context"

#: Inside a local step: the ID of its run, and the function that emits a chunk for it.
step_emitter: ContextVar[tuple[str, Callable[[bytes], None]] | None] = ContextVar("streammesh_emitter", default=None)


@dataclass(slots=True)
class Effect:
    """An operation of `run_commit.lua`, with the path of its command and its arguments."""

    verb: str
    path: str
    args: tuple[Any, ...] = ()
    #: If the effect has no record in the outbox: the number of notifications after which it was issued.
    after: int | None = field(default=None, compare=False)
    _size: int = field(default=0, init=False, repr=False, compare=False)

    @property
    def size(self) -> int:
        """The approximate size in bytes. It is computed once, because a commit is weighed several times."""
        if not (size := self._size):
            size = 100
            for arg in self.args:
                if isinstance(arg, _STRINGS):
                    size += len(arg)
            self._size = size
        return size


def _own_target(start: Effect) -> str:
    """Return the `drop` argument for a task or child, or '' if it is shared or detached and may outlive the run."""
    if start.verb == "task":
        return "" if start.args[5:6] in (("unique",), ("debounce",)) else f"task {start.args[2]}"
    return "" if start.args[5] == "detached" else f"child {start.args[0]} {start.args[4]}"


class LibraryStep(NamedTuple):
    """The options of `Run.library_step`."""

    error_data: Callable[[BaseException], Any] | None
    inherit_context: bool
    shown_input: Callable[[], Any] | None = None
    #: Set if the step has a state.
    tracker: StateTracker | None = None


@dataclass(slots=True)
class StepStart:
    """A local step that is ready to run."""

    path: str
    name: str
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    #: The IDs of the objects that every attempt receives by reference.
    kept: frozenset[int]
    after: int
    retries: int
    once: bool
    #: The fingerprint of the arguments, for the step's record.
    fields: Record
    shape: Shape | None
    #: The run's time when it issued the step. No attempt of the step is older.
    issued_at: float = 0.0
    plain: PlainStep | None = None
    library: LibraryStep | None = None
    context: Context = field(default_factory=copy_context)

    def enter(self) -> None:
        """Copy the workflow's context variables, except those of streammesh, into the current context."""
        inherits = self.library is None or self.library.inherit_context
        for variable, value in self.context.items():
            if not variable.name.startswith("streammesh_") and (inherits or variable.name == OTEL_CONTEXT):
                variable.set(value)


class Outbox:
    """Collects new work until the caller takes it."""

    __slots__ = ("_ordered_after", "effects", "given_up", "records", "starts")

    def __init__(self) -> None:
        self.records: list[Record] = []
        self.effects: list[Effect] = []
        self.starts: list[StepStart] = []
        #: The paths of commands that nothing awaits any more. The caller stops the local steps among them.
        self.given_up: set[str] = set()
        self._ordered_after = -1

    def add_effect(self, effect: Effect) -> None:
        """Append an effect. A status replaces the previous one, and consecutive chunks share one stream entry."""
        effects = self.effects
        if effect.verb == "status":
            previous = next((index for index in reversed(range(len(effects))) if effects[index].verb == "status"), None)
            if previous is not None:
                del effects[previous]
        last = effects[-1] if effect.verb == "emit" and effects else None
        if (
            last
            and last.verb == "emit"
            and len(last.args) < _MAX_EMIT_ARGS
            and last.size + effect.size <= codec.CHUNK_BYTES
        ):
            _, first, *chunks = last.args
            if first + len(chunks) == effect.args[1]:
                effects[-1] = Effect("emit", last.path, (*last.args, *effect.args[2:]), last.after)
                return
        effects.append(effect)

    def step_done(self, start: StepStart, result: Any = None, failure: Record | None = None, at: str = "") -> None:
        """Record the outcome of a local step. A ``failure`` has the fields of `FailureDetails`."""
        record: Record = {"what": "step", "path": start.path, "name": start.name, **start.fields}
        if failure is not None:
            record |= failure
        else:
            record["result"] = result
        if "shown" in record:
            # The stub of a long record keeps the fields before the outcome, so those must be short.
            record["shown"] = record.pop("shown")
        record["after"] = start.after
        if at:
            record["at"] = at
        self.records.append(record)

    def take_starts(self) -> list[StepStart]:
        """Remove and return the steps that are ready to run."""
        starts, self.starts = self.starts, []
        return starts

    def take_given_up(self) -> set[str]:
        """Remove and return the paths that nothing awaits any more."""
        given_up, self.given_up = self.given_up, set()
        return given_up

    def unordered_cancellations(self) -> list[Effect]:
        """Return the new cancellations of existing tasks, children and votes, if they may need several commits."""
        if len(self.effects) * _EFFECT_COST <= MAX_COMMIT_COST:
            return []
        return [
            effect
            for effect in self._cancellations()
            if effect.after is not None
            and effect.after > self._ordered_after
            and effect.args[0].startswith(("task ", "child ", "vote "))
        ]

    def _cancellations(self) -> list[Effect]:
        """Return the cancellations of the commands that Redis already has."""
        starts = [effect for effect in self.effects if effect.verb not in ("drop", "stop")]
        paths, children = {start.path for start in starts}, {start.args[0] for start in starts if start.verb == "child"}
        return [
            effect
            for effect in self.effects
            if effect.verb in ("drop", "stop")
            and effect.path not in paths
            and not (effect.args[0].startswith("child ") and effect.args[0].split()[1] in children)
        ]

    def take_cancellations(self) -> list[Effect]:
        """Remove and return one commit's worth of those cancellations. They need no record, and can be repeated."""
        taken = self._cancellations()[: MAX_COMMIT_COST // _EFFECT_COST]
        gone = set(map(id, taken))
        self.effects = [effect for effect in self.effects if id(effect) not in gone]
        return taken

    def order_cancellations(self, cancellations: list[Effect], started: Container[str], issued: Iterable[str]) -> None:
        """Cancel the ``started`` targets last, because their slots would go to work that is not cancelled yet.

        Otherwise the newest of the ``issued`` paths goes first, as the oldest children tend to have the running tasks.
        An effect moves only among those of its own notification, which a replay repeats together.
        """
        age = {path: -number for number, path in enumerate(issued)}
        by_notification: dict[int | None, list[Effect]] = {}
        for effect in sorted(cancellations, key=lambda effect: (effect.args[0] in started, age.get(effect.path, 0))):
            by_notification.setdefault(effect.after, []).append(effect)
        self._ordered_after = max(after or 0 for after in by_notification)
        moved, effects = set(map(id, cancellations)), list[Effect]()
        for effect in self.effects:
            effects += by_notification.pop(effect.after, ()) if id(effect) in moved else (effect,)
        self.effects = effects

    def take_commit(self, max_bytes: int, *, ended: bool = False) -> tuple[list[Record], list[bytes], list[Effect]]:
        """Remove and return the oldest records, their JSON and their effects, as many as fit in one commit.

        If the agent crashes before it commits the rest, a replay issues those commands again. ``ended`` says that the
        workflow has ended.
        """
        if len(self.effects) * _EFFECT_COST <= MAX_COMMIT_COST:
            return self._take(max_bytes)
        resent = self.records.pop(0) if self.records and "paths" in self.records[0] else None
        issued = {record["path"]: record["after"] for record in self.records} if resent else {}

        def turn(effect: Effect) -> int:
            """When the effect was issued, or -1 if it sends a command of the journal again."""
            return issued.get(effect.path, -1) if effect.after is None else effect.after

        if resent:
            self.effects.sort(key=turn)
        self._regroup(ended)
        record_count, effect_count = self._piece()
        effects = self.effects[effect_count:]
        if resent and effects and turn(effects[0]) < 0:
            record_count = 0
        records = self.records[record_count:]
        del self.records[record_count:], self.effects[effect_count:]
        unsent = self._note_resent(resent) if resent else []
        try:
            return self._take(max_bytes)
        finally:
            self.records = [*unsent, *self.records, *records]
            self.effects += effects

    def _note_resent(self, resent: Record) -> list[Record]:
        """Record which commands this piece sends again for a retry or fork. Return the record for the rest, if any."""
        sent = {effect.path for effect in self.effects}
        rest = [path for path in resent["paths"] if path not in sent]
        if not rest:
            self.records.insert(0, resent)
            return []
        self.records.insert(0, {**resent, "paths": [path for path in resent["paths"] if path in sent], "more": True})
        return [{**resent, "paths": rest}]

    def _regroup(self, ended: bool) -> None:
        """Make the effects adjacent that must share a commit.

        The script takes the chunks of one notification only once. And no agent may claim a task or child that the
        workflow has already abandoned.
        """
        children = Counter(effect.args[0] for effect in self.effects if effect.verb == "child")
        groups: list[list[Effect]] = []
        chunks: dict[int | None, list[Effect]] = {}
        starts: dict[str, list[Effect]] = {}
        for effect in self.effects:
            if effect.verb == "emit" and effect.after in chunks:
                chunks[effect.after].append(effect)
            elif effect.verb in ("drop", "stop") and effect.path in starts:
                starts.pop(effect.path).append(effect)
            else:
                groups.append(group := [effect])
                if effect.verb == "emit":
                    chunks[effect.after] = group
                # A child that several commands await must stay until all of them have started.
                elif effect.verb == "task" or (effect.verb == "child" and children[effect.args[0]] == 1):
                    starts[effect.path] = group
        for path, group in starts.items() if ended else ():
            if target := _own_target(group[0]):
                group.append(Effect("drop", path, (target,), 0))
        self.effects = []
        for effect in chain.from_iterable(groups):
            self.add_effect(effect)

    def _piece(self) -> tuple[int, int]:
        """Return how many records and effects were issued before the first effect that exceeds `MAX_COMMIT_COST`.

        A replay assumes that whatever preceded a recorded command was committed, so the order must be kept.
        """
        records, effects, cost = self.records, self.effects, 0
        for count, effect in enumerate(effects):
            if cost >= MAX_COMMIT_COST and effect.path != effects[count - 1].path:
                break
            cost += 1 if effect.verb == "timer" else _EFFECT_COST
        else:
            return len(records), len(effects)
        left = {later.path for later in effects[count:] if later.after is None}
        for number, record in enumerate(records):
            if record["path"] in left or (effect.after is not None and record["after"] > effect.after):
                return number, count
        return len(records), count

    def _take(self, max_bytes: int) -> tuple[list[Record], list[bytes], list[Effect]]:
        if not (self.records or self.effects):
            return [], [], []
        sizes: dict[str, int] = {}
        for effect in self.effects:
            sizes[effect.path] = sizes.get(effect.path, 0) + effect.size
        encoded: list[bytes] = []
        size = 0
        for record in self.records:
            try:
                text = codec.encode_record(record)
            except PayloadTooLarge:
                if "shown" not in record:
                    raise
                record["shown"] = "(the input is not recorded, because the result leaves no room for it)"
                text = codec.encode_record(record)
            size += len(text) + sizes.get(record.get("path", ""), 0)
            if encoded and size > max_bytes:
                break
            encoded.append(text)
        records, self.records = self.records[: len(encoded)], self.records[len(encoded) :]
        effects, self.effects = self.effects, []
        if self.records:
            later = {record.get("path") for record in self.records}
            self.effects = [effect for effect in effects if effect.path in later]
            effects = [effect for effect in effects if effect.path not in later]
        return records, encoded, effects

    def put_back(self, records: list[Record], effects: list[Effect]) -> None:
        """Insert records and effects ahead of all others."""
        self.records[:0] = records
        self.effects[:0] = effects

    def keep_only_step_outcomes(self) -> None:
        """Discard the work that a replay produces again."""
        self.records = of_kind("step", self.records)
        self.effects, self.starts = [], []


class Status:
    """The fields of `Run.set_status`. Each is serialized only when it is set."""

    def __init__(self) -> None:
        self._fields: dict[str, bytes] = {}

    def __bool__(self) -> bool:
        return bool(self._fields)

    def set(self, fields: Mapping[str, Any]) -> bytes:
        """Set the fields and return the whole status as JSON. Raises PayloadError without changing anything."""
        new = self._fields | {name: codec.encode({name: value}, what="status")[1:-1] for name, value in fields.items()}
        body = b"{%b}" % b",".join(new.values())
        if len(body) > codec.MAX_BYTES:
            raise PayloadTooLarge(
                f"the status has {len(body)} bytes, but the limit is {codec.MAX_BYTES}; store large values elsewhere "
                "and put a reference in the status"
            )
        self._fields = new
        return body
