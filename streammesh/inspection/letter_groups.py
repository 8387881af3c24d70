"""Groups a capability's dead letters by cause, ignoring the numbers and IDs in their errors."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha1
from http import HTTPStatus

from streammesh.tasks.dead_letters import DeadLetter

#: Words that contain a digit, such as numbers, IDs, addresses and times.
_VARYING = re.compile(r"[\w.:~/@-]*\d[\w.:~/@-]*")
#: An HTTP status code is part of the cause. It is recognized by a label before it or a reason phrase after it.
_HTTP_STATUS = re.compile(
    r"(?i:\bHTTP(?:/[\d.]+| ?Error)?|\bstatus(?:[ _]?code)?|\berror code|ResponseError)"
    r"['\"]?[:= ]{1,3}[1-5]\d\d\b(?!\.\d)"
    r"|(?<![\w.:~/@-])(?:[45]\d\d (?:Client|Server) Error|"
    + "|".join(f"{status.value} {re.escape(status.phrase)}" for status in HTTPStatus if status >= 300)
    + r")\b"
)
_SPECIAL = re.compile(r"[\\.^$*+?{}()|\[\]]")
#: How much of an error is compared.
COMPARED_CHARS = 400


@dataclass(frozen=True, slots=True)
class LetterGroup:
    """Dead letters with the same cause, oldest first. `id` depends only on the capability and the cause."""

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
    """Return the `generalized` reason and error."""
    return generalized(f"{letter.reason}: {letter.error}")


def generalized(error: str) -> str:
    """Return the start of an error, with `…` in place of numbers and IDs. HTTP status codes are kept."""
    text = error[:COMPARED_CHARS]
    parts, start = [], 0
    for status in _HTTP_STATUS.finditer(text):
        parts += [_VARYING.sub("…", text[start : status.start()]), status[0]]
        start = status.end()
    return "".join(parts) + _VARYING.sub("…", text[start:])


def pattern_of(cause: str) -> str:
    """Build a regular expression for the `--error` option that matches the errors with this cause."""
    return "^" + ".*".join(_SPECIAL.sub(r"\\\g<0>", part) for part in cause.split("…"))


def grouped(letters: Iterable[DeadLetter]) -> list[LetterGroup]:
    """Group `letters`, which must be sorted oldest first. The largest group comes first."""
    groups: dict[tuple[str, str], list[DeadLetter]] = {}
    for letter in letters:
        groups.setdefault((letter.capability, cause_of(letter)), []).append(letter)
    found = [
        LetterGroup(sha1(" ".join(key).encode(errors="replace")).hexdigest()[:12], *key, tuple(members))
        for key, members in groups.items()
    ]
    return sorted(found, key=lambda group: -len(group.letters))
