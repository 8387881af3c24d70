"""Calls for bids, bids and refusals, and validation of an auction's options."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from streammesh.errors import ConfigError
from streammesh.serialization import codec
from streammesh.serialization.unset_fields import UNSET_FIELD, unset_of
from streammesh.wire.keyword_options import KEYWORDS_FIELD
from streammesh.wire.names import check_name, is_agent_name
from streammesh.wire.option_checks import number, one_of, seconds
from streammesh.wire.reserved_entry_fields import BIDDERS

#: The default weight of each scoring term.
WEIGHTS: Mapping[str, float] = {"eta": 1.0, "cost": 1.0, "quality": 1.0, "history": 1.0}
#: The terms that can be weighted.
TERMS = frozenset(("eta", "cost", "quality", "free", "history"))
#: The keyword arguments that configure an auction and are not part of its payload.
OPTIONS = ("bidders", "window", "confirm", "score", "min_score", "fallback", "id", "deadline")
#: The maximum length of an auction ID. It leaves room for a run's path prefix and the task ID's suffix.
LONGEST_ID = 120


@dataclass(frozen=True, slots=True)
class CallForBids:
    """The invitation that a bidder receives.

    ``closes`` and ``deadline`` are Unix times in milliseconds on the Redis clock. ``bidder`` is the invited agent, and
    ``free`` is its current number of free slots.
    """

    auction: str
    capability: str
    payload: Mapping[str, Any]
    closes: int
    deadline: int | None
    free: int
    slots: int
    bidder: str = ""


@dataclass(frozen=True, slots=True)
class Bid:
    """An offer to run a task.

    ``eta`` is in seconds. ``cost`` and ``quality`` use units of your choice. Each is a non-negative number or None.
    """

    eta: float | None = None
    cost: float | None = None
    quality: float | None = None

    def __post_init__(self) -> None:
        eta: object = self.eta
        if isinstance(eta, timedelta):
            object.__setattr__(self, "eta", eta.total_seconds())


@dataclass(frozen=True, slots=True)
class Refusal:
    """A refusal to bid. ``reason`` is a human-readable explanation of up to 500 bytes."""

    reason: str = "refused"


@dataclass(frozen=True, slots=True)
class BidderAnswer:
    """One bidder's answer. ``kind`` is bid, refusal or dead. ``score`` is None if the answer was not ranked."""

    agent: str
    kind: str
    eta: float | None = None
    cost: float | None = None
    quality: float | None = None
    free: int = 0
    reason: str = ""
    #: The success rate of the tasks that this agent won, from 0 to 1 (no known failures). Set only for custom scorers.
    history: float = 1.0
    score: float | None = None


Scorer = Callable[[Sequence[BidderAnswer]], Sequence[float] | Awaitable[Sequence[float]]]


def terms_of(
    capability: str,
    payload: Mapping[str, Any],
    *,
    window: float = 2.0,
    confirm: float = 1.0,
    score: Mapping[str, float] | Scorer | None,
    min_score: float | None = None,
    fallback: str | None,
    deadline: float | None = None,
    keywords: str = "",
) -> dict[str, Any]:
    """Validate the options and return the arguments of `auction_open`, with durations in milliseconds.

    Raises `ConfigError` or `InvalidPayload`.
    """
    capability = check_name(capability, "capability")
    window, confirm = (
        seconds(value, name, least=0.001, most=10**8) for name, value in (("window", window), ("confirm", confirm))
    )
    deadline = None if deadline is None else seconds(deadline, "deadline", least=0.001, most=10**8)
    fallback = "queue" if fallback is None else one_of(fallback, "fallback", ("queue", "wait", "none"))
    if min_score is not None:
        min_score = number(min_score, "min_score", least=-1e15, most=1e15)
    if score is not None and not callable(score) and not isinstance(score, Mapping):
        raise ConfigError(
            f"invalid score={score!r:.80}: expected weights, such as {{'eta': 2, 'cost': 1}}, or a function that "
            "returns a number for each bid"
        )
    weights = dict(score) if isinstance(score, Mapping) else dict(WEIGHTS)
    for term, weight in weights.items():
        number(weight, f"score[{term!r:.40}]", least=0, most=10**6)
        if term not in TERMS:
            raise ConfigError(
                f"invalid score={{{term!r}: {weight!r}}}: bids cannot be scored by {term!r}; expected one of these "
                f"keys: {', '.join(sorted(TERMS))}"
            )
    terms: dict[str, Any] = {
        "capability": capability,
        "payload": codec.encode(dict(payload)),
        "digest": codec.digest(codec.encode(dict(payload), sort=True)),
        "window": int(window * 1000),
        "confirm": int(confirm * 1000),
        "weights": codec.encode(weights),
        "fallback": fallback,
    }
    if min_score is not None:
        terms["min_score"] = repr(float(min_score))
    if deadline is not None:
        terms["deadline"] = int(deadline * 1000)
    if keywords:
        terms[KEYWORDS_FIELD] = keywords
    if unset := unset_of(payload):
        terms[UNSET_FIELD] = unset
    return terms


def waiting_terms(fallback: str | None, bidders: Collection[str] | None) -> dict[str, str]:
    """Return the terms that keep the task for its ``bidders``. An ID stands for its name, which outlives a restart."""
    if fallback == "queue" or bidders is None:
        return {}
    if not bidders:
        return {"fallback": "none"}
    names = {bidder if is_agent_name(bidder) else str(bidder).rpartition(".")[0] for bidder in bidders}
    # Even with "none", the task of a winner that dies goes to the queue.
    return {"fallback": fallback or "wait", f"header.{BIDDERS}": " ".join(sorted(names))}
