"""The agent that the LangGraph crash test kills. It uses the two functions that the guide of 0.7 had users copy."""

import asyncio
import operator
import os
from functools import wraps
from typing import Annotated, Any, TypedDict

from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, StateGraph
from langgraph.types import Command, Send

from streammesh import Agent, Run, current_run
from tests.integrations.kills import TURNS, record

os.environ["LANGSMITH_TRACING_V2"] = "false"


def step(node):
    """Journal the result of an async node."""

    @wraps(node)
    async def journaled(state):
        return await current_run().library_step(
            node.__name__, lambda: node(state), retry_key=repr(state), inherit_context=False
        )

    return journaled


async def run_graph(run, builder, state, **config):
    """Run a graph to its end, and ask a person at each interrupt."""
    graph = builder.compile(checkpointer=InMemorySaver())
    config["configurable"] = {"thread_id": run.id}
    with run.section("graph", inline_threads=True):  # LangGraph sends `def` nodes and routers to threads
        result = await graph.ainvoke(state, config)
        while interrupts := result.get("__interrupt__"):
            answers = {pause.id: await run.ask(**pause.value) for pause in interrupts}
            result = await graph.ainvoke(Command(resume=answers), config)
    return result


class State(TypedDict, total=False):
    name: str
    wanted: list[int]
    squares: Annotated[list[int], operator.add]


@step
async def model(state: State) -> State:
    turn = len(state["squares"]) // 3
    record(f"{state['name']} model.{turn}")
    return {"wanted": [] if turn == TURNS else list(range(3 * turn, 3 * turn + 3))}


@step
async def square(call: dict[str, Any]) -> State:
    record(f"{call['name']} square.{call['n']}")
    await asyncio.sleep(0.01 * (call["n"] * 7 % 3))  # finish out of order
    return {"squares": [call["n"] ** 2]}


def route(state: State) -> Any:
    return [Send("square", {"name": state["name"], "n": n}) for n in state["wanted"]] or END


builder = StateGraph(State).add_node(model).add_node(square)
builder.add_edge(START, "model").add_edge("square", "model").add_conditional_edges("model", route)
agent = Agent("counter")


@agent.workflow("count")
async def count(run: Run) -> list[int]:
    return (await run_graph(run, builder, {"name": run.id, "squares": []}, recursion_limit=50))["squares"]
