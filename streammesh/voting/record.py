"""The record of a vote, and its recount from the audit."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from streammesh.serialization import codec
from streammesh.voting import tally
from streammesh.voting.decision import Decision
from streammesh.wire.times import iso


@dataclass(frozen=True, slots=True)
class VoteRecord:
    """A vote as it is in the server: its hash, the ballots in words, and the audit, oldest first."""

    id: str
    fields: Mapping[str, str]
    ballots: Mapping[str, str]
    audit: tuple[Mapping[str, str], ...]

    @property
    def state(self) -> str:
        """open or closed."""
        return self.fields["state"]

    @property
    def method(self) -> str:
        """As in `Mesh.vote`; `collect` for a collection of answers."""
        return self.fields["method"]

    @property
    def options(self) -> tuple[str, ...]:
        """The options, in their order."""
        return tuple(self.fields[f"option.{n}"] for n in range(1, int(self.fields["options"]) + 1))

    @property
    def electorate(self) -> tuple[tuple[str, int], ...]:
        """The voters, each with its weight."""
        words = self.fields["electorate"].split()
        return tuple((agent, int(weight)) for agent, weight in zip(words[::2], words[1::2], strict=True))

    @property
    def decision(self) -> Decision | None:
        """None while it is open, and for a collection of answers."""
        if "result" not in self.fields or self.method == "collect":
            return None
        return Decision.of(codec.decode(self.fields["result"], what="decision"), self.options)

    def shown(self, words: str) -> str:
        """A ballot for people: options by their text."""
        kind, _, rest = words.partition(" ")
        if kind == "veto":
            return f"veto {self.options[int(rest) - 1]}"
        return ", ".join(self.options[int(n) - 1] for n in words.split()) if kind.isdigit() else words


@dataclass(frozen=True, slots=True)
class Recount:
    """A vote counted again from its audit, ballot by ballot, and what the record says."""

    outcome: str
    winner: str | None
    support: int
    record: Decision

    @property
    def agrees(self) -> bool:
        """Whether the recount comes to the recorded outcome."""
        return (self.outcome, self.winner, self.support) == (
            self.record.outcome,
            self.record.winner,
            self.record.support,
        )


def _recounted(record: VoteRecord, said: Decision) -> Recount:
    rules = tally.Rules.of_fields(
        {**record.fields, "round": "1", "eligible": " ".join(map(str, range(1, len(record.options) + 1)))}
    )
    ballots: dict[str, str] = {}
    cancelled = False
    for entry in record.audit:
        match entry["type"]:
            case "ballot":
                ballots[entry["agent"]] = entry["ballot"]
            case "dead":
                ballots[entry["agent"]] = "dead"
            case "runoff":
                ballots = {agent: words for agent, words in ballots.items() if words == "dead"}
                rules = tally.Rules.of_fields({**record.fields, "round": "2", "eligible": entry["eligible"]})
            case "close":
                cancelled = entry["outcome"] == "cancelled"
    electorate = record.electorate
    standing = tally.stand(rules, electorate, ballots)
    # Only the time is taken from the record: whether the vote was closed after its deadline.
    late = said.at >= iso(int(record.fields["deadline"]))
    verdict = tally.judge(rules, electorate, ballots, final=late)
    if cancelled:
        verdict = tally.Verdict("cancelled", 0, "")
    outcome, winner = (verdict.outcome, verdict.winner) if verdict else ("open", 0)
    support = standing.support.get(winner, 0) if winner else standing.best
    return Recount(outcome, record.options[winner - 1] if winner else None, support, said)
