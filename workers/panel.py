"""Three Pydantic AI agents answer a question about a folder of documents and vote. A person breaks a tie.

    STREAMMESH_DOCUMENTS=docs streammesh dev --app workers.panel:agent
    streammesh run start panel question="Is voting a distributed consensus protocol?"

Needs the `pydantic-ai` extra. Set `PANEL_MODEL` to a model name such as `openai:gpt-5`. Without it, the panelists use
the script in `scripted_model`, which is not an LLM.
"""

import asyncio
import json
import os
from collections import Counter
from contextlib import suppress
from enum import StrEnum
from typing import Any

import pydantic_ai
from pydantic_ai.models import Model

from streammesh import Agent, Ballot, Reject, Run
from streammesh.integrations.pydantic_ai import MeshDurability, as_tool
from workers import reader, scripted_model
from workers.text.terms import terms

STYLES = {
    "concise": "Prefer the shortest answer that is correct.",
    "thorough": "Prefer the most complete answer.",
    "precise": "Prefer an answer with exact numbers.",
}
MAX_TEXT = 20_000  # characters per document, to bound the size of prompts


class Panelist(StrEnum):
    """The panelist who gave the best answer."""

    CONCISE = "concise"
    THOROUGH = "thorough"
    PRECISE = "precise"


def search_documents(query: str) -> list[str]:
    """Return the paths of up to five documents that match the query, best first."""
    wanted, scores = set(terms(query)), {}
    for path in reader.list_documents(".")["documents"]:
        with suppress(pydantic_ai.ModelRetry):  # skip unreadable files
            if found := Counter(term for term in terms(read_document(path)) if term in wanted):
                scores[path] = (len(found), min(found.values()))
    return sorted(scores, key=scores.__getitem__, reverse=True)[:5]


def read_document(path: str) -> str:
    """Return the text of a document."""
    try:
        return str(reader.read_document(path)["text"][:MAX_TEXT])
    except Reject as error:
        raise pydantic_ai.ModelRetry(str(error)) from None  # lets the model try another path


def instructions(name: str) -> str:
    return f"You are the {name} panelist. {STYLES[name]} Use only the documents, and name your source."


def ballot_prompt(question: str, answers: dict[str, str]) -> str:
    return json.dumps({"task": "Vote for the best answer.", "question": question, "answers": answers})


def voter(name: str, model: Model | str) -> Agent:
    """Return the role ``name``. It has one ballot, however many processes include it."""
    role = Agent(name)
    # A ballot is one task, so its tools are plain functions.
    llm = pydantic_ai.Agent(model, instructions=instructions(name), tools=[search_documents, read_document])

    @role.votes("best-answer", retries=3, timeout=600)
    async def vote(ballot: Ballot) -> str:
        choice = (await llm.run(ballot_prompt(**ballot.payload), output_type=Panelist)).output
        answers = ballot.payload["answers"]
        # Votes for identical answers count together.
        return next(option for option in ballot.options if answers[option] == answers[choice])

    return role


def create_agent(model: Model | str) -> Agent:
    """Return a mesh agent that can do the work of all three panelists. Run as many copies as you like."""
    agent = Agent("panel")
    # The search is a mesh task, so any agent can run it. `read_document` is a step in the calling process.
    search = as_tool(agent.capability("search-documents", timeout=120)(search_documents))
    panelists = {
        name: pydantic_ai.Agent(
            model,
            name=name,
            instructions=instructions(name),
            tools=[search, read_document],
            capabilities=[MeshDurability()],  # journals each model request and tool call
        )
        for name in STYLES
    }
    for name in STYLES:
        agent.include(voter(name, model))

    @agent.workflow("panel-answer")
    async def answer(run: Run, panelist: str, question: str) -> str:
        return (await panelists[panelist].run(question)).output

    @agent.workflow("panel")
    async def panel(run: Run, question: str, wait: float = 86_400) -> dict[str, Any]:
        """Return {answers, votes, winner, decided_by}. `winner` is None if a tie is still open after `wait` seconds."""
        # Each answer is a child run, so the answers can be written in different processes.
        texts = await asyncio.gather(*(run.child("panel-answer", panelist=name, question=question) for name in STYLES))
        answers = dict(zip(STYLES, texts, strict=True))

        if run.patched("vote-by-roles"):
            roles, payload = list(STYLES), {"question": question, "answers": answers}
            decision = await run.vote(
                "Best answer?", roles, topic="best-answer", roles=roles, quorum=3, payload=payload
            )
            if decision.ballots < len(roles) or decision.choices is None:
                raise RuntimeError(f"the vote ended as {decision.outcome}: {dict(decision.invalid)}")
            votes, winner = {name: decision.choices[name][0] for name in roles}, decision.winner
        else:  # runs of release 0.5 have these model calls in their journals
            prompt = ballot_prompt(question, answers)
            choices = await asyncio.gather(*(llm.run(prompt, output_type=Panelist) for llm in panelists.values()))
            votes = {name: choice.output.value for name, choice in zip(STYLES, choices, strict=True)}
            support = Counter(answers[choice] for choice in votes.values())
            winner = next((choice for choice in votes.values() if support[answers[choice]] > 1), None)
        result = {"answers": answers, "votes": votes}
        if winner:
            return result | {"winner": winner, "decided_by": "vote"}

        shown = "\n".join(f"{name}: {text[:800]}" for name, text in answers.items())  # a question holds 16 KiB
        try:
            tie = f"The vote is tied. Which answer is best?\n{question[:800]}\n{shown}"
            winner = await run.ask(tie, options=list(answers), to="panel", timeout=wait)
        except TimeoutError:
            return result | {"winner": None, "decided_by": None}
        return result | {"winner": winner, "decided_by": "person"}

    return agent


agent = create_agent(os.environ.get("PANEL_MODEL") or scripted_model.MODEL)

if __name__ == "__main__":
    agent.run()
