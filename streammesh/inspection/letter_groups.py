"""Dead letters by cause: those of one capability whose errors differ in numbers and ids only are one group."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha1

from streammesh.tasks.dead_letters import DeadLetter

#: Words with a digit: numbers, ids, addresses, times.
_VARYING = re.compile(r"[\w.:~/@-]*\d[\w.:~/@-]*")
_SPECIAL = re.compile(r"[\\.^$*+?{}()|\[\]]")
#: The most characters of an error that are compared.
COMPARED = 400


@dataclass(frozen=True, slots=True)
class LetterGroup:
    """Dead letters of one cause, oldest first. ``cause`` is their reason and error, with ``…`` in place of what varies.

    ``id`` is the same for the same capability and cause, in any mesh.
    """

    id: str
    capability: str
    cause: str
    letters: tuple[DeadLetter, ...]

    @property
    def pattern(self) -> str:
        return pattern_of(self.cause)

    @property
    def last(self) -> DeadLetter:
        return self.letters[-1]


def cause_of(letter: DeadLetter) -> str:
    """Reason and error, with ``…`` in place of what varies."""
    return _VARYING.sub("…", f"{letter.reason}: {letter.error}"[:COMPARED])


def pattern_of(cause: str) -> str:
    """A regular expression that finds the letters of a cause, as `streammesh dead --error` takes it."""
    return "^" + ".*".join(_SPECIAL.sub(r"\\\g<0>", part) for part in cause.split("…"))


def grouped(letters: Iterable[DeadLetter]) -> list[LetterGroup]:
    """The groups of ``letters``, which come oldest first; the largest group is the first."""
    groups: dict[tuple[str, str], list[DeadLetter]] = {}
    for one in letters:
        groups.setdefault((one.capability, cause_of(one)), []).append(one)
    found = [
        LetterGroup(sha1(" ".join(key).encode(errors="replace")).hexdigest()[:12], *key, tuple(some))
        for key, some in groups.items()
    ]
    return sorted(found, key=lambda group: -len(group.letters))
