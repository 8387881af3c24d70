"""The steps of a run and its open waits: its journal joined with the records of its tasks and children.

Read-only. The journal is the truth; a task's record adds its agent and attempt as long as the record is kept.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from streammesh.auctions.bid import LONGEST_ID
from streammesh.inspection.run_waits import Wait, asked_by_code, awaited, in_order
from streammesh.runs.child_ids import child_id
from streammesh.runs.engine.journal_records import OLD_WAY, is_told
from streammesh.runs.record import RunRecord
from streammesh.runs.run_store import Journal
from streammesh.serialization import codec
from streammesh.store.lenient_replies import legible, list_of, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

_ENDS = frozenset(("succeeded", "failed", "cancelled"))
_FIELDS = ("state", "agent", "attempt", "enqueued_at", "started_at", "finished_at", "error")


@dataclass(frozen=True, slots=True)
class Step:
    """One line of a run's story, in journal order: a command, or a signal or cancellation that came (``path`` '').

    ``state``: for open commands that of their task, child or timer (queued, delayed, running, waiting …); else
    succeeded, failed, cancelled, fired, dropped (the run no longer wanted it), begun, received, unread (a signal that
    no code has taken so far). ``began`` and ``ended`` in ms.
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
    #: Of a question to people: who is meant; who answered, by what way, and the note.
    to: str = ""
    by: str = ""
    via: str = ""
    note: str = ""

    @property
    def depth(self) -> int:
        """The number of tasks above it in the workflow's tree: 0 in the workflow's own code, 1 in tasks that `gather`
        began."""
        task, colon, _ = self.path.rpartition(":")
        return task.count(".") + 1 if colon else 0

    @property
    def seconds(self) -> float | None:
        return None if self.began is None or self.ended is None else max(0.0, (self.ended - self.began) / 1000)


@dataclass(frozen=True, slots=True)
class RunSteps:
    """A run as a whole: head, journal, steps, and its waits (none where it is running or has ended)."""

    head: RunRecord
    records: Sequence[Mapping[str, Any]]
    steps: Sequence[Step]
    waits: Sequence[Wait]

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

    async def read(self, id: str) -> RunSteps:
        """The run with all its steps. Raises RunNotFound."""
        head = await self._journal.head(id)
        with legible(f"run {id}"):
            records = await self._journal.history(id)
            steps = await self._join(head, _told(id, records, head))
            return RunSteps(head, records, steps, _waits(head, steps, records))

    async def _join(self, head: RunRecord, steps: list[Step]) -> list[Step]:
        """The steps, with the facts from the records of their tasks and children."""
        joined = list(steps)
        places = [number for number, step in enumerate(steps) if step.what in ("call", "child")]
        for start in range(0, len(places), 1000):
            some = places[start : start + 1000]
            keys = [
                self._keys.run(steps[n].id) if steps[n].what == "child" else self._keys.task(steps[n].id) for n in some
            ]
            replies = await self._store.commands([("HMGET", key, *_FIELDS) for key in keys])
            for number, reply in zip(some, replies, strict=True):
                if list_of(reply) and reply[0]:
                    said = {name: text for name, text in zip(_FIELDS, reply, strict=True) if text}
                    joined[number] = _with(steps[number], said, head)
        return joined


def _with(step: Step, said: Mapping[str, str], head: RunRecord) -> Step:
    is_open = step.path in head.open
    return replace(
        step,
        state=said["state"] if is_open or (step.state == "dropped" and said["state"] != "succeeded") else step.state,
        agent=said.get("agent", ""),
        attempt=whole(said.get("attempt")),
        began=_ms(said.get("enqueued_at")) or _ms(said.get("started_at")) or step.began,
        ended=step.ended or (None if is_open else _ms(said.get("finished_at"))),
        error=step.error or said.get("error", ""),
    )


