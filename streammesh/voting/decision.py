"""The decision of a vote."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True)
class Decision:
    """The decision of a vote. Sums of weights: ``support`` of the winner (or of the leading option), ``basis`` by
    which it is measured, ``cast``, ``electorate``, ``margin`` over the next option; numbers of agents: ``voters``,
    ``ballots`` (abstentions too).

    ``outcome`` is decided, tie, no_quorum, no_majority or cancelled; ``tally`` option ->
    support, None where it was excluded.
    """

    id: str
    outcome: str
    winner: str | None
    support: int
    basis: int
    cast: int
    electorate: int
    margin: int
    tally: Mapping[str, int | None]
    voters: int
    ballots: int
    silent: tuple[str, ...]
    dead: tuple[str, ...]
    invalid: Mapping[str, str]
    closed_by: str
    reason: str
    round: int = 1
    at: str = field(default="", compare=False)

    @property
    def decided(self) -> bool:
        """Whether an option has won."""
        return self.outcome == "decided"

    @property
    def turnout(self) -> float:
        """Share of the voters that voted, 0 to 1; abstaining is voting."""
        return self.ballots / self.voters

    @property
    def confidence(self) -> float:
        """Support by basis, 0 to 1: how far the voters agreed, not how likely they are right."""
        return self.support / self.basis if self.basis else 0.0

    @staticmethod
    def of(said: Mapping[str, Any], options: Sequence[str]) -> Decision:
        """The decision in the result of a closed vote."""
        rest = {
            name: said[name]
            for name in (
                "id",
                "outcome",
                "winner",
                "support",
                "basis",
                "cast",
                "electorate",
                "margin",
                "voters",
                "ballots",
                "closed_by",
                "reason",
                "round",
                "at",
            )
        }
        return Decision(
            **rest,
            tally=dict(zip(options, said["tally"], strict=True)),
            silent=tuple(said["silent"]),
            dead=tuple(said["dead"]),
            invalid=dict(said["invalid"]),
        )
