"""The parts of an auction: the call, a bid, a refusal, and the answer with its score."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from streammesh.errors import ConfigError
from streammesh.serialization import codec
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import number, one_of, seconds

#: The terms of a score, with the weight of each unless the initiator gives another.
WEIGHTS: Mapping[str, float] = {"eta": 1.0, "cost": 1.0, "quality": 1.0, "history": 1.0}
#: The terms that weights may name.
TERMS = frozenset(("eta", "cost", "quality", "free", "history"))
#: The options of an auction, besides its payload.
OPTIONS = ("bidders", "window", "confirm", "score", "min_score", "fallback", "id", "deadline")
#: The longest id: the id of the work is made of it, and a run's path may come before.
LONGEST_ID = 120


@dataclass(frozen=True, slots=True)
class CallForBids:
    """A call for bids, as a bidder gets it. ``closes`` and ``deadline`` are ms since 1970 by the server's clock;
    ``free`` is how many slots the bidder has free now, ``bidder`` the agent that is asked."""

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
    """An offer: ``eta`` in seconds, ``cost`` and ``quality`` in the mesh's own units; numbers from 0, None for not
    said.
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
    """No offer; ``reason`` is for people (up to 500 bytes)."""

    reason: str = "refused"


@dataclass(frozen=True, slots=True)
class BidderAnswer:
    """The answer of one bidder: ``kind`` is bid, refusal or dead; ``score`` is None where it was not ranked."""

    agent: str
    kind: str
    eta: float | None = None
    cost: float | None = None
    quality: float | None = None
    free: int = 0
    reason: str = ""
    #: The share of the work it had won that went well, 0 to 1 (1: no failure is known); only for scorers.
    history: float = 1.0
    score: float | None = None


Scorer = Callable[[Sequence[BidderAnswer]], Sequence[float] | Awaitable[Sequence[float]]]


def terms_of(
    capability: str,
    payload: Mapping[str, Any],
    *,
    window: float,
    confirm: float,
    score: Mapping[str, float] | Scorer | None,
    min_score: float | None,
    fallback: str,
    deadline: float | None,
) -> dict[str, Any]:
    """The checked arguments of `auction_open`. Seconds become ms. Raises ConfigError, InvalidPayload."""
    capability = check_name(capability, "capability")
    window, confirm = (
        seconds(value, name, least=0.001, most=10**8) for name, value in (("window", window), ("confirm", confirm))
    )
    deadline = None if deadline is None else seconds(deadline, "deadline", least=0.001, most=10**8)
    fallback = one_of(fallback, "fallback", ("queue", "none"))
    if min_score is not None:
        min_score = number(min_score, "min_score", least=-1e15, most=1e15)
    if score is not None and not callable(score) and not isinstance(score, Mapping):
        raise ConfigError(
            f"score={score!r:.80} is not usable: expected weights, such as {{'eta': 2, 'cost': 1}}, or a function of "
            "the bids that gives a number for each"
        )
    weights = dict(score) if isinstance(score, Mapping) else dict(WEIGHTS)
    for term, weight in weights.items():
        number(weight, f"score[{term!r:.40}]", least=0, most=10**6)
        if term not in TERMS:
            raise ConfigError(
                f"score={{{term!r}: {weight!r}}} is not usable: expected weights from 0 for {', '.join(sorted(TERMS))}"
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
    return terms
