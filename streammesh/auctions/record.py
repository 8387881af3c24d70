"""The stored record of an auction."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from streammesh.auctions.bid import BidderAnswer
from streammesh.serialization.large_reference import decode_field

#: The final states of an auction.
ENDED = frozenset(("done", "failed", "cancelled", "expired", "no_bids", "all_refused"))


@dataclass(frozen=True, slots=True)
class AuctionRecord:
    """An auction as stored in Redis. ``fields`` holds the raw hash fields, and ``bids`` the answers, best first."""

    id: str
    fields: Mapping[str, str]
    bids: tuple[BidderAnswer, ...] = field(default=())

    @property
    def state(self) -> str:
        """The current state.

        An active auction is open, deciding, awarded, working or queued. The final states are done, failed, cancelled,
        expired, no_bids and all_refused.
        """
        return self.fields.get("state", "")

    @property
    def ended(self) -> bool:
        """Whether the auction is in a final state."""
        return self.state in ENDED

    @property
    def capability(self) -> str:
        """The capability of the auctioned task."""
        return self.fields.get("capability", "")

    @property
    def winner(self) -> str:
        """The agent that received the latest award, or '' if the task went to the capability's queue."""
        return self.fields.get("winner", "")

    @property
    def reason(self) -> str:
        """Why no bid won, if none did: no_bids, all_refused, no_acceptable_bid, nobody_confirmed or deadline."""
        return self.fields.get("reason", "")

    @property
    def bidders(self) -> tuple[str, ...]:
        """The agents that were invited to bid."""
        return tuple(self.fields.get("bidders", "").split())

    @property
    def result(self) -> Any:
        """The task's result, or None if there is no result yet."""
        return decode_field(self.fields["result"], "result", "Auction.result()") if "result" in self.fields else None

    @property
    def error(self) -> str:
        """The error message, or '' if the auction succeeded or has not ended."""
        return self.fields.get("error", "")

    @property
    def task(self) -> str:
        """The task ID. The task exists once it has been confirmed or queued."""
        return f"{self.id}/work"


def bidder_of(agent: str, answer: Mapping[str, Any], scores: Mapping[str, float]) -> BidderAnswer:
    """Build a `BidderAnswer` from an agent's stored answer."""
    return BidderAnswer(
        agent,
        answer["kind"],
        answer.get("eta"),
        answer.get("cost"),
        answer.get("quality"),
        int(answer.get("free", 0)),
        answer.get("reason", ""),
        score=scores.get(agent),
    )
