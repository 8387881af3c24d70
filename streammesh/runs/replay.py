"""Replays recorded journals against the current code, without Redis, to check that open runs still match it.

Only the workflow's coroutine is executed. Steps, tasks, timers and children return their recorded results, and commands
beyond the end of the journal are only listed.
"""

from __future__ import annotations

import json
import re
from collections.abc import Coroutine, Sequence
from contextvars import copy_context
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from streammesh.errors import InvalidPayload, NonDeterminism
from streammesh.runs.archive.exported_runs import is_run, json_rows, runs_in
from streammesh.runs.data_loss import DroppedValue, LossCheck
from streammesh.runs.engine.edited_calls import ToleratedEdit, is_repeat
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.initial_signals import INITIAL_MARK
from streammesh.runs.engine.journal_records import ACCEPT_MARK, Record, inherited_count, is_told, of_kind
from streammesh.runs.engine.replay_cursor import NOTHING_COMPARED, IdlePoint
from streammesh.runs.record import RunRecord
from streammesh.runs.run import Run
from streammesh.runs.workflow import Workflow
from streammesh.serialization import codec
from streammesh.text.text_files import read_text_file
from streammesh.wire.keys import Keys
from streammesh.wire.work_key import IN_WORKFLOW, current_work

#: The run ID that is used if neither the caller nor a child's name provides one.
UNKNOWN_ID = "replayed"
#: Matches the prefix of a `Run.key`, which contains the mesh name.
_USER_KEY = re.compile(r"(\{[^{}]+\}:)user:")


@dataclass(frozen=True)
class _ReplayKeys(Keys):
    """The keys of a journal's mesh. Only a key that the workflow passed to a command reveals the mesh name."""

    mesh_prefix: str = ""

    def prefix(self, shard: int = 0) -> str:
        return self.mesh_prefix


@dataclass(frozen=True, slots=True)
class Replay:
    """The result of a successful replay.

    - ``records``: the number of journal records.
    - ``ended``: the state in which the code finished, or '' if it is still waiting.
    - ``asks``: the paths of the commands that the code issues beyond the end of the journal.
    - ``remark``: how the code's outcome differs from the recorded one, or ''. A finished run is not affected by this.
    - ``losses``: with ``find_losses``, the stored values that the code's types would drop.
    - ``edits``: the changed calls with which the run continues.
    """

    records: int
    ended: str
    asks: tuple[str, ...]
    remark: str
    losses: tuple[DroppedValue, ...] = ()
    edits: tuple[ToleratedEdit, ...] = ()


def journal_of(text: str) -> list[Record]:
    """Parse a journal, or an export of one run, from JSON Lines or a JSON array. Raises InvalidPayload."""
    (_, records), *others = journals_of(text)
    if others:
        raise InvalidPayload(
            f"the export has {len(others) + 1} runs, but a replay takes only one; export a single run: streammesh run "
            "export ID"
        )
    return records


def journals_of(text: str) -> list[tuple[RunRecord | None, list[Record]]]:
    """Parse a journal, or the runs of an export with their records. Raises InvalidPayload."""
    rows = [*json_rows(text)]
    if not rows or not is_run(rows[0]):
        return [(None, _checked(rows))]
    return [(head, _checked(records)) for head, records in runs_in(iter(rows))]


def _checked(records: Any) -> list[Record]:
    valid = isinstance(records, list) and all(isinstance(record, dict) and "what" in record for record in records)
    if not valid or not records or records[0]["what"] != "start":
        raise InvalidPayload(
            "the input is not a journal: every record needs a 'what' field, and the first must be a 'start' record; "
            "create a journal with `streammesh run export ID`"
        )
    found: list[Record] = records
    return found


def replay(
    workflow: Workflow,
    records: Sequence[Record],
    *,
    id: str | None = None,
    given_up: set[str] | None = None,
    keys: Keys | None = None,
    read: bool = True,
    rested: str = "",
    find_losses: bool = False,
) -> Replay:
    """Replay a journal with ``workflow``. Raises NonDeterminism with the path, file and line of a mismatch.

    - ``id``: the run's ID, from which random numbers and child IDs are derived.
    - ``given_up``: receives the paths of the steps that the workflow stopped waiting for.
    - ``keys``: the keys of the run's mesh. By default they are inferred from the journal.
    - ``read``: whether an agent has already read the whole journal, as it has for a parked run.
    - ``rested``: the field of the run's record that shows how far the run got without issuing a command.
    """
    journal = _checked(list(records))
    if _never_began(journal):
        return Replay(len(journal), "cancelled", (), "")
    keys = keys or _infer_keys(journal)

    def begin(execution: Execution, input: dict[str, Any]) -> Coroutine[Any, Any, Any]:
        return workflow.begin(execution, Run(execution, keys, _unreachable, _unreachable, takes=workflow.takes), input)

    id = id or _infer_id(journal)
    execution = Execution(id, begin, write=workflow.written)
    execution.cursor.compares = id != UNKNOWN_ID
    # A prefix has no step that the whole journal lacks.
    execution.cursor.compared = NOTHING_COMPARED if read else None
    # The last record of a finished run may have ended it when it was first read.
    execution.cursor.read = len(journal) if read and journal[-1]["what"] != "end" else 0
    execution.cursor.idle_point = IdlePoint.read(rested)
    check = LossCheck(workflow, journal, execution) if find_losses else None
    try:
        _load(execution, journal)
        ended, remark = "", ""
        if execution.done:
            ended, value = execution.ending()
            remark = _remark(journal[-1], ended, value)
        asks = [record["path"] for record in execution.outbox.records if "path" in record]
        asks += [start.path for start in execution.outbox.starts if start.path not in asks]
        if given_up is not None:
            given_up |= execution.outbox.given_up
        commands = execution.commands
        edits = tuple(commands.edits.tolerated({*commands.pending, *commands.timers}))
        return Replay(len(journal), ended, tuple(asks), remark, check.losses(ended) if check else (), edits)
    finally:
        execution.close()


