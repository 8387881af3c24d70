"""The agent that the LangGraph crash test kills. It uses the functions from the guide."""

import asyncio
import operator
import os
from pathlib import Path
from typing import Annotated, Any, TypedDict

from langgraph.graph import END, START, StateGraph
from langgraph.types import Send

from streammesh import Agent, Run
from tests.integrations.kills import TURNS, record
from tests.support.markdown_session import blocks

os.environ["LANGSMITH_TRACING_V2"] = "false"
guide: dict[str, Any] = {}
exec(blocks((Path(__file__).parents[2] / "docs/integrations/langgraph.md").read_text())[0].text, guide)  # noqa: S102


class State(TypedDict, total=False):
    name: str
    wanted: list[int]
    squares: Annotated[list[int], operator.add]


@guide["step"]
async def model(state: State) -> State:
    turn = len(state["squares"]) // 3
    record(f"{state['name']} model.{turn}")
    return {"wanted": [] if turn == TURNS else list(range(3 * turn, 3 * turn + 3))}


@guide["step"]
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
    return (await guide["run_graph"](run, builder, {"name": run.id, "squares": []}, recursion_limit=50))["squares"]
