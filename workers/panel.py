"""Three Pydantic AI agents answer a question about a folder of documents and vote. A person breaks a tie.

    STREAMMESH_DOCUMENTS=docs streammesh dev --app workers.panel:agent
    streammesh run start panel@2 question="Is voting a distributed consensus protocol?"

Needs the `pydantic-ai` extra. Set `PANEL_MODEL` to a model with tool calls and JSON schema output, such as
`openai:gpt-5`. Without it, the panelists use the script in `scripted_model`, which is not an LLM.
"""

import os
from collections import Counter
from contextlib import suppress
from typing import Any, Literal

import pydantic
import pydantic_ai
from pydantic_ai import NativeOutput
from pydantic_ai.models import Model, infer_model

from streammesh import Agent, Ballot, Message, Reject, Run
from streammesh.integrations.pydantic_ai import MeshDurability, as_tool
from workers import reader, scripted_model
from workers.text.terms import terms

STYLES = {
    "concise": "Prefer the shortest answer that is correct.",
    "thorough": "Prefer the most complete answer.",
    "precise": "Prefer an answer with exact numbers.",
}
BEST = "Which answer is best?"
MAX_TEXT = 20_000  # characters per document, to bound the size of prompts


class Answers(pydantic.BaseModel):
    question: str
    by_panelist: dict[str, str]


class Verdict(pydantic.BaseModel):
    """The panelist who gave the best answer, and why."""

    choice: Literal["concise", "thorough", "precise"]
    reason: str = pydantic.Field(max_length=300)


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


def panelist(name: str, llm: pydantic_ai.Agent[None, str]) -> Agent:
    """Return the role ``name``. Its functions are workflows, so a crash repeats no finished model or tool call."""
    role = Agent(name)
    instructions = f"You are the {name} panelist. {STYLES[name]} Use only the documents, and name your source."

    @role.on("question")
    async def answer(run: Run, message: Message[str]) -> str:
        return (await llm.run(message.payload, instructions=instructions)).output

    @role.votes("best-answer")
    async def vote(run: Run, ballot: Ballot[Answers]) -> Verdict:
        prompt, texts = f"{ballot.question}\n{ballot.payload.model_dump_json()}", ballot.payload.by_panelist
        # The server enforces this schema. A small model would ignore an output tool.
        verdict = (await llm.run(prompt, instructions=instructions, output_type=NativeOutput(Verdict))).output
        # Votes for identical answers count together.
        first = next(option for option in ballot.options if texts[option] == texts[verdict.choice])
        return verdict.model_copy(update={"choice": first})

    return role


person = Agent("person")


@person.votes("tie")
async def break_tie(run: Run, ballot: Ballot[str]) -> str:
    return str(await run.ask(f"{ballot.question}\n{ballot.payload}", options=ballot.options, to="panel"))


def create_agent(model: Model) -> Agent:
    """Return a mesh agent that can do the work of all roles. Run as many copies as you like."""
    agent, roles = Agent("panel"), list(STYLES)
    # The search is a mesh task, so any agent can run it. `read_document` is a step in the calling process.
    search = as_tool(agent.capability("search-documents", timeout=120)(search_documents))
    llm = pydantic_ai.Agent(model, name="panelist", tools=[search, read_document], capabilities=[MeshDurability()])
    for role in (person, *(panelist(name, llm) for name in roles)):
        agent.include(role)

    @agent.workflow("panel", version=2)
    async def panel(run: Run, question: str, wait: float = 86_400) -> dict[str, Any]:
        """Return {answers, votes, winner, decided_by}. `winner` is None if a tie is still open after `wait` seconds."""
        answers = dict((await run.collect("question", question, roles=roles)).responses)
        payload = Answers(question=question, by_panelist=answers)
        decision = await run.vote(BEST, roles, topic="best-answer", roles=roles, payload=payload, hear_all=True)
        result = {"answers": answers, "votes": dict(decision.replies)}
        if decision.decided or decision.invalid:  # A failure is not a tie. `run retry` asks the failed role again.
            return result | {"winner": decision.require(), "decided_by": "vote"}

        lines = [f"The vote is tied on: {question[:500]}"]  # a question holds 16 KiB
        for name, vote in sorted(decision.replies.items()):
            lines += [f"{name}: {answers[name][:800]}", f"  voted for {vote['choice']}: {vote['reason']}"]
        tie = await run.vote(BEST, roles, topic="tie", roles=["person"], payload="\n".join(lines), deadline=wait)
        return result | {"winner": tie.winner, "decided_by": tie.winner and "person"}

    return agent


agent = create_agent(infer_model(os.environ.get("PANEL_MODEL") or scripted_model.MODEL))

if __name__ == "__main__":
    agent.run()
