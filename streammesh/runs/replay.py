"""Replays recorded journals against today's code, without a server: does an open run fit a changed workflow?

Only the workflow's own coroutine is executed: steps, tasks, timers and children answer from the journal, and commands
beyond its end are only listed.
"""

from __future__ import annotations

import json
import re
from collections.abc import Coroutine, Mapping, Sequence
from contextvars import copy_context
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from streammesh.errors import InvalidPayload, NonDeterminism
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.replay_cursor import RestingPlace
from streammesh.runs.run import Run
from streammesh.runs.workflow import Workflow
from streammesh.serialization import codec
from streammesh.wire.keys import Keys

#: The run ID that is used if neither the caller nor a child's name provides one.
UNKNOWN_ID = "replayed"
#: The beginning of a key of `Run.key`, which has the name of the mesh.
_KEY = re.compile(r"(\{[^{}]+\}:)user:")


@dataclass(frozen=True)
class _Keys(Keys):
    """The keys of the mesh of a journal. Only a key that the workflow has given to a command tells its name."""

    mine: str = ""

    def prefix(self, shard: int = 0) -> str:
        return self.mine


@dataclass(frozen=True, slots=True)
class Replay:
    """A journal that fits: the number of its ``records``; how the code ``ended`` ('' where it goes on), and the paths
    of the commands that it ``asks`` for.

    ``remark`` says where the end differs from the journal's, which harms no run: those runs have ended.
    """

    records: int
    ended: str
    asks: tuple[str, ...]
    remark: str


def journal_of(text: str) -> list[dict[str, Any]]:
    """A journal from JSON lines, or from one JSON array. Raises InvalidPayload, which says in which line."""
    if text.lstrip().startswith("["):
        records = codec.decode(text, what="journal", limit=1 << 30, depth=codec.MAX_DEPTH + codec.DEEPER + 1)
    else:
        lines = [(number, line) for number, line in enumerate(text.splitlines(), 1) if line.strip()]
        records = [codec.decode_record(line, f"line {number} of the journal") for number, line in lines]
    return _checked(records)


def _checked(records: Any) -> list[dict[str, Any]]:
    fits = isinstance(records, list) and all(isinstance(record, dict) and "what" in record for record in records)
    if not fits or not records or records[0]["what"] != "start":
        raise InvalidPayload("this is no journal: expected records with `what`, the first of them `start`")
    found: list[dict[str, Any]] = records
    return found


def replay(
    workflow: Workflow,
    records: Sequence[Mapping[str, Any]],
    *,
    id: str | None = None,
    given_up: set[str] | None = None,
    keys: Keys | None = None,
    read: bool = True,
    rested: str = "",
) -> Replay:
    """Run ``workflow`` through a journal. Raises NonDeterminism when they do not fit: expected, got, path, file and
    line.

    ``id`` is the run's id: random numbers and names of children are made from it. ``given_up`` gets the paths of the
    steps that nobody waited for in the end. ``keys`` are those of the run's mesh, where the journal does not tell them.
    ``read``: an agent has read the whole journal, as that of a run that is parked. ``rested`` is that of its head:
    it tells the lines that the run has passed without a command.
    """
    journal = _checked(list(records))
    keys = keys or _keys(journal)

    def begin(execution: Execution, input: dict[str, Any]) -> Coroutine[Any, Any, Any]:
        return workflow.begin(execution, Run(execution, keys, _unreachable, _unreachable, takes=workflow.takes), input)

    id = id or _id(journal)
    execution = Execution(id, begin, write=workflow.written)
    execution.cursor.compares = id != UNKNOWN_ID
    # The last that a run read may have ended it, for the first time.
    execution.cursor.read = len(journal) if read and journal[-1]["what"] != "end" else 0
    execution.cursor.rested = RestingPlace.read(rested)
    try:
        # The code sets context variables for itself alone.
        copy_context().run(execution.load, [json.dumps(record) for record in journal])
        ended, remark = "", ""
        if execution.done:
            ended, value = execution.ending()
            remark = _remark(journal[-1], ended, value)
        asks = [record["path"] for record in execution.outbox.records if "path" in record]
        asks += [start.path for start in execution.outbox.starts if start.path not in asks]
        if given_up is not None:
            given_up |= execution.outbox.given_up
        return Replay(len(journal), ended, tuple(asks), remark)
    finally:
        execution.close()


