"""Decides when a recorded call may keep its result although the code now passes other arguments.

A replay continues past a change that no operator has accepted, to find all of them and whether accepting would help,
and then fails. The stuck run's record lists their digests. `RunHandle.resume` with ``accept_changes`` copies those to
an `ACCEPT_MARK`. A mark of release 0.8 has none, and covers any change of the calls before it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from zlib import crc32

from streammesh.runs.engine.earlier_calls import RecordedCall
from streammesh.runs.engine.journal_records import ACCEPT_MARK, ACCEPT_OFFER, COMMANDS, Record, kind_of
from streammesh.runs.engine.shown_arguments import described
from streammesh.serialization import codec
from streammesh.text.commands import command_line

#: How many changes the record of a stuck run describes, and the size of each call's arguments there.
MAX_SHOWN, MAX_SHOWN_BYTES = 5, 8 * 1024
#: How many changed lines a mismatch describes. An acceptance covers only those.
MAX_LINES = 4
_ACCEPTABLE = ("step", "call", "child", "auction", "collect")
_DIGEST_CHARS = 8


@dataclass(slots=True)
class Change:
    """A change that no operator has accepted. ``where`` is as from `Lifecycle.where`."""

    path: str
    reason: str
    where: str
    #: The new arguments, if they may be stored.
    arguments: Any = None
    digests: str = ""


def is_acceptable(known: Record) -> bool:
    """Return whether an operator may accept other arguments for a recorded call."""
    # Only the result of a vote among roles shows whether its options are the same.
    return kind_of(known) in _ACCEPTABLE or "roles" in known


def _digest(path: str, now: str) -> str:
    return f"{crc32(f'{path} {now}'.encode()):08x}"


class ArgumentChanges:
    """The changed calls of one execution. ``now`` identifies the call that the code makes at a path."""

    def __init__(self) -> None:
        #: The paths of the calls before a mark, and of those before a mark without digests.
        self.marked: set[str] = set()
        self.unchecked: set[str] = set()
        #: The paths at which the code has passed other arguments.
        self.paths: set[str] = set()
        self.unaccepted: list[Change] = []
        #: By path: the successful calls that a mark covered before a retry superseded them.
        self.superseded: dict[str, RecordedCall] = {}
        #: The digests of the accepted changes.
        self._covered: set[str] = set()

    def read(self, records: Sequence[Record], known: Mapping[str, Record], calls: Iterable[RecordedCall]) -> None:
        """Index a journal that has a mark. ``known`` has its commands, and ``calls`` its calls if it was retried."""
        paths, last = list[str](), 0
        for index, record in enumerate(records):
            if record.get("path") == ACCEPT_MARK:
                self.marked.update(paths)
                digests, last = record.get("covers", ""), index
                self._covered.update(digests[at : at + _DIGEST_CHARS] for at in range(0, len(digests), _DIGEST_CHARS))
                if "covers" not in record:
                    self.unchecked.update(paths)
            elif record["what"] in COMMANDS and known.get(record["path"]) is record:
                paths.append(record["path"])
        self.superseded = {
            call.path: call for call in calls if call.index < last and call.succeeded and not call.in_handler
        }

    def is_accepted(self, path: str, now: str) -> bool:
        """Return whether an operator has accepted this change."""
        return path in self.unchecked or _digest(path, now) in self._covered

    def add(self, change: Change, now: str) -> None:
        """Note a change that no operator has accepted."""
        # A step can differ both in a plain argument and in an object.
        if not (self.unaccepted and self.unaccepted[-1].path == change.path):
            self.unaccepted.append(change)
        self.unaccepted[-1].digests += _digest(change.path, now)

    def show(self, arguments: Any) -> None:
        """Keep the new arguments of the last change for the console, without the values that it would hide."""
        self.unaccepted[-1].arguments = described(arguments, MAX_SHOWN_BYTES)

    def is_shown(self, path: str) -> bool:
        """Return whether the call that was just issued at ``path`` is among the changes that `report` describes."""
        return 0 < len(self.unaccepted) <= MAX_SHOWN and self.unaccepted[-1].path == path

    def _lines(self) -> list[list[Change]]:
        """Group the changes by their line and the name of the call."""
        lines: dict[tuple[str, str], list[Change]] = {}
        for change in self.unaccepted:
            lines.setdefault((change.where, change.path.rpartition(":")[2].rpartition(".")[0]), []).append(change)
        return [*lines.values()][:MAX_LINES]

    def message(self, run: str) -> str:
        """Describe the first change. Unless ``run`` is '', offer to accept the changes, and describe all of them."""
        first = self.unaccepted[0]
        if not run:
            return f"{first.reason}; guard the change with run.patched(…){first.where}"
        lines = [
            f"{line.reason}{line.where * (line is not first)}{f' (and {len(more)} more of that line)' * bool(more)}"
            for line, *more in self._lines()
        ]
        accept = ACCEPT_OFFER + command_line("run resume --accept-changes", run)
        return f"{'; also, '.join(lines)}; guard the change with run.patched(…){accept}{first.where}"

    def report(self) -> bytes:
        """Return the field ``changes`` of the run's record. lua/run_act.lua reads its first member."""
        covers = "".join(change.digests for line in self._lines() for change in line)
        calls = [{"path": change.path, "arguments": change.arguments} for change in self.unaccepted[:MAX_SHOWN]]
        return codec.encode({"covers": covers, "count": len(self.unaccepted), "calls": calls})
