"""Forks: a run that takes over the steps of another run before some step, and runs that step and all later ones anew.

The journal of a fork begins with the records that it took over, under a first record that names the original run:

    {"what":"start", …, "seed":"digest-1~t6f3qk",
    "fork":{"of":"digest-1","from":"summarize.3","records":7,"life":"t6f3qk"},"clock":[[4,"2026-…Z"]]}

``records`` counts the records that were taken over, with the first; ``seed`` is the run that seeded their random
numbers (random, uuid); ``clock`` says that after so many notifications it was that time: the time of the fork, where
new steps begin. Commands that were open at that place are sent once more under the ids of the new run, and a
``reissued`` record says so.
Nothing here talks to a server.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Any

from streammesh.errors import PayloadError, StepNotFound
from streammesh.runs.engine.input_digest import fingerprint
from streammesh.runs.engine.journal_records import COMMANDS, is_told
from streammesh.runs.engine.outbox import Effect
from streammesh.serialization import codec

__all__ = [
    "ForkHistory",
    "opening",
    "stopped",
    "taken_over",
]


#: Verbs that open no command that somebody will answer.
_DONE_AT_ONCE = frozenset(("drop", "redis", "status"))
#: Paths that are listed when one is not known.
_LISTED = 40


def taken_over(records: Sequence[Mapping[str, Any]], path: str) -> tuple[list[int], int]:
    """Places of the records that a fork from the command at ``path`` takes over, and how many notifications came before
    it.

    All notifications up to that place are kept, and all commands that were given before; of the commands that were
    open, later results as well. Signals that stand before the command are kept too, though the command was given before
    the workflow received them: nobody sends them again. Raises StepNotFound.
    """
    order: dict[str, tuple[int, int]] = {}
    for place, record in enumerate(records):
        if record["what"] in COMMANDS:
            order.setdefault(record["path"], (record["after"], place))
    if path not in order:
        some = ", ".join(list(order)[:_LISTED]) or "none"
        more = f" and {len(order) - _LISTED} more" if len(order) > _LISTED else ""
        raise StepNotFound(f"there is no step at path {path!r}; the run has: {some}{more}")
    after, at = order[path]
    kept = {one for one, place in order.items() if place < order[path]}
    numbers, number = [0], 0
    for record in records[1:]:
        number += is_told(record)
        numbers.append(number)
        if record["what"] == "step" and "error" in record and number > after:
            kept.discard(record["path"])
    places = []
    for place, record in enumerate(records[1:], 1):
        if record["what"] in COMMANDS:
            keep = record["path"] in kept
        elif not is_told(record) or record["what"] == "end":
            keep = False
        else:
            late = record["what"] == "signal" and place < at
            keep = numbers[place] <= after or late or (record["what"] == "done" and record["of"] in kept)
        if keep:
            places.append(place)
    return places, after


def opening(
    records: Sequence[Mapping[str, Any]], of: str, path: str, input: Mapping[str, Any] | None = None
) -> tuple[bytes, list[int]]:
    """The first record of a fork, as JSON up to where the time of the fork goes (``"]]}`` is to follow), and the places
    of the records that come after it. Raises StepNotFound."""
    places, after = taken_over(records, path)
    first = {name: value for name, value in records[0].items() if name not in ("fork", "clock", "seed", "life")}
    if input is not None:
        first["input"] = dict(input)
    life = records[0].get("life", "")
    first["seed"] = records[0].get("seed", f"{of}~{life}" if life else of)
    first["fork"] = {"of": of, "from": path, "records": len(places) + 1, "life": life}
    if input is not None or "new_input" in records[0].get("fork", ()):
        first["fork"]["new_input"] = True
        _note_old_input(first, records)
    clock = "".join(f"{codec.encode(entry).decode()}," for entry in records[0].get("clock", ()) if entry[0] <= after)
    text = codec.encode_record(first, "first record of the fork").decode()
    return f'{text[:-1]},"clock":[{clock}[{after},"'.encode(), places


def _note_old_input(first: dict[str, Any], records: Sequence[Mapping[str, Any]]) -> None:
    """Keep the input of which classes have made fields, where it fits: only that tells which of them follow from it."""
    earlier = records[0].get("fork", {})
    old = earlier.get("old_input") if "new_input" in earlier else records[0]["input"]
    if old is not None and any(one["what"] == "patched" and one["name"] == "made" for one in records[1:]):
        with suppress(PayloadError):
            codec.encode([first, [old]])
            first["fork"]["old_input"] = old


def stopped(again: Sequence[Effect], cancelled: Collection[str]) -> list[Effect]:
    """Ends the tasks among the commands that a fork sends once more, of which the paths are ``cancelled``: a saga waits
    for their end."""
    tasks = [effect for effect in again if effect.verb == "task" and effect.path in cancelled]
    return [Effect("stop", effect.path, (f"task {effect.args[2]}",)) for effect in tasks]


class ForkHistory:
    """The facts that an execution of a fork needs about the records that it took over: ``records`` is the whole
    journal."""

    def __init__(self, records: Sequence[Mapping[str, Any]]) -> None:
        first = records[0]
        past = records[1 : first["fork"]["records"]]
        self._commands = {record["path"] for record in past if record["what"] in COMMANDS}
        # With another input, any command may get any arguments.
        self.has_new_input = "new_input" in first["fork"]
        self.old_input = first["fork"].get("old_input")
        compared = () if self.has_new_input else past
        self._arguments = {(one.get("name"), fingerprint(one)) for one in compared if one["what"] in COMMANDS}
        self._answered = {record["of"] for record in past if "of" in record}
        self._clock = [(after, datetime.fromisoformat(at).timestamp()) for after, at in first["clock"]]
        self._reissued = any(record["what"] == "reissued" for record in records)
        self._sent_again = {path for record in records if record["what"] == "reissued" for path in record["paths"]}
        self._open: dict[str, Effect] = {}

    def excuses(self, known: Mapping[str, Any], now: Mapping[str, Any]) -> bool:
        """Whether the command with the record ``known`` may have other arguments ``now``. One that was taken over may
        hold the id or the input of the other run; but with the arguments of another one, they have changed places."""
        return known["path"] in self._commands and (known.get("name"), fingerprint(now)) not in self._arguments

    def clock(self, consumed: int, now: float) -> float:
        """The time after ``consumed`` notifications; where it jumps to the time of the fork, open timers keep their
        remaining time, except those for a point in time."""
        for after, at in self._clock:
            if after == consumed and at > now:
                for path, effect in self._open.items():
                    if effect.verb == "timer" and effect.args[1] != "":
                        left = max(0, effect.args[0] - int(now * 1000))
                        self._open[path] = replace(effect, args=(int(at * 1000) + left, left))
                now = at
        return now

    def given(self, path: str, effect: Effect | None) -> None:
        """The workflow gives a command that is on record."""
        on_its_own = effect is not None and effect.verb == "child" and effect.args[4:6] == ("abandon", "detached")
        if on_its_own and path not in self._sent_again:
            # The original run has started it, and does not end it. Forks of before have started another one.
            self._answered.add(path)
        if (
            path in self._commands
            and path not in self._answered
            and effect is not None
            and effect.verb not in _DONE_AT_ONCE
        ):
            self._open[path] = effect

    def closed(self, path: str) -> bool:
        """A command was answered or cancelled; True when it was one of the original run, which goes on without this
        one."""
        return self._open.pop(path, None) is not None and not self._reissued

    def again(self) -> list[Effect] | None:
        """The commands to send once more, or None when that is on record."""
        return None if self._reissued else list(self._open.values())

    def child(self, path: str, recorded: str, id: str) -> str:
        """The run that the command at ``path`` began: the child of the original run, if that had ended, or goes
        on by itself."""
        return recorded if path in self._commands and path in self._answered else id

    def same_child(self, path: str, recorded: str, id: str, owner: str) -> bool:
        """Whether the recorded child of the original run is the one that is started now, by its name under its
        parent."""
        if path not in self._commands or not id.startswith((f"{owner}:", f"{owner}/")):
            return path in self._commands
        return recorded.endswith(id.removeprefix(owner))