def _never_began(journal: Sequence[Record]) -> bool:
    """Return whether the run was cancelled before any of its code ran, so that all code matches its journal."""
    end = journal[-1]
    is_cancelled = (end["what"], end.get("state")) == ("end", "cancelled")
    return is_cancelled and end.get("error", "").endswith(" before it began") and not any(map(_is_command, journal))


def _load(execution: Execution, journal: Sequence[Record]) -> None:
    # Keep the workflow's context variables from leaking to the caller.
    context = copy_context()
    context.run(current_work.set, IN_WORKFLOW)
    context.run(execution.load, [json.dumps(record) for record in journal])


def replay_every_prefix(
    workflow: Workflow, records: Sequence[Record], *, id: str | None = None, rested: str = "", find_losses: bool = False
) -> Replay:
    """Replay every prefix of a journal, and check that the code then issues the commands that were recorded next.

    Raises NonDeterminism with the length of the prefix.
    """
    journal = list(records)
    abandoned: set[str] = set()
    keys = _infer_keys(journal)
    result = replay(workflow, journal, id=id, given_up=abandoned, keys=keys, rested=rested, find_losses=find_losses)
    if _never_began(journal):
        return result
    id = id or _infer_id(journal)
    # A local step that timed out has no record.
    recorded = {record["path"] for record in journal if "path" in record} | abandoned
    recorded |= {f"patched/{mark['name']}" for mark in of_kind("patched", journal)}
    # A retry has changed the records before it, and an earlier prefix lacks the acceptance of changed arguments.
    retries = [
        length
        for length, record in enumerate(journal, 1)
        if record["what"] == "retry" or record.get("path") == ACCEPT_MARK
    ]
    repeats = [(index, record["after"]) for index, record in enumerate(journal) if is_repeat(record)]
    # The start record and its signals are written together.
    first = 1 + sum(record["payload"] for record in of_kind("patched", journal) if record["path"] == INITIAL_MARK)
    for length in range(max([inherited_count(journal), first, *retries]), len(journal)):
        last = max((record["after"] for record in journal[:length] if _is_command(record)), default=0)
        if any(_recorded_when_issued(record) and record["after"] < last for record in journal[length:]):
            # Commits are atomic, so no run ever had this prefix.
            continue
        told = sum(map(is_told, journal[1:length])) if repeats else 0
        if any(index >= length and after <= told for index, after in repeats):
            # A prefix is not checked for edits, so it would use the outcome that the run has discarded.
            continue
        try:
            prefix = replay(workflow, journal[:length], id=id, keys=keys, read=False)
        except NonDeterminism as error:
            raise NonDeterminism(
                f"a run that resumes after the first {length} journal records would fail to replay: {error}"
            ) from None
        unexpected = [path for path in prefix.asks if path not in recorded]
        if any(path.startswith("patched/") for path in unexpected):
            # A run that had stopped here would take the new branch, and issue different commands.
            continue
        if unexpected and journal[-1]["what"] == "end":
            raise NonDeterminism(
                f"a run that resumes after the first {length} journal records would execute {', '.join(unexpected)}, "
                "which the recorded run never executed; guard the code change with run.patched(…)"
            )
    return result


def _is_command(record: Record) -> bool:
    return "after" in record and record["what"] != "superseded"


def _recorded_when_issued(record: Record) -> bool:
    """Return whether a command is recorded when it is issued. Steps are recorded when they end, except Redis writes."""
    return "after" in record and (record["what"] != "step" or record["name"] == "redis")


def _infer_keys(journal: Sequence[Record]) -> Keys:
    found = _USER_KEY.search(json.dumps(journal))
    return _ReplayKeys("mesh", mesh_prefix=found[1] if found else "{mesh}:")


async def _unreachable(*args: Any, **about: Any) -> Any:
    """Stand in for agent lookups, which are steps and so never run in a replay."""
    raise AssertionError("steps cannot run during a replay")


def _infer_id(journal: Sequence[Record]) -> str:
    """Infer the run's ID from a child's ID, which is the run's ID followed by the command's path."""
    for record in journal:
        if record["what"] == "child" and record["run"].endswith(f":{record['path']}"):
            id = record["run"].removesuffix(f":{record['path']}")
            generation = f":g{journal[0].get('generation', 0)}"
            return id.removesuffix(generation)
    return journal[0].get("seed", UNKNOWN_ID)


def _remark(last: Record, ended: str, value: Any) -> str:
    if last["what"] != "end":
        return ""
    if (last["state"], ended) == ("continued", "again"):
        return ""
    if last["state"] != ended:
        return f"the journal ends as {last['state']}, the code as {ended}"
    actual = codec.decode(value, what="result", limit=codec.MAX_VALUE_BYTES) if ended == "succeeded" else value
    expected = last.get("result") if ended == "succeeded" else last.get("error")
    return "" if actual == expected else f"the journal ends with {_brief(expected)}, the code with {_brief(actual)}"


def _brief(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 80 else text[:79] + "…"


def read(path: str | Path) -> list[Record]:
    """Read a journal from a JSON Lines file. Raises OSError or InvalidPayload."""
    return journal_of(read_text_file(Path(path)))
