"""The kinds of records in a run's journal: commands, notifications, and others; and their texts for people.

Commands are the requests of the workflow (``call timer child begin patched step vote collect ask hold``),
notifications are the answers and events that it receives, one at a time in the order of the journal (``done failed
fired signal cancel step end``). ``start`` is the first record, and ``reissued`` is the engine's own: a fork has sent
the open commands of its original run again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Any

from streammesh.errors import (
    InvalidPayload,
    NoBids,
    NonDeterminism,
    StepFailed,
    StepInDoubt,
    TaskCancelled,
    TaskExpired,
)
from streammesh.serialization import codec
from streammesh.wire.error_text import error_type_of
from streammesh.wire.text_checks import check_text, is_text

#: The number of steps and other commands at which a run gets a warning about the length of its journal, and the limit.
LONG = 4_000
LONGEST = 20_000

COMMANDS = frozenset(
    ("call", "auction", "timer", "child", "begin", "patched", "step", "vote", "collect", "ask", "hold")
)
#: The path prefix of a patch that does not apply to the run, when its commands alone would not show that.
OLD_WAY = "unpatched/"
_SILENT = frozenset(("start", "reissued"))


class Unread(NonDeterminism):
    """A value does not fit the code, and no execution has read it before."""


def is_told(record: Mapping[str, Any]) -> bool:
    """Whether a record is a notification; the outcome of a local step is one, and a command."""
    what = record["what"]
    return what == "step" or (what not in COMMANDS and what not in _SILENT)


def named(record: Mapping[str, Any]) -> str:
    """A command in words."""
    return f"{record['what']} {record.get('name', '')!r}"


def error_of(record: Mapping[str, Any]) -> BaseException:
    """The exception that a ``failed`` record raises where its command is awaited."""
    said = record.get("error") or record["state"]
    match record["state"]:
        case "cancelled":
            return TaskCancelled(said, id=record["of"])
        case "expired":
            return TaskExpired(said, id=record["of"])
        case "no_bids" | "all_refused":
            return NoBids(said, id=record["of"])
        case "failed":
            # Of a task: its handler rejected it, and the text is a reason of its own. Else see `with_type`.
            return StepFailed(said, path=record["of"], **_about(record))
        case _:
            return StepFailed(said, path=record["of"], error_type=error_type_of(said), **_about(record))


async def with_type(outcome: Awaitable[Any]) -> Any:
    """Await the outcome of a child or an auction, whose failure is an error that code raised: it has its class name."""
    try:
        return await outcome
    except StepFailed as error:
        error.error_type = error_type_of(error.reason)
        raise


def error_of_step(record: Mapping[str, Any]) -> BaseException | None:
    """The exception that the ``step`` record of a local step raises where it is awaited; None where it succeeded."""
    if "doubt" in record:
        return StepInDoubt(record["error"])
    if "error" not in record:
        return None
    return StepFailed(record["error"], path=record["path"], error_type=error_type_of(record["error"]), **_about(record))


def _about(record: Mapping[str, Any]) -> dict[str, Any]:
    """Earlier records do not say it."""
    return {name: record[name] for name in ("attempts", "detail") if name in record}


def read_record(text: str) -> dict[str, Any]:
    """A record of the journal. An answer that is no UTF-8 (other programs write any bytes) is a failure: it stops
    nobody."""
    try:
        record: dict[str, Any] = codec.decode_record(text)
    except InvalidPayload:
        if is_text(text):
            raise
        record = codec.decode_record(text.encode(errors="surrogateescape").decode(errors="replace"))
        if "result" in record:
            del record["result"]
            record["error"] = "its result holds bytes that are no UTF-8"
            if record["what"] == "done":
                record |= {"what": "failed", "state": "failed"}
    return record


def update_signal(name: str) -> str:
    """The name of the signals that bring updates called ``name``."""
    return f"update {check_text(name, 'the name of an update')}"
