"""A node gets a person's answer in the form that it expects."""

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.tools import tool
from langgraph.types import interrupt

from streammesh.integrations.langgraph import run_graph
from streammesh.testing import run_until_idle
from tests.integrations.test_langgraph import HELLO, Model, Notes, answer, chain, started

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("dropped_runs")]


@pytest.mark.parametrize(
    ("asked", "typed", "value", "pays"),
    [
        ({"question": "Pay?", "details": "500 EUR"}, "false", False, False),
        ("Pay?", "True", True, True),
        ("Pay?", "No.", "No.", False),
        ("Pay?", "yes", "yes", True),
        ("Pay?", "0042", "0042", True),
        ("Pay?", '{"euros": 4}', {"euros": 4}, True),
        ("Pay?", "[draft] pay", "[draft] pay", True),
        ({"question": "Pay?", "options": ["true", "false"]}, "false", "false", False),
        ({"question": "Pay?", "options": [True, False]}, "false", False, False),
        ({"question": "Pay?", "to": ["finance"]}, "deny", "deny", False),
    ],
)
async def test_typed_answer_keeps_its_meaning_in_a_later_node(mesh, asked, typed, value, pays):
    graph = chain(Notes, lambda _: {"value": interrupt(asked)}, lambda state: {"log": [bool(state["value"])]}).compile()
    handle, host = await started(mesh, lambda run: run_graph(run, graph, {}))
    await answer(mesh, host, typed)
    assert await handle.result(10) == {"value": value, "log": [pays]}


async def test_middleware_asks_about_each_tool_call(mesh):
    @tool
    def pay(euros: int) -> str:
        """Pay."""
        return f"paid {euros}"

    calls = [{"name": "pay", "args": {"euros": euros}, "id": f"call-{euros}"} for euros in (1, 2, 3, 4)]
    rules = {"pay": {"allowed_decisions": ["approve", "reject", "edit", "respond"]}}
    agent = create_agent(Model(replies=[calls, "done"]), [pay], middleware=[HumanInTheLoopMiddleware(rules)])

    async def flow(run):
        messages = (await run_graph(run, agent, HELLO))["messages"]
        return {message.tool_call_id: message.text for message in messages if message.type == "tool"}

    handle, host = await started(mesh, flow)
    assert (await answer(mesh, host, "approve")).text.startswith('Allow pay with {"euros": 1}?')
    await mesh.inbox.answer(handle.id, "reject", note="too much")
    await run_until_idle(mesh, host)
    for given in ("edit", {"euros": 30}, "respond", "paid in cash"):
        await answer(mesh, host, given)
    results = await handle.result(10)
    assert (results["call-1"], results["call-4"]) == ("paid 1", "paid in cash")
    assert "too much" in results["call-2"]
    assert "paid 30" in results["call-3"]
