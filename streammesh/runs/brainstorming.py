"""A ready-made workflow in which agents solve a problem together: brainstorm, critique, vote and implement.

    agent.workflow("solve")(solve)
    run = await mesh.start("solve", problem={"goal": "…"}, implement="build")

Agents take part through these declarations:

    @agent.on("brainstorm")          {problem} -> an idea (any JSON), or None
    @agent.on("critique")            {problem, ideas: [{id, author, idea}]} -> a critique (any JSON)
    @agent.votes("solve")            a ballot of idea IDs, with the payload {problem, ideas, critiques}
    @agent.capability("build")       {problem, idea, critiques} -> the result

Each phase is journaled, so after a crash the run resumes after the last completed phase. A phase's input does not
change once agents have been asked, and the result includes its hash. Callers can catch the errors raised here in a
replay, so their texts must not change.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import Any

from streammesh.errors import VoteError
from streammesh.runs.run import Run
from streammesh.serialization import codec
from streammesh.tasks.chosen_agent import Preferred
from streammesh.voting.motion import DEFAULT_DEADLINE, VoteOptions
from streammesh.voting.scatter_gather import Collected, as_cause


async def solve(
    run: Run,
    problem: Any,
    *,
    roles: list[str] | None = None,
    brainstorm: str = "brainstorm",
    critique: str | None = "critique",
    topic: str = "solve",
    implement: str | None = None,
    at_least: int = 1,
    critiques: int = 1,
    timeout: float = DEFAULT_DEADLINE,
    stall: float | None = None,
    method: str = "plurality",
    tie: str = "hash",
    quorum: int | None = None,
    own: bool = False,
) -> dict[str, Any]:
    """Solve ``problem`` with all participating agents. Declare it as a workflow, or call it from your own workflow.

    - ``roles``: the agent names that take part in every phase. Authors and the owner are then roles, and there is no
      ``timeout`` unless you pass one. Without ``roles``, each live process takes part.
    - ``brainstorm``, ``critique``: the message types of those phases. ``critique=None`` skips the critique.
    - ``topic``: the topic of the vote. ``method``, ``tie`` and ``quorum`` are as in `Run.vote`. Like the other phases,
      the vote continues without missing roles, unless it needs unanimity. By default, more than half must vote.
    - ``implement``: the capability that implements the winning idea. With None, the idea is the result.
    - ``at_least``, ``critiques``: the minimum numbers of ideas and critiques.
    - ``timeout``, ``stall``: a phase ends when every agent has answered or died, or after ``timeout`` seconds. Once
      there are enough answers, it also ends ``stall`` seconds after the latest one.
    - ``own``: whether an agent may vote for its own idea.

    Returns a dict with ``idea``, ``ideas``, ``critiques``, ``owner``, ``result`` and ``phases``. Each idea has ``id``,
    ``author`` and ``idea``. ``owner`` is the agent that was given the implementation: the idea's author, if that agent
    offers the capability. If the owner dies, another agent takes over. Each phase has its name (``phase``), the hash of
    its ``inputs``, the agent lists ``asked``, ``answered``, ``silent`` and ``dead``, and ``refused`` with reasons.

    Raises TooFewAnswers, StepFailed if there is no agent to ask, or VoteError if there is no idea or no decision.
    """
    phases: list[dict[str, Any]] = []

    async def collect(phase: str, type: str, payload: dict[str, Any], at_least: int) -> list[tuple[str, Any]]:
        """Ask all agents, and return the (agent, answer) pairs whose answer is not None."""
        run.set_status(phase=phase)
        collected = await run.collect(type, payload, roles=roles, at_least=at_least, timeout=timeout, stall=stall)
        phases.append({"phase": phase, "inputs": _input_hash(payload), **_participation(collected)})
        return [(agent, answer) for agent, answer in collected.responses if answer is not None]

    answers = await collect("brainstorm", brainstorm, {"problem": problem}, at_least)
    ideas = [{"id": f"idea-{n}", "author": author, "idea": idea} for n, (author, idea) in enumerate(answers, 1)]
    if not ideas:
        # Open runs may have passed this text to a step, so do not reword it.
        raise VoteError(f"solving {run.id}: all who were asked answered, and none had an idea")
    responses: list[tuple[str, Any]] = []
    if critique is not None:
        responses = await collect("critique", critique, {"problem": problem, "ideas": ideas}, critiques)
    remarks = [{"author": author, "said": text} for author, text in responses]
    material = {"problem": problem, "ideas": ideas, "critiques": remarks}
    if quorum is None and roles and method != "unanimity" and not isinstance(roles, Mapping):
        # The earlier phases have continued without the missing roles, whose ideas could also have won.
        quorum = len(roles) // 2 + 1
    rules = VoteOptions(topic=topic, method=method, tie=tie, quorum=quorum, deadline=timeout)
    chosen = await _vote_phase(run, phases, material, rules, roles, own=own)
    owner, result = await _implement_phase(run, phases, material, chosen, implement, by_roles=roles is not None)
    return {"idea": chosen, "ideas": ideas, "critiques": remarks, "owner": owner, "result": result, "phases": phases}


async def _vote_phase(
    run: Run,
    phases: list[dict[str, Any]],
    material: dict[str, Any],
    rules: VoteOptions,
    roles: list[str] | None,
    *,
    own: bool,
) -> dict[str, Any]:
    """Hold the vote, and return the winning idea."""
    run.set_status(phase="vote")
    ideas: list[dict[str, Any]] = material["ideas"]
    if len(ideas) == 1:
        return ideas[0]
    barred = {} if own else {str(idea["author"]): [str(idea["id"])] for idea in ideas}
    options = [str(idea["id"]) for idea in ideas]
    rules["payload"], rules["barred"] = material, barred
    decision = await run.vote("Which idea is to be implemented?", options, roles=roles, **rules)
    phases.append(
        {
            "phase": "vote",
            "inputs": _input_hash(material),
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
        # Open runs may have passed this text to a step, so do not reword it.
        error = VoteError(f"solving {run.id}: the vote {decision.id} came to {decision.outcome} ({decision.reason})")
        run.blame(error, run.last_path)
        raise error from as_cause(decision.invalid)
    return next(idea for idea in ideas if idea["id"] == decision.winner)


async def _implement_phase(
    run: Run,
    phases: list[dict[str, Any]],
    material: dict[str, Any],
    chosen: dict[str, Any],
    implement: str | None,
    *,
    by_roles: bool,
) -> tuple[str, Any]:
    """Implement the idea, and return the owner and the result. Without a capability, return '' and the idea."""
    if implement is None:
        return "", chosen["idea"]
    run.set_status(phase="implement")
    work = {"problem": material["problem"], "idea": chosen["idea"], "critiques": material["critiques"]}
    candidates = await run.agents(implement)
    author = str(chosen["author"])
    if by_roles:
        owner = author if any(id.rpartition(".")[0] == author for id in candidates) else ""
    else:
        owner = author if author in candidates else run.random().choice(candidates) if candidates else ""
    phases.append({"phase": "implement", "inputs": _input_hash(work), "owner": owner})
    return owner, await run.call(implement, work, to=Preferred(owner) if owner else None)


def _participation(collected: Collected) -> dict[str, Any]:
    """List the agents that were asked, that answered, and that did not."""
    answered = [agent for agent, _ in collected.responses]
    absent = {"silent": list(collected.silent), "dead": list(collected.dead), "refused": dict(collected.refused)}
    asked = sorted([*answered, *collected.silent, *collected.dead, *collected.refused])
    return {"asked": asked, "answered": answered, **absent, "reason": collected.reason}


def _input_hash(inputs: dict[str, Any]) -> str:
    """Return a hash of the inputs that is the same on every agent."""
    return sha256(codec.encode(inputs, sort=True)).hexdigest()[:16]