def _told(id: str, records: Sequence[Mapping[str, Any]], head: RunRecord) -> list[Step]:
    """The steps from the journal alone."""
    generation, life = (records[0].get("generation", 0), records[0].get("life", "")) if records else (0, "")
    notes = [record for record in records[1:] if is_told(record)]
    times = [_ms(records[0].get("at")) if records else None, *(_ms(note.get("at")) for note in notes)]
    answers = {note["of"]: note for note in notes if note["what"] in ("done", "failed", "fired")}
    ended = {record["path"] for record in records if record["what"] == "step"}
    fork = records[0].get("fork") if records else None
    past = fork["records"] if fork else 0
    again = {path for record in records if record["what"] == "reissued" for path in record["paths"]}
    signals = _signals(records, head)
    steps = []
    for place, record in enumerate(records[1:], 1):
        what = record["what"]
        at = _ms(record.get("at"))
        if what == "signal":
            steps.append(Step("signal", record["name"], "", signals[place], value=record["payload"], began=at))
        elif what == "cancel":
            steps.append(Step("cancel", f"by {record['by']}", "", "received", began=at))
        elif what == "step":
            steps.append(_local(record, _when(times, record["after"]), at))
        elif what == "begin" and record["path"] not in ended:
            steps.append(Step("step", record["name"], record["path"], "begun", began=_when(times, record["after"])))
        elif what == "patched":
            state = "old way" if record["path"].startswith(OLD_WAY) else "marked"
            steps.append(Step("patched", record["name"], "", state, began=_when(times, record["after"])))
        elif what in ("call", "hold", "timer", "child", "vote", "collect", "auction", "ask"):
            theirs = fork["of"] if fork and place < past and record["path"] not in again else ""
            its = fork.get("life", "") if fork and theirs else life
            of = ""
            if what in ("call", "vote", "collect"):
                of = child_id(theirs or id, record["path"], its, generation)
            elif what == "auction":
                of = child_id(theirs or id, record["path"], its, generation, LONGEST_ID)
            elif what == "ask":
                of = f"{id}/{record['path']}"
            elif what == "child":
                # A fork starts the unfinished commands that it took over again, under its own id.
                taken = record["run"].removeprefix(fork["of"]) if fork and place < past and not theirs else ""
                of = (
                    child_id(id, record["path"], life, generation)
                    if taken.startswith("~")
                    else id + taken
                    if taken
                    else record["run"]
                )
            steps.append(_answered(of, record, answers.get(record["path"]), head, _when(times, record["after"])))
    return steps


def _local(record: Mapping[str, Any], began: float | None, ended: float | None) -> Step:
    """A local step that has ended."""
    state, error = "failed" if "error" in record else "succeeded", record.get("error", "")
    value = record.get("result")
    return Step("step", record["name"], record["path"], state, value=value, error=error, began=began, ended=ended)


def _signals(records: Sequence[Mapping[str, Any]], head: RunRecord) -> dict[int, str]:
    """The state of each signal, by its place. Unread are those that came after the last commit, and before it the
    newest of each name, as many as that commit told."""
    known, unread = whole(head.fields.get("committed_at")), codec.decode_object(head.fields.get("unread", ""))
    counts = Counter({name: whole(count) for name, count in unread.items()})
    states = {}
    for place in range(len(records) - 1, 0, -1):
        if records[place]["what"] == "signal":
            name = records[place]["name"]
            states[place] = "unread" if place >= known or counts[name] > 0 else "received"
            counts[name] -= place < known
    return states


def _answered(
    id: str, record: Mapping[str, Any], answer: Mapping[str, Any] | None, head: RunRecord, began: float | None
) -> Step:
    what, path = record["what"], record["path"]

    name, to = "sleep" if what == "timer" else record["name"], record.get("to", "")
    step = Step(what, name, path, "dropped", id=id, began=began, due=record.get("due"), to=to)
    if answer is None:
        if path not in head.open:
            return step
        # A fork's timer has the time that remained when the fork was made.
        due = int(head.open[path].split(" ", 2)[1]) if what in ("timer", "ask") else None
        return replace(step, state="waiting", due=due or None)
    if answer["what"] == "fired":
        return replace(step, state="expired" if what == "ask" else "fired", ended=_ms(answer["at"]))
    if answer["what"] == "done":
        said = {name: answer.get(name, "") for name in ("by", "via", "note")} if what == "ask" else {}
        return replace(step, state="succeeded", value=answer["result"], ended=_ms(answer["at"]), **said)
    return replace(step, state=answer["state"], error=answer.get("error", ""), ended=_ms(answer["at"]))


def _waits(head: RunRecord, steps: Sequence[Step], records: Sequence[Mapping[str, Any]]) -> list[Wait]:
    """The events that would wake a run that does not run now."""
    if head.state in _ENDS:
        return []
    since = max((at for record in records if (at := _ms(record.get("at"))) is not None), default=None)
    paths = awaited(head)
    opened = [
        Wait(step.what, step.name, step.began, step.path, step.id, step.due, step.to)
        for step in steps
        if step.path in paths
    ]
    return in_order([*asked_by_code(head, since), *opened])


def _when(times: Sequence[float | None], after: int) -> float | None:
    return times[after] if 0 <= after < len(times) else None


def _ms(text: Any) -> float | None:
    """ms since 1970 of ISO text."""
    if not isinstance(text, str):
        return None
    try:
        return datetime.fromisoformat(text).timestamp() * 1000
    except ValueError:
        return None
