"""Reads a run's steps and open waits by joining its journal with its task and child records.

The journal is authoritative. A task record adds the agent and the attempt until the record expires.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from typing import Any

from streammesh.auctions.bid import LONGEST_ID
from streammesh.inspection.large_value_sizes import sized_field, sized_run
from streammesh.inspection.run_waits import Wait, asked_by_code, awaited, in_order
from streammesh.runs.child_ids import child_id
from streammesh.runs.engine.journal_records import FENCES, OLD_WAY, is_told, read_record
from streammesh.runs.model_steps import Reply, is_adapter_step, output_of, reply_of, result_of
from streammesh.runs.record import RunRecord
from streammesh.runs.run_store import Journal
from streammesh.runs.token_usage import NO_USAGE, TokenUsage, UsageCounter, usage_of
from streammesh.serialization import codec
from streammesh.store.lenient_replies import legible, list_of, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

_FINAL_STATES = frozenset(("succeeded", "failed", "cancelled"))
_FIELDS = ("state", "agent", "attempt", "enqueued_at", "started_at", "finished_at", "error")


@dataclass(frozen=True, slots=True)
class Step:
    """One entry of a run's history: a command, or a signal, cancellation or retry, which has an empty `path`.

    An open command has the `state` of its task, child run or timer, such as `queued`, `running` or `waiting`. Other
    states are `succeeded`, `failed`, `cancelled`, `fired`, `begun`, `received`, `dropped` (the run no longer needed
    the result) and `unread` (a signal that the workflow has not consumed). `began` and `ended` are Unix times in ms.
    """

    what: str
    name: str
    path: str
    state: str
    id: str = ""
    value: Any = None
    error: str = ""
    agent: str = ""
    attempt: int = 0
    began: float | None = None
    ended: float | None = None
    due: float | None = None
    #: For a question: the assignee, who answered, through which interface, and their note.
    to: str = ""
    by: str = ""
    via: str = ""
    note: str = ""
    #: The position of the step's record in the journal.
    index: int = 0
    #: For the step of a framework adapter: its record, and what its models have used.
    record: Mapping[str, Any] | None = None
    usage: TokenUsage = NO_USAGE

    @property
    def output(self) -> Any:
        """The `value`, without the wrapping that a framework puts around a tool's result."""
        return output_of(self.record) if self.record else self.value

    @property
    def reply(self) -> Reply | None:
        return reply_of(self.record) if self.record else None

    @property
    def depth(self) -> int:
        """The nesting level: 0 in the workflow's main code, 1 in an asyncio task that it started, and so on."""
        task, colon, _ = self.path.rpartition(":")
        return task.count(".") + 1 if colon else 0

    @property
    def seconds(self) -> float | None:
        return None if self.began is None or self.ended is None else max(0.0, (self.ended - self.began) / 1000)


@dataclass(frozen=True, slots=True)
class RunSteps:
    """A run's record, journal, steps and waits. A run that has ended has no waits."""

    head: RunRecord
    records: Sequence[Mapping[str, Any]]
    steps: Sequence[Step]
    waits: Sequence[Wait]
    result: Any = None
    usage: UsageCounter = field(default_factory=UsageCounter)

    @property
    def replaced(self) -> list[Step]:
        """The adapters' steps whose outcomes a retry has not reused. They are not in `steps`."""
        return [
            _local_step(index, record, None, _ms(record.get("at")))
            for index, record in enumerate(self.records)
            if record["what"] == "superseded" and is_adapter_step(record) and index not in self.usage.copied
        ]

    @property
    def input(self) -> Any:
        return self.records[0].get("input") if self.records else None

    @property
    def last(self) -> float | None:
        """The time of the last event, in ms."""
        return max((at for record in self.records if (at := _ms(record.get("at"))) is not None), default=None)


