"""Scatter-gather requests, which ask many agents and wait for enough answers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from itertools import islice
from typing import Any, TypedDict

from streammesh.errors import InvalidVote, TooFewAnswers, note_error_text
from streammesh.serialization import codec
from streammesh.voting.motion import DEFAULT_DEADLINE, _seconds, roll
from streammesh.wire.error_text import AgentErrors
from streammesh.wire.names import check_id
from streammesh.wire.option_checks import known_only, whole
from streammesh.wire.text_checks import truncated


class CollectOptions(TypedDict, total=False):
    """The options of `Mesh.collect` and `Run.collect` that decide when collection ends."""

    expected: int | None
    at_least: int | None
    timeout: float
    stall: float | None


@dataclass(frozen=True, slots=True)
class Collection:
    """A validated scatter-gather request. ``timeout`` and ``stall`` are in seconds."""

    type: str
    payload: Any
    expected: int | None
    at_least: int
    timeout: float
    stall: float | None
    #: Whether the caller has set the timeout.
    has_deadline: bool = True
    #: Whether the caller has set ``at_least``.
    has_minimum: bool = True

    @staticmethod
    def make(
        type: str,
        payload: Any = None,
        *,
        expected: int | None = None,
        at_least: int | None = None,
        timeout: float = DEFAULT_DEADLINE,
        stall: float | None = None,
        **unknown: object,
    ) -> Collection:
        """Validate the arguments and build a request. Raises `InvalidVote`."""
        known_only(
            unknown, {*CollectOptions.__annotations__, "to", "id"} - unknown.keys(), "a collection", error=InvalidVote
        )
        has_deadline, timeout = timeout is not DEFAULT_DEADLINE, _seconds("timeout", timeout)
        stall = None if stall is None else _seconds("stall", stall)
        has_minimum = at_least is not None
        at_least = whole(at_least, "at_least", error=InvalidVote) if has_minimum else 1
        expected = None if expected is None else whole(expected, "expected", error=InvalidVote)
        if at_least < 0 or (expected is not None and expected < max(1, at_least)):
            raise InvalidVote(
                f"cannot collect answers with at_least={at_least} and expected={expected}; expected= must be 1 or "
                "more, and at_least= must be from 0 to that number"
            )
        type = check_id(type, "message type")
        return Collection(type, payload, expected, at_least, float(timeout), stall, has_deadline, has_minimum)

    def needed_of(self, roles: int) -> int:
        """Return how many of the roles must answer: all, unless an option makes fewer enough."""
        if self.has_minimum or self.stall is not None:
            return self.at_least
        return min(roles, self.expected or roles)

    def fields(self, asked: Mapping[str, int]) -> dict[str, str | bytes | int]:
        """Return the hash fields for `vote_open`. Raises `InvalidVote` if ``at_least`` exceeds the agents asked."""
        if not self.at_least <= len(asked):
            raise InvalidVote(
                f"at_least={self.at_least} exceeds the number of agents to ask, which is {len(asked)}; lower "
                "at_least= or start more agents"
            )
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
    """The result of `Mesh.collect` or `Run.collect`.

    ``responses`` holds (role, answer) pairs in the order of ``roles``. ``silent`` lists the roles that did not
    answer, and ``refused`` maps each role that refused or failed to its error. Without ``roles``, these fields have
    agent IDs, and ``dead`` lists the agents that stopped before they answered.

    ``reason`` says why collection ended: all, expected, stall or deadline.
    """

    id: str
    responses: tuple[tuple[str, Any], ...]
    silent: tuple[str, ...]
    refused: Mapping[str, str]
    dead: tuple[str, ...]
    reason: str

    @staticmethod
    def of(said: Mapping[str, Any]) -> tuple[str, Collected]:
        """Return the outcome and the answers from the stored result of a closed collection."""
        answers = tuple((agent, answer) for agent, answer in said["answers"])
        refused = dict(said["invalid"])
        return said["outcome"], Collected(
            said["id"], answers, tuple(said["silent"]), refused, tuple(said["dead"]), said["reason"]
        )


def collected(result: Mapping[str, Any], at_least: int, *, lists_errors: bool = True) -> Collected:
    """Return the answers in a stored result, or raise `TooFewAnswers`."""
    outcome, answers = Collected.of(result)
    if outcome == "decided":
        return answers
    # The result has the number that was in effect, unless release 0.7 has closed the collection.
    needed = result.get("needed", max(at_least, len(answers.responses) + 1))
    if outcome != "cancelled" and needed != at_least:
        # Release 0.7 showed the workflow ``at_least`` instead.
        note_error_text()
    missing = "; ".join(
        f"{name}: {', '.join(agents)}"
        for name, agents in (("silent", answers.silent), ("refused", answers.refused), ("dead", answers.dead))
        if agents
    )
    reason = (
        f"it was {answers.reason}"
        if outcome == "cancelled"
        else f"{len(answers.responses)} of at least {needed} answers came"
    )
    # Open runs may have passed this text to a step, so do not reword it. Runs got the errors only of roles.
    raise TooFewAnswers(
        f"collection {answers.id}: {reason} ({missing}{errors_of(answers.refused) if lists_errors else ''})",
        silent=answers.silent,
        refused=dict(answers.refused),
        dead=answers.dead,
    ) from (None if lists_errors else as_cause(answers.refused))


def as_cause(refused: Mapping[str, str]) -> AgentErrors | None:
    return AgentErrors(errors_of(refused).removeprefix("; ")) if refused else None


def errors_of(refused: Mapping[str, str]) -> str:
    """List the first few agents' errors, to be appended to a message."""
    return "".join(f"; {agent}: {truncated(error, 300)}" for agent, error in islice(refused.items(), 5))
