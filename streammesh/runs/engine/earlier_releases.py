"""Converts the journal records of earlier releases, for the engine, retries and views. Stored records never change.

- Release 0.1 recorded a patch at the path ``patched.<id>``.
- A retry by release 0.3 used the mark ``retry/``, recorded no ``kept``, and left the failed commands in place. It
  reused an outcome by copying the superseded record to the same path.

A fact that a release did not record, such as the ``args`` of a call before 0.4, stays missing, and counts as unknown.
"""

from __future__ import annotations

from collections.abc import Sequence

from streammesh.runs.engine.journal_records import COMMANDS, RETRY_MARK, Fingerprint, Record, kind_of, of_kind, only

#: A journal may be streamed, so its results are not kept.
_COMPARED = ("what", "was", "name", "args", *Fingerprint.__annotations__)


def converted(records: Sequence[Record]) -> list[Record]:
    """Return a whole journal in today's format."""
    has_old_retry = len(records) > 1 and any("kept" not in retry for retry in of_kind("retry", records))
    if not records or ("typed" in records[0] and not has_old_retry):
        return [*records]
    return [*map(JournalConverter().convert, records)]


class JournalConverter:
    """Converts a journal record by record. Pass every record to `convert`, in order."""

    def __init__(self) -> None:
        self._index = -1
        #: Whether the latest retry was made by release 0.3.
        self._in_place = False
        #: By path: the index and record of the latest command, if that is superseded.
        self._superseded: dict[str, tuple[int, Record]] = {}

    def convert(self, record: Record) -> Record:
        """Return the record, or a converted copy."""
        self._index += 1
        kind = kind_of(record)
        if kind == "retry":
            self._in_place = "kept" not in record
            return {**record, "kept": -1, "in_place": True} if self._in_place else record
        if kind == "patched":
            path = {"retry/": RETRY_MARK, f"patched.{record['name']}": f"patched/{record['name']}"}.get(record["path"])
            return {**record, "path": path} if path else record
        return self._command(record) if kind in COMMANDS else record

    def _command(self, record: Record) -> Record:
        index, former = self._superseded.pop(record["path"], (0, None))
        if record["what"] == "superseded":
            self._superseded[record["path"]] = self._index, only(record, _COMPARED)
        if self._in_place and former and "repeats" not in record and _is_copy(record, former):
            return {**record, "copies": index}
        return record


def _is_copy(record: Record, former: Record) -> bool:
    # Imported late, because every client loads this module, and only the retries of release 0.3 get here.
    from streammesh.runs.engine.input_digest import difference

    return (
        (kind_of(record), record["name"]) == (kind_of(former), former["name"])
        and not difference(former, record)
        and record.get("args") in (None, former.get("args"))
    )
