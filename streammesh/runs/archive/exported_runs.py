"""Parses a file of exported or archived runs for a replay. Tools such as jq may have reformatted its lines."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from streammesh.errors import InvalidPayload
from streammesh.runs.record import RunRecord
from streammesh.serialization import codec
from streammesh.serialization.large_reference import MARK

_DEPTH = codec.MAX_DEPTH + codec.DEEPER + 2
#: A result is repeated in the first line as a string, in which a byte can take six.
_MAX_BYTES = 1 << 30
_LINE = re.compile(r"[^\r\n]*(?:\r\n?|\n|\Z)")


def json_rows(text: str) -> Iterator[Any]:
    """Yield the items of JSON Lines or of a JSON array. Raises InvalidPayload with the line number."""
    if text.lstrip().startswith("["):
        yield from codec.decode(text, what="journal", limit=_MAX_BYTES, depth=_DEPTH)
        return
    # Unlike `splitlines`, this keeps the Unicode line separators in strings.
    for number, found in enumerate(_LINE.finditer(text), 1):
        # Concatenated files can each have a byte order mark.
        if line := found[0].removeprefix("\ufeff").strip():
            if MARK in line:
                raise InvalidPayload(
                    f"the export is incomplete: line {number} of the journal refers to a large value that could not be "
                    "read during the export; set STREAMMESH_STORAGE_URL if the mesh uses external storage, and export "
                    "the run again"
                )
            yield codec.decode(line, what=f"line {number} of the journal", limit=_MAX_BYTES, depth=_DEPTH)


def is_run(row: Any) -> bool:
    """Return whether ``row`` is a line of the archive's format."""
    return isinstance(row, dict) and "run" in row and "what" not in row


def runs_in(rows: Iterator[Any]) -> Iterator[tuple[RunRecord, list[Any]]]:
    """Yield the record and journal of each run. Raises InvalidPayload if a run is incomplete."""
    for first in rows:
        match first:
            case {"run": str(id), "head": dict(fields), "records": int(count)} if all(
                isinstance(value, str) for value in fields.values()
            ):
                yield RunRecord(id, fields), [_record(next(rows, None), id, seq) for seq in range(count)]
            case _:
                raise InvalidPayload(
                    f"the export is damaged: expected a JSON line that describes a run, got {first!r:.80}; export the "
                    "run again"
                )


def _record(row: Any, id: str, seq: int) -> Any:
    if not is_run(row) or (row["run"], row.get("seq")) != (id, seq) or "record" not in row:
        raise InvalidPayload(
            f"the export is damaged: journal record {seq} of run {id} is missing; export the run again"
        )
    return row["record"]