def replay_every_prefix(
    workflow: Workflow, records: Sequence[Mapping[str, Any]], *, id: str | None = None, rested: str = ""
) -> Replay:
    """The same for every state that the run went through; the commands after each prefix must be those that came next.

    Raises NonDeterminism, which says how many records there were.
    """
    journal = list(records)
    ended: set[str] = set()
    keys = _keys(journal)
    whole = replay(workflow, journal, id=id, given_up=ended, keys=keys, rested=rested)
    id = id or _id(journal)
    # A local step that a timeout ended has no record.
    given = {record["path"] for record in journal if "path" in record} | ended
    # The first release used a dot in these paths.
    given |= {f"patched/{record['name']}" for record in journal if record["what"] == "patched"}
    for length in range(journal[0].get("fork", {}).get("records", 1), len(journal)):
        last = max((record["after"] for record in journal[:length] if _at_once(record)), default=0)
        if any(_at_once(record) and record["after"] < last for record in journal[length:]):
            # Commits are atomic, so no run ever had this prefix.
            continue
        try:
            some = replay(workflow, journal[:length], id=id, keys=keys, read=False)
        except NonDeterminism as error:
            raise NonDeterminism(f"with the first {length} records only: {error}") from None
        more = [path for path in some.asks if path not in given]
        if any(path.startswith("patched/") for path in more):
            # A run that had come no further takes the new branch: it asks for other things from there on.
            continue
        if more and journal[-1]["what"] == "end":
            raise NonDeterminism(
                f"with the first {length} records only the code asks for {', '.join(more)}, and never does with all"
            )
    return whole


def _at_once(record: Mapping[str, Any]) -> bool:
    """Whether a command is written when it is given: a step is written when it has ended, but for writes to Redis."""
    return "after" in record and (record["what"] != "step" or record["name"] == "redis")


def _keys(journal: Sequence[Mapping[str, Any]]) -> Keys:
    found = _KEY.search(json.dumps(journal))
    return _Keys("mesh", mine=found[1] if found else "{mesh}:")


async def _unreachable(*args: Any, **about: Any) -> Any:
    """Stands for the other agents: steps that would ask them are not run in a replay."""
    raise AssertionError("no step runs in a replay")


def _id(journal: Sequence[Mapping[str, Any]]) -> str:
    """The run's id, where the name of a child contains it: the id, and the path of the command."""
    for record in journal:
        if record["what"] == "child" and record["run"].endswith(f":{record['path']}"):
            id: str = record["run"].removesuffix(f":{record['path']}")
            generation = f":g{journal[0].get('generation', 0)}"
            return id.removesuffix(generation)
    return str(journal[0].get("seed", UNKNOWN_ID))


def _remark(last: Mapping[str, Any], ended: str, value: Any) -> str:
    if last["what"] != "end":
        return ""
    if last["state"] != ended:
        return f"the journal ends as {last['state']}, the code as {ended}"
    got = codec.decode(value, what="result", limit=1 << 26) if ended == "succeeded" else value
    was = last.get("result") if ended == "succeeded" else last.get("error")
    return "" if got == was else f"the journal ends with {_brief(was)}, the code with {_brief(got)}"


def _brief(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 80 else text[:79] + "…"


def read(path: str | Path) -> list[dict[str, Any]]:
    """A journal from a file of JSON lines. Raises OSError, InvalidPayload."""
    return journal_of(Path(path).read_text(encoding="utf-8"))
