"""The ballot that a voter gets, and its answer."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from streammesh.errors import PayloadError
from streammesh.serialization import codec


@dataclass(frozen=True, slots=True)
class Veto:
    """A ballot that excludes one option, where the vote was opened with ``veto=True``."""

    option: str


@dataclass(frozen=True, slots=True)
class Ballot:
    """The question to a voter.
    Answer one of ``options``, a list of them (approval, ranked), a Veto, or None to abstain."""

    vote: str
    question: str
    options: tuple[str, ...]
    topic: str
    method: str
    payload: Any
    round: int
    voter: str
    correlation: str = ""


def ballot_words(choice: Any, options: Sequence[str]) -> str:
    """A voter's choice as the words of a ballot; 'invalid …' when it is not a valid one."""
    if choice is None:
        return "abstain"
    if isinstance(choice, Veto):
        option = _plain(choice.option)
        return f"veto {options.index(option) + 1}" if option in options else f"invalid no option {option!r:.60}"
    choice = _plain(choice)
    several = choice if isinstance(choice, list | tuple) else [choice]
    unknown = [one for one in several if one not in options]
    if unknown or not several:
        return f"invalid no option {unknown[0]!r:.60}" if unknown else "invalid no option"
    return " ".join(str(options.index(one) + 1) for one in several)


def _plain(choice: Any) -> Any:
    """The choice as it goes through JSON: a member of an Enum is its value."""
    with suppress(PayloadError):
        return codec.decode(codec.encode(choice))
    return choice


def ballot_json(choice: Any) -> bytes:
    """The same as JSON, for people who read the audit."""
    try:
        return codec.encode({"veto": choice.option} if isinstance(choice, Veto) else choice, what="ballot", limit=4096)
    except PayloadError:
        return codec.encode(repr(choice)[:200].encode("utf-8", "replace").decode())
