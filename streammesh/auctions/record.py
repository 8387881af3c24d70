"""The record of an auction, as read from the server."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from streammesh.auctions.bid import BidderAnswer
from streammesh.serialization import codec

#: States in which an auction is over.
ENDED = frozenset(("done", "failed", "cancelled", "expired", "no_bids", "all_refused"))


@dataclass(frozen=True, slots=True)
class AuctionRecord:
    """An auction as the server has it. ``fields`` holds every field as text, ``bids`` the answers, best first."""

    id: str
    fields: Mapping[str, str]
    bids: tuple[BidderAnswer, ...] = field(default=())

    @property
    def state(self) -> str:
        """open, deciding, awarded, working, queued; or at its end done, failed, cancelled, expired, no_bids,
        all_refused.
        """
        return self.fields.get("state", "")

    @property
    def ended(self) -> bool:
        """Whether its state is final."""
        return self.state in ENDED

    @property
    def capability(self) -> str:
        """The capability that the work needs."""
        return self.fields.get("capability", "")

    @property
    def winner(self) -> str:
        """The agent to which it was awarded last; '' when the work went to the capability's queue."""
        return self.fields.get("winner", "")

    @property
    def reason(self) -> str:
        """Why nobody took it, where nobody did: no_bids, all_refused, no_acceptable_bid, nobody_confirmed, deadline."""
        return self.fields.get("reason", "")

    @property
    def bidders(self) -> tuple[str, ...]:
        """The agents that were asked."""
        return tuple(self.fields.get("bidders", "").split())

    @property
    def result(self) -> Any:
        """The result of the work; None while there is none."""
        return codec.decode(self.fields["result"], what="result") if "result" in self.fields else None

    @property
    def error(self) -> str:
        """Why the work was not done; '' where it was, or is not over."""
        return self.fields.get("error", "")

    @property
    def task(self) -> str:
        """The id of the task that does the work, once it is confirmed or queued."""
        return f"{self.id}/work"


def bidder_of(agent: str, said: Mapping[str, Any], scores: Mapping[str, float]) -> BidderAnswer:
    """The answer ``said`` of ``agent`` as it is in the server."""
    return BidderAnswer(
        agent,
        said["kind"],
        said.get("eta"),
        said.get("cost"),
        said.get("quality"),
        int(said.get("free", 0)),
        said.get("reason", ""),
        score=scores.get(agent),
    )
