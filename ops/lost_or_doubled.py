"""Audits the journals of a run and its descendants for steps that were lost or recorded twice."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Self

from streammesh import Mesh
from streammesh.auctions.bid import LONGEST_ID
from streammesh.runs.child_ids import child_id

OUTCOMES = ("done", "failed", "fired")
COMMANDS = ("call", "child", "timer", "vote", "collect", "auction")
#: Commands that involve several agents -> their label in the report.
COLLABORATIONS = {"collect": "brainstorms", "vote": "votes"}


@dataclass(slots=True)
class Audit:
    """The result of an audit. ``lost`` and ``doubled`` hold one message for each problem."""

    runs: int = 0
    steps: int = 0
    takeovers: int = 0
    lost: list[str] = field(default_factory=list)
    doubled: list[str] = field(default_factory=list)
    #: A condensed journal of the top-level run.
    timeline: list[str] = field(default_factory=list)
    #: Kind of collaboration (brainstorms, votes, auctions) -> outcome -> count.
    outcomes: dict[str, Counter[str]] = field(default_factory=dict)

    @classmethod
    async def read(cls, mesh: Mesh, id: str) -> Self:
        """Audit the run ``id`` and all of its descendants."""
        audit = cls()
        takeovers = await read_takeovers(mesh)
        audit.takeovers = sum(map(len, takeovers.values()))
        pending, auctions = [id], []
        while pending:
            run = pending.pop()
            journal = await mesh.run(run).history()
            audit.check(run, journal)
            pending += [record["run"] for record in journal if record["what"] == "child"]
            auctions += [
                child_id(run, record["path"], journal[0]["life"], longest=LONGEST_ID)
                for record in journal
                if record["what"] == "auction"
            ]
            if run == id:
                audit.timeline = condense(journal, takeovers.get(id, []))
        if auctions:
            audit.outcomes["auctions"] = await auction_outcomes(mesh, auctions)
        return audit

    def check(self, run: str, journal: list[dict[str, Any]]) -> None:
        """Add one run. Each command must have exactly one outcome, and the run must end exactly once."""
        self.runs += 1
        commands = {record["path"]: record for record in journal if record["what"] in COMMANDS}
        outcomes = Counter(record["of"] for record in journal if record["what"] in OUTCOMES)
        local_steps = Counter(record["path"] for record in journal if record["what"] == "step")
        self.steps += len(commands) + len(local_steps)
        for record in journal:
            label = COLLABORATIONS.get(commands.get(record.get("of", ""), {}).get("what", ""))
            if label and record["what"] == "done":
                self.outcomes.setdefault(label, Counter())[describe_outcome(record["result"])] += 1
        self.lost += [f"{run}: {path} has no outcome" for path in commands if not outcomes[path]]
        self.doubled += [f"{run}: {path} has {n} outcomes" for path, n in (outcomes + local_steps).items() if n > 1]
        ends = sum(record["what"] == "end" for record in journal)
        if not ends:
            self.lost.append(f"{run}: the run has not ended")
        elif ends > 1:
            self.doubled.append(f"{run}: the run ended {ends} times")


def describe_outcome(result: dict[str, Any]) -> str:
    """Describe the result of `run.vote` or `run.collect`."""
    if "answers" not in result:
        return str(result["outcome"]).replace("_", " ")
    missing = len(result["dead"]) + len(result["silent"]) + len(result["invalid"])
    return f"{missing} of {result['voters']} did not answer" if missing else "all agents answered"


async def auction_outcomes(mesh: Mesh, ids: list[str]) -> Counter[str]:
    """Count the auctions by outcome."""
    counts: Counter[str] = Counter()
    reads = [("HMGET", mesh.keys.auction(id), "winner", "award", "reason") for id in ids]
    for winner, award, reason in await mesh.store.commands(reads):
        awarded = "awarded again" if award and int(award) > 1 else "awarded"
        counts[awarded if winner else f"sent to the queue ({reason})"] += 1
    return counts


async def read_takeovers(mesh: Mesh) -> dict[str, list[tuple[str, str]]]:
    """Run ID -> [(time, the agent that died while executing the run)], from the event stream."""
    takeovers: dict[str, list[tuple[str, str]]] = {}
    reads = [("XRANGE", mesh.keys.events(shard), "-", "+") for shard in range(mesh.keys.shards)]
    for reply in await mesh.store.commands(reads):
        for _, flat in reply:
            event = dict(zip(flat[::2], flat[1::2], strict=True))
            if event["type"] == "run.reclaimed":
                takeovers.setdefault(event["run"], []).append((event["at"], event["agent"]))
    return takeovers


def condense(journal: list[dict[str, Any]], takeovers: Iterable[tuple[str, str]]) -> list[str]:
    """One line for each group of consecutive records with the same command name, and one for each takeover."""
    names = {record["path"]: record["name"] for record in journal if record["what"] in COMMANDS}
    deaths = sorted(takeovers)
    groups: list[tuple[str, str, Counter[str]]] = []
    at = ""
    for record in journal:
        at = record.get("at", at)  # A command has no timestamp. It was issued when the previous outcome arrived.
        while deaths and at > deaths[0][0]:
            when, agent = deaths.pop(0)
            groups.append((when, f"* {agent} died; another agent replays the journal and continues", Counter()))
        what, of = record["what"], record.get("of", "")
        name = f"{what} {record.get('workflow') or record.get('state') or record.get('name', '')}".rstrip()
        name = names.get(of) or (record["name"] if what in COMMANDS else name)
        if not groups or groups[-1][1] != name:
            groups.append((at, name, Counter()))
        groups[-1][2]["finished" if of else "started" if what in COMMANDS else ""] += 1
    return [format_group(*group) for group in groups]


def format_group(at: str, name: str, counts: Counter[str]) -> str:
    """The time of day, the name and the counts of one group."""
    totals = ", ".join(f"{counts[word]:,} {word}" for word in ("started", "finished") if counts[word])
    return f"{at[11:23]:12}  {name}" + (f": {totals}" if totals else "")
