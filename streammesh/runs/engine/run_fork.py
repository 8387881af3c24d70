"""Forks: new runs that inherit another run's steps up to some step, and execute that step and all later ones again.

A fork's journal begins with a record that names the original run, followed by the inherited records:

    {"what":"start", …, "seed":"digest-1~t6f3qk",
    "fork":{"of":"digest-1","from":"summarize.3","records":7,"life":"t6f3qk"},"clock":[[4,"2026-…Z"]]}

``records`` counts the inherited records, including the first. ``seed`` seeded their random numbers and UUIDs. Each
``clock`` entry is a number of notifications and the time of the fork, to which the clock jumps there. Commands that
were open at the fork point are sent again under the new run's IDs, which ``reissued`` records note.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from operator import attrgetter
from typing import Any

from streammesh.errors import PayloadError, StepNotFound
from streammesh.runs.engine.call_ids import CALL_IDS_VERSION
from streammesh.runs.engine.earlier_releases import converted
from streammesh.runs.engine.input_digest import fingerprint
from streammesh.runs.engine.journal_records import (
    ACCEPT_MARK,
    COMMANDS,
    FENCES,
    Record,
    is_told,
    of_kind,
    only,
    sent_again,
)
from streammesh.runs.engine.outbox import Effect
from streammesh.serialization import codec
from streammesh.serialization.large_reference import LargeValue, encode_with_reference

#: Effects that do not open a command.
_NO_REPLY = frozenset(("drop", "redis", "status"))
#: The number of valid paths in the error about an unknown path.
_MAX_LISTED_PATHS = 40


def taken_over(records: Sequence[Record], path: str) -> tuple[list[int], int]:
    """Return the indexes of the records that a fork at ``path`` inherits, and the notification count at that point.

    The fork inherits all earlier notifications and commands, and the later results of those commands. It also inherits
    the signals recorded before the command, even if the workflow had not read them, because no client will send them
    again. Raises StepNotFound.
    """
    order: dict[str, tuple[int, int]] = {}
    records = converted(records)
    for index, record in enumerate(records):
        if record["what"] in COMMANDS and record["path"] not in FENCES:
            order.setdefault(record["path"], (record["after"], index))
    if path not in order:
        listed = ", ".join(list(order)[:_MAX_LISTED_PATHS]) or "none"
        more = f" and {len(order) - _MAX_LISTED_PATHS} more" if len(order) > _MAX_LISTED_PATHS else ""
        raise StepNotFound(f"there is no step at path {path!r}; the run has these steps: {listed}{more}")
    after, at = order[path]
    kept = {earlier for earlier, index in order.items() if index < order[path]}
    numbers, number = [0], 0
    for record in records[1:]:
        number += is_told(record)
        numbers.append(number)
        if record["what"] == "step" and "error" in record and number > after:
            kept.discard(record["path"])
    indexes = []
    for index, record in enumerate(records[1:], 1):
        if record["what"] in COMMANDS:
            keep = record["path"] in kept or record["path"] == ACCEPT_MARK
        elif not is_told(record) or record["what"] == "end":
            keep = False
        else:
            late = record["what"] == "signal" and index < at
            keep = numbers[index] <= after or late or (record["what"] == "done" and record["of"] in kept)
        if keep:
            indexes.append(index)
    return indexes, after


def opening(
    records: Sequence[Record], of: str, path: str, input: Mapping[str, Any] | None = None, unset: str = ""
) -> tuple[bytes, list[int]]:
    """Return a fork's first record and the indexes of the records that follow it. Raises StepNotFound.

    The record is incomplete JSON. The script appends the time of the fork and ``"]]}``.
    """
    indexes, after = taken_over(records, path)
    first = only(records[0], (name for name in records[0] if name not in ("fork", "clock", "seed", "life", "unset")))
    if input is not None:
        first["input"] = input
        first.pop("keywords", None)
    first["by_arguments"] = CALL_IDS_VERSION
    life = records[0].get("life", "")
    first["seed"] = records[0].get("seed", f"{of}~{life}" if life else of)
    first["fork"] = {"of": of, "from": path, "records": len(indexes) + 1, "life": life}
    if input is not None or "new_input" in records[0].get("fork", ()):
        first["fork"]["new_input"] = True
        _note_old_input(first, records)
    if input is None:
        unset = records[0].get("fork", records[0]).get("unset", "")
    if unset:  # The forks of release 0.7 have the record's other members, even with a new input.
        first["fork"]["unset"] = unset
    clock = "".join(f"{codec.encode(entry).decode()}," for entry in records[0].get("clock", ()) if entry[0] <= after)
    text = encode_with_reference(first, "first record of the fork").decode()
    return f'{text[:-1]},"clock":[{clock}[{after},"'.encode(), indexes


def _note_old_input(first: Record, records: Sequence[Record]) -> None:
    """Keep the original input, size permitting. It shows which generated fields were derived from the input."""
    earlier = records[0].get("fork", {})
    old = earlier.get("old_input") if "new_input" in earlier else records[0]["input"]
    if isinstance(old, LargeValue):
        return
    if old is not None and any(mark["name"] == "made" for mark in of_kind("patched", records)):
        with suppress(PayloadError):
            codec.encode([first, [old]])
            first["fork"]["old_input"] = old


def stopped(again: Sequence[Effect], cancelled: Collection[str]) -> list[Effect]:
    """Return effects that stop the reissued work whose paths are ``cancelled``, because a saga waits for its end."""
    return [
        Effect("stop", path, (f"task {args[2]}" if verb == "task" else f"child {args[0]} {args[4]}",))
        for verb, path, args in map(attrgetter("verb", "path", "args"), again)
        if path in cancelled and (verb == "task" or (verb == "child" and args[4] != "abandon"))
    ]


class ForkHistory:
    """Tracks the inherited records during an execution of a fork. ``records`` is the whole journal."""

    def __init__(self, records: Sequence[Record]) -> None:
        first = records[0]
        past = records[1 : first["fork"]["records"]]
        self._commands = {record["path"] for record in past if record["what"] in COMMANDS}
        # With a different input, any command may have different arguments.
        self.has_new_input = "new_input" in first["fork"]
        self.old_input = first["fork"].get("old_input")
        compared = () if self.has_new_input else past
        self._arguments = {
            (record.get("name"), fingerprint(record)) for record in compared if record["what"] in COMMANDS
        }
        self._answered = {record["of"] for record in past if "of" in record}
        self._clock = [(after, datetime.fromisoformat(at).timestamp()) for after, at in first["clock"]]
        self._sent_again, self._reissued = sent_again("reissued", records)
        self._open: dict[str, Effect] = {}

    def inherits(self, path: str) -> bool:
        """Return whether the command at ``path`` was recorded by the original run."""
        return path in self._commands

    def excuses(self, known: Record, now: Record) -> bool:
        """Return whether the recorded command ``known`` may have the different arguments ``now``.

        An inherited command may contain the original run's ID or input. If the arguments are those of another inherited
        command, however, the two were reordered.
        """
        return known["path"] in self._commands and (known.get("name"), fingerprint(now)) not in self._arguments

    def clock(self, consumed: int, now: float) -> float:
        """Return the time after ``consumed`` notifications.

        When the clock jumps to the time of the fork, open timers keep their remaining time, unless they are absolute.
        """
        for after, at in self._clock:
            if after == consumed and at > now:
                for path, effect in self._open.items():
                    if effect.verb == "timer" and effect.args[1] != "":
                        left = max(0, effect.args[0] - int(now * 1000))
                        self._open[path] = replace(effect, args=(int(at * 1000) + left, left, *effect.args[2:]))
                now = at
        return now

    def given(self, path: str, effect: Effect | None) -> None:
        """Note that the workflow has issued a recorded command."""
        abandoned = effect is not None and effect.verb == "child" and effect.args[4:6] == ("abandon", "detached")
        if abandoned and path not in self._sent_again:
            # The original run's child continues independently. Forks made by earlier releases started a second one.
            self._answered.add(path)
        if (
            path in self._commands
            and path not in self._answered
            and effect is not None
            and effect.verb not in _NO_REPLY
        ):
            self._open[path] = effect

    def closed(self, path: str) -> bool:
        """Note that a command has ended. Return True if it belongs to the original run, which must not be affected."""
        return self._open.pop(path, None) is not None and not (self._reissued or path in self._sent_again)

    def again(self) -> list[Effect] | None:
        """Return the commands to reissue, or None if the journal shows that they were reissued."""
        if self._reissued:
            return None
        self._reissued = True
        return [effect for path, effect in self._open.items() if path not in self._sent_again]

    def child(self, path: str, recorded: str, id: str) -> str:
        """Return the ID of the child at ``path``: the original run's child if it had ended or was abandoned."""
        return recorded if path in self._commands and path in self._answered else id

    def same_child(self, path: str, recorded: str, id: str, owner: str) -> bool:
        """Return whether the recorded child and the child ``id`` have the same name under their parents."""
        if path not in self._commands or not id.startswith((f"{owner}:", f"{owner}/")):
            return path in self._commands
        return recorded.endswith(id.removeprefix(owner))