class RunHistory:
    """Reads the runs of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._journal = Journal(store, keys)

    async def read(self, id: str, *, full: bool = False) -> RunSteps:
        """Return the run with all its steps. Large values are fetched only with ``full``. Raises `RunNotFound`."""
        head, records, result = await (self._whole_run(id) if full else sized_run(self._journal, id))
        with legible(f"run {id}"):
            steps = await self._join(head, _journal_steps(id, records, head))
            usage = UsageCounter()
            for record in records:
                usage.add(record)
            return RunSteps(head, records, steps, _waits(head, steps, records), result, usage)

    async def _whole_run(self, id: str) -> tuple[RunRecord, list[dict[str, Any]], Any]:
        while True:
            run = await self._journal.copy(id)
            with legible(f"run {id}"):
                records = [*map(read_record, run.texts)]
            end = {"result": sized_field(run.head.fields.get("result", "null"))}
            if await self._journal.fill(run, [*records, end]):
                return run.head, records, end["result"]

    async def _join(self, head: RunRecord, steps: list[Step]) -> list[Step]:
        """Add details from task and child records to the steps."""
        joined = list(steps)
        indexes = [number for number, step in enumerate(steps) if step.what in ("call", "child")]
        for start in range(0, len(indexes), 1000):
            batch = indexes[start : start + 1000]
            keys = [
                self._keys.run(steps[n].id) if steps[n].what == "child" else self._keys.task(steps[n].id) for n in batch
            ]
            replies = await self._store.commands([("HMGET", key, *_FIELDS) for key in keys])
            for index, reply in zip(batch, replies, strict=True):
                if list_of(reply) and reply[0]:
                    fields = {name: text for name, text in zip(_FIELDS, reply, strict=True) if text}
                    joined[index] = _with_record(steps[index], fields, head)
        return joined


def _with_record(step: Step, fields: Mapping[str, str], head: RunRecord) -> Step:
    is_open = step.path in head.open
    return replace(
        step,
        state=fields["state"]
        if is_open or (step.state == "dropped" and fields["state"] != "succeeded")
        else step.state,
        agent=fields.get("agent", ""),
        attempt=whole(fields.get("attempt")),
        began=_ms(fields.get("enqueued_at")) or _ms(fields.get("started_at")) or step.began,
        ended=step.ended or (None if is_open else _ms(fields.get("finished_at"))),
        error=step.error or fields.get("error", ""),
    )


def _journal_steps(id: str, records: Sequence[Mapping[str, Any]], head: RunRecord) -> list[Step]:  # noqa: C901
    """Build the steps from the journal alone."""
    generation, life = (records[0].get("generation", 0), records[0].get("life", "")) if records else (0, "")
    notifications = [record for record in records[1:] if is_told(record)]
    times = _notification_times(records)
    answers = {note["of"]: note for note in notifications if note["what"] in ("done", "failed", "fired")}
    ended = {record["path"] for record in records if record["what"] == "step"}
    fork = records[0].get("fork") if records else None
    inherited = fork["records"] if fork else 0
    reissued = {path for record in records if record["what"] == "reissued" for path in record["paths"]}
    retries = [index for index, record in enumerate(records) if record["what"] == "retry"]
    answer_indexes = {record["of"]: index for index, record in enumerate(records) if "of" in record and is_told(record)}
    signals = _signals(records, head)
    steps = []
    for index, record in enumerate(records[1:], 1):
        what = record["what"]
        at, step = _ms(record.get("at")), partial(Step, index=index)
        if what == "signal":
            steps.append(step("signal", record["name"], "", signals[index], value=record["payload"], began=at))
        elif what == "cancel":
            steps.append(step("cancel", f"by {record['by']}", "", "received", began=at))
        elif what == "step":
            steps.append(_local_step(index, record, _time_at(times, record["after"]), at))
        elif what == "begin" and record["path"] not in ended:
            steps.append(step("step", record["name"], record["path"], "begun", began=_time_at(times, record["after"])))
        elif what == "retry":
            ends = [earlier for earlier in records[:index] if earlier.get("was") == "end"]
            error = ends[-1].get("error", "") if ends else ""
            steps.append(step("retry", f"by {record['by']}", "", "received", error=error, began=at))
        elif what == "patched" and record["path"] not in FENCES:
            state = "old way" if record["path"].startswith(OLD_WAY) else "marked"
            steps.append(step("patched", record["name"], "", state, began=_time_at(times, record["after"])))
        elif what in ("call", "hold", "timer", "child", "vote", "collect", "auction", "ask"):
            original = fork["of"] if fork and index < inherited and record["path"] not in reissued else ""
            owner_life = fork.get("life", "") if fork and original else life
            of = ""
            # Each retry of the run gives the votes and auctions without an outcome new IDs.
            ended_at = answer_indexes.get(record["path"], len(records))
            retry = record.get("retry", 0) if what == "call" else sum(place < ended_at for place in retries)
            if "task" in record and index >= inherited:
                of = record["task"]
            elif what in ("call", "vote", "collect"):
                of = child_id(original or id, record["path"], owner_life, generation, retry=retry)
            elif what == "auction":
                of = child_id(original or id, record["path"], owner_life, generation, LONGEST_ID, retry)
            elif what == "ask":
                of = f"{id}/{record['path']}"
            elif what == "child":
                # A fork reissues the unfinished commands that it inherited, under its own ID.
                taken = record["run"].removeprefix(fork["of"]) if fork and index < inherited and not original else ""
                of = (
                    child_id(id, record["path"], life, generation)
                    if taken.startswith("~")
                    else id + taken
                    if taken
                    else record["run"]
                )
            began = _time_at(times, record["after"])
            steps.append(_command_step(index, of, record, answers.get(record["path"]), head, began))
    return steps


def _notification_times(records: Sequence[Mapping[str, Any]]) -> list[float | None]:
    """Return when the run started and received each notification. A reused outcome arrived after its retry."""
    times, retried = [_ms(records[0].get("at")) if records else None], 0.0
    for record in records[1:]:
        if record["what"] == "retry":
            retried = _ms(record.get("at")) or retried
        elif is_told(record):
            at = _ms(record.get("at"))
            times.append(max(at, retried, times[-1] or 0) if at and retried else at)
    return times


def _local_step(index: int, record: Mapping[str, Any], began: float | None, ended: float | None) -> Step:
    """Build the step for a finished local function call."""
    state, error = "failed" if "error" in record else "succeeded", record.get("error", "")
    step = partial(Step, "step", record["name"], record["path"], state, error=error, began=began, ended=ended)
    if is_adapter_step(record):
        return step(value=result_of(record), index=index, record=record, usage=usage_of(record))
    return step(value=record.get("result"), index=index)


def _signals(records: Sequence[Mapping[str, Any]], head: RunRecord) -> dict[int, str]:
    """Map each signal's journal index to `unread` or `received`.

    Signals after the last commit are unread. For earlier signals, that commit stored an unread count per name, which
    applies to the newest ones.
    """
    committed, unread = whole(head.fields.get("committed_at")), codec.decode_object(head.fields.get("unread", ""))
    counts = Counter({name: whole(count) for name, count in unread.items()})
    states = {}
    for index in range(len(records) - 1, 0, -1):
        if records[index]["what"] == "signal":
            name = records[index]["name"]
            states[index] = "unread" if index >= committed or counts[name] > 0 else "received"
            counts[name] -= index < committed
    return states


def _command_step(
    index: int,
    id: str,
    record: Mapping[str, Any],
    answer: Mapping[str, Any] | None,
    head: RunRecord,
    began: float | None,
) -> Step:
    what, path = record["what"], record["path"]

    name, to = "sleep" if what == "timer" else record["name"], record.get("to", "")
    step = Step(what, name, path, "dropped", id=id, began=began, due=record.get("due"), to=to, index=index)
    if answer is None:
        if path not in head.open:
            return step
        # A fork's timer has the time that remained when the fork was made.
        due = int(head.open[path].split(" ", 2)[1]) if what in ("timer", "ask") else None
        return replace(step, state="waiting", due=due or None)
    if answer["what"] == "fired":
        return replace(step, state="expired" if what == "ask" else "fired", ended=_ms(answer["at"]))
    responder = {name: answer.get(name, "") for name in ("by", "via", "note")} if what == "ask" else {}
    if answer["what"] == "done":
        return replace(step, state="succeeded", value=answer["result"], ended=_ms(answer["at"]), **responder)
    return replace(step, state=answer["state"], error=answer.get("error", ""), ended=_ms(answer["at"]), **responder)


def _waits(head: RunRecord, steps: Sequence[Step], records: Sequence[Mapping[str, Any]]) -> list[Wait]:
    """List the events that would wake the run."""
    if head.state in _FINAL_STATES:
        return []
    since = max((at for record in records if (at := _ms(record.get("at"))) is not None), default=None)
    paths = awaited(head)
    opened = [
        Wait(step.what, step.name, step.began, step.path, step.id, step.due, step.to)
        for step in steps
        if step.path in paths
    ]
    return in_order([*asked_by_code(head, since), *opened])


def _time_at(times: Sequence[float | None], after: int) -> float | None:
    return times[after] if 0 <= after < len(times) else None


def _ms(text: Any) -> float | None:
    """Convert an ISO timestamp to Unix time in ms, or return None if it is invalid."""
    if not isinstance(text, str):
        return None
    try:
        return datetime.fromisoformat(text).timestamp() * 1000
    except ValueError:
        return None
