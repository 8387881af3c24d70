"""An open LangGraph run, votes with a named veto, and a run with accepted changes. Every release since 0.8 can run it.

`python reviews_app.py start URL` leaves open work. `finish` completes that work, and prints the results.
Add new workflows freely, but do not change the existing ones.
"""

import asyncio
import json
import logging
import sys

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt

from streammesh import Agent, Ballot, Mesh, Run, idempotency_key
from streammesh.integrations.langgraph import run_graph
from tests.releases.stored_meshes import NAMESPACE
from tests.support.eventually import eventually
from tests.support.library import reaches, waits_for
from tests.support.serving import serving

OPEN_RUNS = ("support", "vetoed", "allowed", "letter")
#: The calls of models, tools, steps and tasks in this process.
called: list[str] = []


class Clerk(BaseChatModel):
    """Calls each tool once, and then answers with their results."""

    _llm_type = "clerk"

    def _generate(self, messages, *_, **__):
        results = [message.text for message in messages if message.type == "tool"]
        called.append(f"model {len(results)}")
        calls = [{"name": name, "args": {"order": 7}, "id": name} for name in ("look_up", "refund")[len(results) :]]
        usage = {"input_tokens": 10 + len(results), "output_tokens": 2, "total_tokens": 12 + len(results)}
        reply = AIMessage("" if calls else " | ".join(results), tool_calls=calls[:1], usage_metadata=usage)
        return ChatResult(generations=[ChatGeneration(message=reply)])


def look_up(order: int) -> str:
    """Look up an order."""
    called.append("look_up")
    return f"found {idempotency_key()}"


def refund(order: int) -> str:
    """Refund an order."""
    answer = interrupt({"question": f"Refund order {order}?", "options": ["yes", "no"]})
    called.append("refund")
    return f"{answer} {idempotency_key()}"


async def respond(state: MessagesState) -> dict:
    return {"messages": [await Clerk().ainvoke(state["messages"])]}


def support_graph():
    graph = StateGraph(MessagesState).add_node(respond).add_node("tools", ToolNode([look_up, refund]))
    graph.add_edge(START, "respond").add_conditional_edges("respond", tools_condition).add_edge("tools", "respond")
    return graph.compile()


def draft(greeting: str) -> str:
    called.append(f"draft {greeting}")
    return f"{greeting} {idempotency_key()}"


def make_desk(greeting: str) -> Agent:
    desk, graph = Agent("desk", gossip=False), support_graph()

    @desk.workflow("support")
    async def support(run: Run) -> str:
        return (await run_graph(run, graph, {"messages": [("user", "Refund order 7.")]}))["messages"][-1].text

    @desk.workflow("payout")
    async def payout(run: Run, euros: int) -> list:
        roles = ["legal", "risk", "rules"]
        vote = await run.vote("Pay?", ["pay", "deny"], roles=roles, veto={"rules": "deny"}, payload=euros)
        return [vote.require(), vote.reason, dict(vote.choices)]

    @desk.capability("translate")
    async def translate(text: str) -> str:
        called.append(f"translate {text}")
        return f"{text} {idempotency_key()}"

    @desk.workflow("letter")
    async def letter(run: Run) -> list[str]:
        parts = []
        for signal in ("revise", "send"):
            parts += [await run.step(draft, greeting), await run.call(translate, greeting)]
            await run.signal(signal)
        return [*parts, await run.step(draft, greeting), await run.call(translate, greeting)]

    return desk


def expert(role: str) -> Agent:
    agent = Agent(role, gossip=False)

    @agent.votes()
    async def assess(ballot: Ballot[int]) -> str:
        return "deny" if role == "rules" and ballot.payload > 1000 else "pay"

    return agent


async def start(mesh: Mesh) -> None:
    async def only_the_vetoes_are_missing() -> bool:
        ballots = await mesh.store.command("KEYS", "*:ballots:*")
        return [await mesh.store.command("HLEN", key) for key in ballots] == [2, 2]

    async with serving(mesh, make_desk("Hello"), expert("legal"), expert("risk")):
        await mesh.start("support", id="support", headers={"tenant": "acme"})
        for id, euros in {"vetoed": 5000, "allowed": 50}.items():
            await mesh.start("payout", id=id, euros=euros)
        await waits_for(letter := await mesh.start("letter", id="letter"), "revise")
        await eventually(only_the_vetoes_are_missing)
        await eventually(mesh.inbox.questions)
    async with serving(mesh, make_desk("Dear customer")):
        await letter.signal("revise")
        await reaches(letter, "stuck")
        assert await letter.resume(accept_changes=True, by="ada") == "ok"
        await waits_for(letter, "send")
        for id in OPEN_RUNS:
            await reaches(mesh.run(id), "parked")


async def finish(mesh: Mesh) -> dict:
    called.clear()
    await mesh.inbox.answer("support", "yes", by="finance")
    await mesh.run("letter").signal("send")
    async with serving(mesh, make_desk("Dear customer"), expert("rules")):
        results = {id: await mesh.run(id).result(60) for id in OPEN_RUNS}
    usage = await mesh.run("support").usage()
    return results | {"called": sorted(called), "usage": [usage.requests, usage.input_tokens, usage.output_tokens]}


async def main(stage: str, url: str) -> None:
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        json.dump(await (start if stage == "start" else finish)(mesh), sys.stdout)


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import reviews_app

    logging.disable()
    asyncio.run(reviews_app.main(*sys.argv[1:]))
