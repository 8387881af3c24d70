"""Decides when a recorded call may keep its result although the code now passes other arguments.

`RunHandle.resume` with ``accept_changes`` appends an `ACCEPT_MARK`, which covers the calls before it. A replay
continues past a change that no mark covers, to find all of them and whether accepting would help, and then fails.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

from streammesh.runs.engine.earlier_calls import RecordedCall
from streammesh.runs.engine.input_digest import fingerprint
from streammesh.runs.engine.journal_records import ACCEPT_MARK, ACCEPT_OFFER, COMMANDS, Kind, Record, kind_of
from streammesh.runs.engine.shown_arguments import described
from streammesh.serialization import codec
from streammesh.text.commands import command_line

#: How many changes the record of a stuck run describes, and the size of each call's arguments there.
MAX_SHOWN, MAX_SHOWN_BYTES = 5, 8 * 1024
_ACCEPTABLE = ("step", "call", "child", "auction", "collect")

_Call = tuple[Kind, str, bytes]


@dataclass(slots=True)
class Change:
    """A change that no operator has accepted. ``where`` is as from `Lifecycle.where`."""

    path: str
    reason: str
    where: str
    #: The new arguments, if they may be stored.
    arguments: Any = None


def _call(record: Record) -> _Call:
    return kind_of(record), record["name"], fingerprint(record)


class ArgumentChanges:
    """The changed calls of one execution. ``known`` and ``issued`` are those of its `ReplayCursor`."""

    def __init__(self, known: Mapping[str, Record], issued: Container[str]) -> None:
        self._known, self._issued = known, issued
        #: By path: the index of the first mark after the call.
        self.accepted: dict[str, int] = {}
        #: The paths at which the code has passed other arguments, and those paths by their recorded call.
        self.paths: set[str] = set()
        self.displaced: dict[_Call, str] = {}
        self.unaccepted: list[Change] = []
        #: By path: the successful calls that a mark covered before a retry superseded them.
        self.superseded: dict[str, RecordedCall] = {}
        self._holders: dict[_Call, list[str]] = {}

    def read(self, records: Sequence[Record], calls: Iterable[RecordedCall]) -> None:
        """Index a journal that has a mark. ``calls`` are its calls if the run was retried."""
        paths, last = list[str](), 0
        for index, record in enumerate(records):
            if record.get("path") == ACCEPT_MARK:
                self.accepted |= dict.fromkeys(paths, index)
                paths, last = [], index
            elif record["what"] in COMMANDS and self._known.get(record["path"]) is record:
                paths.append(record["path"])
        self.superseded = {
            call.path: call for call in calls if call.index < last and call.succeeded and not call.in_handler
        }

    def note(self, known: Record, now: Record) -> bool:
        """Note that the recorded call ``known`` has the arguments ``now``. Return False if that cannot be accepted."""
        # Only the result of a vote among roles shows whether its options are the same.
        if (kind_of(known) not in _ACCEPTABLE and "roles" not in known) or self._has_moved(known, now):
            return False
        self.paths.add(known["path"])
        self.displaced[_call(known)] = known["path"]
        return True

    def _has_moved(self, known: Record, now: Record) -> bool:
        """Return whether ``now`` are the arguments of another recorded call, which the code has not made in place."""
        if not self._holders:
            for path, record in self._known.items():
                self._holders.setdefault(_call(record), []).append(path)
        # The calls after the mark were made by the new code.
        mark = self.accepted.get(known["path"], math.inf)
        holders = self._holders.get((kind_of(known), known["name"], fingerprint(now)), ())
        others = takewhile(lambda path: self.accepted.get(path, math.inf) <= mark, holders)
        return any(path in self.paths or path not in self._issued for path in others)

    def moved_from(self, what: Kind, name: str, fields: Record) -> str:
        """Return the path at which the journal has this new call, if the code has passed other arguments there."""
        return self.displaced.get((what, name, fingerprint(fields)), "")

    def show(self, arguments: Any) -> None:
        """Keep the new arguments of the last change for the console, without the values that it would hide."""
        self.unaccepted[-1].arguments = described(arguments, MAX_SHOWN_BYTES)

    def is_shown(self, path: str) -> bool:
        """Return whether the call that was just issued at ``path`` is among the changes that `report` describes."""
        return 0 < len(self.unaccepted) <= MAX_SHOWN and self.unaccepted[-1].path == path

    def message(self, run: str) -> str:
        """Describe the first change. Name the way to accept it, unless ``run`` is ''."""
        first = self.unaccepted[0]
        accept = ACCEPT_OFFER + command_line("run resume --accept-changes", run) if run else ""
        return f"{first.reason}; guard the change with run.patched(…){accept}{first.where}"

    def report(self) -> bytes:
        """Return the field ``changes`` of the run's record."""
        calls = [{"path": change.path, "arguments": change.arguments} for change in self.unaccepted[:MAX_SHOWN]]
        return codec.encode({"count": len(self.unaccepted), "calls": calls})
