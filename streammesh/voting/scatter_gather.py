"""A question to many agents: their answers are gathered until there are enough."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, TypedDict

from streammesh.errors import InvalidVote, TooFewAnswers
from streammesh.serialization import codec
from streammesh.voting.motion import _seconds, roll
from streammesh.wire.names import check_id
from streammesh.wire.option_checks import known_only, whole


class CollectOptions(TypedDict, total=False):
    """The options of `Mesh.collect` and `Run.collect`: when it ends."""

    expected: int | None
    at_least: int
    timeout: float
    stall: float | None


@dataclass(frozen=True, slots=True)
class Collection:
    """A collection of answers before it is opened, checked. ``timeout`` and ``stall`` in seconds."""

    type: str
    payload: Any
    expected: int | None
    at_least: int
    timeout: float
    stall: float | None

    @staticmethod
    def make(
        type: str,
        payload: Any = None,
        *,
        expected: int | None = None,
        at_least: int = 1,
        timeout: float = 30.0,
        stall: float | None = None,
        **unknown: object,
    ) -> Collection:
        """Check a collection. Raises InvalidVote."""
        known_only(
            unknown, {*CollectOptions.__annotations__, "to", "id"} - unknown.keys(), "a collection", error=InvalidVote
        )
        timeout = _seconds("timeout", timeout)
        stall = None if stall is None else _seconds("stall", stall)
        at_least = whole(at_least, "at_least", error=InvalidVote)
        expected = None if expected is None else whole(expected, "expected", error=InvalidVote)
        if at_least < 0 or (expected is not None and expected < max(1, at_least)):
            raise InvalidVote(
                f"at_least={at_least} and expected={expected} do not fit: expected 0 <= at_least <= expected"
            )
        return Collection(check_id(type, "message type"), payload, expected, at_least, float(timeout), stall)

    def fields(self, asked: Mapping[str, int]) -> dict[str, str | bytes | int]:
        """The fields of its hash. Raises InvalidVote when more answers are needed than agents are asked."""
        if not self.at_least <= len(asked):
            raise InvalidVote(f"at_least={self.at_least} answers are needed, and {len(asked)} agents are there to ask")
        return {
            "question": self.type,
            "topic": self.type,
            "method": "collect",
            "options": 0,
            "eligible": "",
            "quorum": self.at_least,
            "expected": min(len(asked), len(asked) if self.expected is None else self.expected),
            "lasts": int(self.timeout * 1000),
            "change": "first",
            "stall": "" if self.stall is None else int(self.stall * 1000),
            "electorate": roll(asked),
            "paper": codec.encode(self.payload, what="message"),
            "spec": sha256(codec.encode([self.type, self.payload, self.at_least])).hexdigest()[:16],
        }


@dataclass(frozen=True, slots=True)
class Collected:
    """The collected answers:
    (agent, answer) in the order in which the agents were asked, and the agents that did not answer.

    ``reason``: all, expected, stall, deadline. ``refused``: agent -> why.
    """

    id: str
    responses: tuple[tuple[str, Any], ...]
    silent: tuple[str, ...]
    refused: Mapping[str, str]
    dead: tuple[str, ...]
    reason: str

    @staticmethod
    def of(said: Mapping[str, Any]) -> tuple[str, Collected]:
        """The outcome and the answers, from the result of a closed collection."""
        answers = tuple((agent, answer) for agent, answer in said["answers"])
        refused = dict(said["invalid"])
        return said["outcome"], Collected(
            said["id"], answers, tuple(said["silent"]), refused, tuple(said["dead"]), said["reason"]
        )


def collected(said: Mapping[str, Any], at_least: int) -> Collected:
    """The collected answers. Raises TooFewAnswers."""
    outcome, got = Collected.of(said)
    if outcome == "decided":
        return got
    missing = "; ".join(
        f"{name}: {', '.join(who)}"
        for name, who in (("silent", got.silent), ("refused", got.refused), ("dead", got.dead))
        if who
    )
    why = (
        f"it was {got.reason}"
        if outcome == "cancelled"
        else f"{len(got.responses)} of at least {at_least} answers came"
    )
    raise TooFewAnswers(
        f"collection {got.id}: {why} ({missing})", silent=got.silent, refused=dict(got.refused), dead=got.dead
    )
