"""Solving a problem together: brainstorm, critique, vote, implement; a workflow that no crash can stop.

    agent.workflow("solve")(solve)                                  # any agent may execute it
    run = await mesh.start("solve", problem={"goal": "…"}, implement="build")

Agents take part by these declarations:

    @agent.on("brainstorm")          {problem} -> an idea (any JSON), or None for none
    @agent.on("critique")            {problem, ideas: [{id, author, idea}]} -> the critique (any JSON)
    @agent.votes("solve")            a ballot: its options are ids of ideas, its payload is {problem, ideas, critiques}
    @agent.capability("build")       {problem, idea, critiques} -> the result

Each phase is one step of the run, so the agent that takes over the run goes on behind the last phase that was closed.
The input of a phase does not change once its agents were asked: its hash stands in the result.
"""

from __future__ import annotations

from functools import partial
from hashlib import sha256
from typing import Any

from streammesh.errors import VoteError
from streammesh.runs.run import Run
from streammesh.serialization import codec
from streammesh.voting.motion import VoteOptions
from streammesh.voting.scatter_gather import Collected


async def solve(
    run: Run,
    problem: Any,
    *,
    brainstorm: str = "brainstorm",
    critique: str | None = "critique",
    topic: str = "solve",
    implement: str | None = None,
    at_least: int = 1,
    critiques: int = 1,
    timeout: float = 30.0,
    stall: float | None = None,
    method: str = "plurality",
    tie: str = "hash",
    quorum: int | None = None,
    own: bool = False,
) -> dict[str, Any]:
    """Solve ``problem`` with all agents that take part; may also be called in a workflow of your own.

    ``brainstorm`` and ``critique`` are message types (critique=None: no such phase), ``topic`` that of the vote,
    ``implement`` a capability (None: the idea is the result). ``at_least`` ideas and ``critiques`` have to come; a
    phase ends when all have answered or died, ``stall`` seconds after the last of enough answers, or after ``timeout``
    seconds. ``own=False``: nobody may choose its own idea. ``method``, ``tie`` and ``quorum`` as for `Run.vote`.

    Returns {idea, ideas, critiques, owner, result, phases}. An idea is {id, author, idea}; ``owner`` is the agent that
    got the task to implement it: its author, where that agent offers the capability (should the owner die, another one
    that offers it does the work). A phase is {phase, inputs: a hash, asked, answered, silent, dead, refused, …}, the
    middle four as lists of agents, refused with reasons.
    Raises TooFewAnswers, StepFailed (nobody to ask), VoteError when the vote comes to no decision.
    """
    phases: list[dict[str, Any]] = []
    gathered = partial(_gathered, run, phases, timeout, stall)
    answers = await gathered("brainstorm", brainstorm, {"problem": problem}, at_least)
    ideas = [{"id": f"idea-{n}", "author": author, "idea": idea} for n, (author, idea) in enumerate(answers, 1)]
    if not ideas:
        raise VoteError(f"solving {run.id}: all who were asked answered, and none had an idea")
    said: list[tuple[str, Any]] = []
    if critique is not None:
        said = await gathered("critique", critique, {"problem": problem, "ideas": ideas}, critiques)
    remarks = [{"author": author, "said": text} for author, text in said]
    papers = {"problem": problem, "ideas": ideas, "critiques": remarks}
    rules = VoteOptions(topic=topic, method=method, tie=tie, quorum=quorum, deadline=timeout)
    chosen = await _chosen(run, phases, papers, rules, own=own)
    owner, result = await _implemented(run, phases, papers, chosen, implement)
    return {"idea": chosen, "ideas": ideas, "critiques": remarks, "owner": owner, "result": result, "phases": phases}


async def _gathered(
    run: Run,
    phases: list[dict[str, Any]],
    timeout: float,
    stall: float | None,
    phase: str,
    type: str,
    payload: dict[str, Any],
    least: int,
) -> list[tuple[str, Any]]:
    """One phase in which all are asked: (agent, answer) of those who had one."""
    run.set_status(phase=phase)
    got = await run.collect(type, payload, at_least=least, timeout=timeout, stall=stall)
    phases.append({"phase": phase, "inputs": hashed(payload), **heard(got)})
    return [(agent, said) for agent, said in got.responses if said is not None]


async def _chosen(
    run: Run, phases: list[dict[str, Any]], papers: dict[str, Any], rules: VoteOptions, *, own: bool
) -> dict[str, Any]:
    """The idea that the vote is for."""
    run.set_status(phase="vote")
    ideas: list[dict[str, Any]] = papers["ideas"]
    if len(ideas) == 1:
        return ideas[0]
    barred = {} if own else {str(idea["author"]): [str(idea["id"])] for idea in ideas}
    options = [str(idea["id"]) for idea in ideas]
    rules["payload"], rules["barred"] = papers, barred
    decision = await run.vote("Which idea is to be implemented?", options, **rules)
    phases.append(
        {
            "phase": "vote",
            "inputs": hashed(papers),
            "vote": decision.id,
            "outcome": decision.outcome,
            "winner": decision.winner,
            "support": decision.support,
            "of": decision.cast,
            "silent": list(decision.silent),
            "dead": list(decision.dead),
            "refused": dict(decision.invalid),
            "reason": decision.reason,
        }
    )
    if decision.winner is None:
        raise VoteError(f"solving {run.id}: the vote {decision.id} came to {decision.outcome} ({decision.reason})")
    return next(idea for idea in ideas if idea["id"] == decision.winner)


async def _implemented(
    run: Run, phases: list[dict[str, Any]], papers: dict[str, Any], chosen: dict[str, Any], implement: str | None
) -> tuple[str, Any]:
    """The agent that got the task to implement the idea, and the result; without such a task '' and the idea."""
    if implement is None:
        return "", chosen["idea"]
    run.set_status(phase="implement")
    work = {"problem": papers["problem"], "idea": chosen["idea"], "critiques": papers["critiques"]}
    able = await run.agents(implement)
    author = str(chosen["author"])
    owner = author if author in able else run.random().choice(able) if able else ""
    phases.append({"phase": "implement", "inputs": hashed(work), "owner": owner})
    return owner, await run.call(implement, work, to=owner or None)


def heard(got: Collected) -> dict[str, Any]:
    """The agents that were asked, that answered, and that did not."""
    answered = [agent for agent, _ in got.responses]
    absent = {"silent": list(got.silent), "dead": list(got.dead), "refused": dict(got.refused)}
    asked = sorted([*answered, *got.silent, *got.dead, *got.refused])
    return {"asked": asked, "answered": answered, **absent, "reason": got.reason}


def hashed(inputs: dict[str, Any]) -> str:
    """A hash that is the same for the same inputs, on every agent."""
    return sha256(codec.encode(inputs, sort=True)).hexdigest()[:16]
