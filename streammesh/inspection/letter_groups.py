"""Groups a capability's dead letters by cause, ignoring the numbers and IDs in their errors."""

from __future__ import annotations

import re
from bisect import insort
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from hashlib import sha1
from http import HTTPStatus
from typing import Any

from streammesh.tasks.dead_letters import DeadLetter, DeadLetters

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
#: How much of an error is compared.
COMPARED_CHARS = 400
#: How many dead letters a group keeps.
KEPT = 100


@dataclass(slots=True)
class LetterGroup:
    """The `count` dead letters with one cause. `letters` has the newest of them, oldest first."""

    id: str
    capability: str
    cause: str
    first_at: str
    count: int = 0
    letters: list[DeadLetter] = field(default_factory=list)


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


def digest_of(cause: str) -> str:
    return sha1(cause.encode(errors="replace")).hexdigest()[:12]


def cause_id_of(letter: DeadLetter) -> str:
    """Return the ID that `--cause` takes. It depends only on the capability and the cause."""
    return digest_of(f"{letter.capability} {cause_of(letter)}")


def add_to_group(groups: dict[str, LetterGroup], letter: DeadLetter) -> None:
    """Count a dead letter in the group of its cause."""
    if (id := cause_id_of(letter)) not in groups:
        groups[id] = LetterGroup(id, letter.capability, cause_of(letter), letter.at)
    group = groups[id]
    group.count, group.first_at = group.count + 1, min(group.first_at, letter.at)
    insort(group.letters, letter, key=lambda kept: kept.at)
    del group.letters[:-KEPT]


async def selected_letters(
    dead: DeadLetters, cause: str | None = None, until: str | None = None, **filters: Any
) -> AsyncIterator[DeadLetter]:
    """Yield those of `DeadLetters.letters` that have the cause with this ID, and are older than an ISO 8601 time."""
    async for letter in dead.letters(**filters):
        if (until is None or letter.at < until) and (cause is None or cause_id_of(letter) == cause):
            yield letter
