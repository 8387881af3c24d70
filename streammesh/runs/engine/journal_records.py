"""The kinds of journal records.

Commands are the workflow's requests. Notifications (``done failed fired signal cancel step end``) are the answers and
events that it receives in journal order. ``start`` is the first record, and ``reissued`` notes that a fork has sent the
original run's open commands again. `earlier_calls` describes ``retry``, ``resent`` and ``superseded``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from streammesh.errors import (
    InvalidPayload,
)
from streammesh.serialization import codec
from streammesh.serialization.large_reference import MARK, decode_with_reference
from streammesh.wire.text_checks import check_text, is_text

#: The journal length, in commands, at which a run gets a warning, and the limit.
WARN_COMMANDS = 4_000
MAX_COMMANDS = 20_000

COMMANDS = frozenset(
    ("call", "auction", "timer", "child", "begin", "patched", "step", "vote", "collect", "ask", "hold")
)
#: The records that reach an open run from outside.
ANSWERS = frozenset(("done", "failed", "fired", "signal", "cancel"))
#: The path prefix of a patch that does not apply to the run, when its commands alone would not show that.
OLD_WAY = "unpatched/"
#: The paths of the marks that keep agents of earlier releases from executing a retried run. 0.3 wrote the first.
RETRY_MARKS = ("retry/", "retry/2")
#: The path of the mark that stops agents of 0.4, which take any ``resent`` or ``reissued`` record for the last one.
PIECES_MARK = "resend/"
#: The marks that no workflow code issues.
FENCES = (*RETRY_MARKS, PIECES_MARK)
_SILENT = frozenset(("start", "reissued", "retry", "resent", "superseded"))


INVALID_UTF8 = "the recorded result is not valid UTF-8, so the journal record is damaged"


def is_told(record: Mapping[str, Any]) -> bool:
    """Return whether a record is a notification. A local step's record is both a notification and a command."""
    what = record["what"]
    return what == "step" or (what not in COMMANDS and what not in _SILENT)


def named(record: Mapping[str, Any]) -> str:
    """Describe a command for an error message."""
    return f"{record['what']} {record.get('name', '')!r}"


def read_record(text: str) -> dict[str, Any]:
    """Parse a journal record. A result that is not UTF-8, which another program may write, becomes a failure."""
    record: dict[str, Any]
    if text.startswith('{"what":"step",') and MARK not in text:
        # Only agents write these records, and they have checked the result. The checks cost more than the parsing.
        try:
            record = codec.decode_own(text)
            return record
        except ValueError:
            pass
    try:
        record = decode_with_reference(text) if MARK in text else codec.decode_record(text)
    except InvalidPayload:
        if is_text(text):
            raise
        record = codec.decode_record(text.encode(errors="surrogateescape").decode(errors="replace"))
        if "result" in record:
            del record["result"]
            record["error"] = INVALID_UTF8
            if record["what"] == "done":
                record |= {"what": "failed", "state": "failed"}
    return record


def update_signal(name: str) -> str:
    """The name of the signals that bring updates called ``name``."""
    return f"update {check_text(name, 'the name of an update')}"
