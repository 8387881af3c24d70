"""The kinds of call that a workflow can make. Each returns the item that its outcome was made for."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple, TypedDict

from streammesh import Agent, Ballot, Bid, Message, Run, TaskContext

DAY = 86_400
DAYS = {"A": 5, "B": 9, "C": 1}


class Scene:
    """Can hold the first calls until every run has made its own."""

    def reset(self, *, holds):
        self.arrived, self.free, self.acts = 0, asyncio.Event(), defaultdict(list)
        if not holds:
            self.free.set()

    async def echo(self, text):
        self.arrived += 1
        await self.free.wait()
        return text[-1]


scene = Scene()


@dataclass
class Order:
    item: str


class Plain:
    def __init__(self, item):
        self.item = item


class Client:
    def __init__(self, item):
        self.item = item

    async def look(self, order: int, note: str) -> str:
        return await scene.echo(self.item)

    async def look2(self, order: int, note: str) -> str:
        return await scene.echo(self.item)


client_a, client_b, client_c = map(Client, "ABC")


async def look(value) -> str:
    return await scene.echo(getattr(value, "item", value))


async def look2(value) -> str:
    return await look(value)


async def step(run, item, text, renamed):
    return await run.step(look2 if renamed else look, text)


async def step_once(run, item, text, renamed):
    return await run.step(look2 if renamed else look, text, at_most_once=True)


async def step_dataclass(run, item, text, renamed):
    return await run.step(look2 if renamed else look, Order(text))


async def step_object(run, item, text, renamed):
    return await run.step(look2 if renamed else look, Plain(text))


async def step_method(run, item, text, renamed):
    client = client_a if item == "A" else client_b if item == "B" else client_c
    return await run.step(client.look2 if renamed else client.look, 7, "urgent")


async def task(run, item, text, renamed):
    return await run.call(f"echo{'2' * renamed}", text=text)


async def child(run, item, text, renamed):
    return await run.child(f"kid{'2' * renamed}", text=text)


async def task_key(run, item, text, renamed):
    return await run.call(f"tag{'2' * renamed}", key=f"{run.id}-{item}")


async def task_header(run, item, text, renamed):
    # Rewording adds a header.
    return await run.call(f"tag{'2' * renamed}", headers={"tenant": item, text.split()[0]: "x"})


async def child_header(run, item, text, renamed):
    return await run.child(f"heir{'2' * renamed}", {}, headers={"tenant": item})


async def auction(run, item, text, renamed):
    return await run.auction(f"echo{'2' * renamed}", text=text, window=60, confirm=60)


async def ask_text(run, item, text, renamed):
    return await run.ask(f"Approve {text}", to=f"finance{'2' * renamed}")


async def ask_to(run, item, text, renamed):
    return await run.ask(f"Approve {text[:-1]}?", to=f"team{'2' * renamed}-{item}")


async def ask_data(run, item, text, renamed):
    return await run.ask(f"Approve {text[:-1]}?", name=f"approval{'2' * renamed}", data=item)


async def ask_name(run, item, text, renamed):
    return await run.ask(f"Approve {text}", name=f"approval{'2' * renamed}-{item.lower()}")


async def vote_text(run, item, text, renamed):
    return (await run.vote(f"Approve {text}", [*"ABC"], roles=["judge"], topic=f"t{'2' * renamed}")).require()


async def vote_roles(run, item, text, renamed):
    vote = await run.vote(f"Approve {text[:-1]}?", [*"ABC"], roles=[item.lower()], topic=f"t{'2' * renamed}")
    return vote.require()


async def collect_roles(run, item, text, renamed):
    answers = await run.collect(f"t{'2' * renamed}", {"text": text[:-1]}, roles=[item.lower()])
    return answers.responses[0][1]


def _timed(item, start, end):
    days = (end - start).total_seconds() / DAY - DAYS[item]
    return "early" if days < -0.5 else "late" if days > 0.5 else item


async def sleep(run, item, text, renamed):
    start = run.now()
    await (asyncio.sleep if renamed else run.sleep)(DAYS[item] * DAY)
    return _timed(item, start, run.now())


async def timeout(run, item, text, renamed):
    start = run.now()
    try:
        await run.signal(f"never{'2' * renamed}", timeout=DAYS[item] * DAY)
    except TimeoutError:
        return _timed(item, start, run.now())


async def signal(run, item, text, renamed):
    return await run.signal(f"s{'2' * renamed}-{item}")


@cache
def _pydantic_agents():
    import pydantic_ai
    from pydantic_ai.models.function import FunctionModel

    from streammesh.integrations.pydantic_ai import MeshDurability

    async def model(messages, info):
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart(await scene.echo(messages[-1].parts[-1].content))])

    return [pydantic_ai.Agent(FunctionModel(model), name=name, capabilities=[MeshDurability()]) for name in "xy"]


async def pydantic_ai_request(run, item, text, renamed):
    return (await _pydantic_agents()[renamed].run(f"Judge {text}")).output


@cache
def _openai_agents():
    import agents
    from agents.testing import assistant_message

    from streammesh.integrations.openai_agents import run_agent

    class Model(agents.Model):
        stream_response = None

        async def get_response(self, *_, input, **__):
            said = assistant_message(await scene.echo(input[-1]["content"]))
            return agents.ModelResponse([said], agents.Usage(), None)

    return run_agent, [agents.Agent(name, model=Model()) for name in "xy"], agents.RunConfig(tracing_disabled=True)


async def openai_request(run, item, text, renamed):
    run_agent, agents, config = _openai_agents()
    return (await run_agent(run, agents[renamed], f"Judge {text}", run_config=config)).final_output


class State(TypedDict, total=False):
    text: str
    got: str


@cache
def _graphs():
    from langgraph.graph import START, StateGraph

    from streammesh.integrations.langgraph import run_graph

    async def node(state):
        return {"got": await scene.echo(state["text"])}

    names = [f"{name}{suffix}" for name in "nABC" for suffix in ("", "2")]
    return run_graph, {name: StateGraph(State).add_node(name, node).add_edge(START, name).compile() for name in names}


async def graph_input(run, item, text, renamed):
    run_graph, graphs = _graphs()
    return (await run_graph(run, graphs["n" + "2" * renamed], {"text": text}))["got"]


async def graph_node(run, item, text, renamed):
    run_graph, graphs = _graphs()
    return (await run_graph(run, graphs[item + "2" * renamed], {"text": item}))["got"]


def serve_calls(agent):
    """Declare what the calls need."""
    for suffix in ("", "2"):

        @agent.capability(f"echo{suffix}")
        async def echo(text: str) -> str:
            return await scene.echo(text)

        agent.bids(f"echo{suffix}")(lambda call: Bid(cost=1))

        @agent.workflow(f"kid{suffix}")
        async def kid(run: Run, text: str) -> str:
            return await run.step(look, text)

        @agent.capability(f"tag{suffix}")
        async def tag(ctx: TaskContext) -> str:
            return await scene.echo(ctx.key or ctx.headers["tenant"])

        @agent.workflow(f"heir{suffix}")
        async def heir(run: Run) -> str:
            return await run.step(look, run.headers["tenant"])

    for name in ("judge", "a", "b", "c"):
        agent.include(_role(name))


def _role(name):
    role = Agent(name)
    for topic in ("t", "t2"):

        @role.votes(topic)
        async def cast(ballot: Ballot) -> str:
            return await scene.echo(ballot.question if name == "judge" else name.upper())

        @role.on(topic)
        async def answer(message: Message) -> str:
            return await scene.echo(name.upper())

    return role


class Call(NamedTuple):
    #: Its row in the table of docs/workflows/versioning.md.
    row: str
    #: The kind of its journal record, if it has one.
    record: str
    make: Callable
    #: Imports what a workflow must not import.
    prepare: Callable = bool


CALLS = [
    Call("Task, child, auction, or step with plain values", "call", task),
    Call("Task, child, auction, or step with plain values", "child", child),
    Call("Task, child, auction, or step with plain values", "auction", auction),
    Call("Task, child, auction, or step with plain values", "step", step),
    Call("Task, child, auction, or step with plain values", "begin", step_once),
    Call("Key or header of a task or child", "call", task_key),
    Call("Key or header of a task or child", "call", task_header),
    Call("Key or header of a task or child", "child", child_header),
    Call("Step with a dataclass or model", "step", step_dataclass),
    Call("Step with another object", "step", step_object),
    Call("One method of several clients", "step", step_method),
    Call("Vote's question", "vote", vote_text),
    Call("Roles of a vote or collection", "vote", vote_roles),
    Call("Roles of a vote or collection", "collect", collect_roles),
    Call("Question's text, recipient, name or data", "ask", ask_text),
    Call("Question's text, recipient, name or data", "ask", ask_to),
    Call("Question's text, recipient, name or data", "ask", ask_data),
    Call("Question's text, recipient, name or data", "ask", ask_name),
    Call("Sleep or timeout", "timer", sleep),
    Call("Sleep or timeout", "timer", timeout),
    Call("Signal", "", signal),
    Call("Model request", "step", pydantic_ai_request, _pydantic_agents),
    Call("Model request", "step", openai_request, _openai_agents),
    Call("Graph's input", "step", graph_input, _graphs),
    Call("Graph's node", "step", graph_node, _graphs),
]
