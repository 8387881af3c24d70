"""Mesh tools, MCP tools and tool retries in all LLM adapters."""

import contextlib
import re

import pytest

from streammesh import Agent, Reject, idempotency_key
from streammesh.errors import ConfigError, StepFailed, TaskDead
from streammesh.testing import run_until_idle, working
from tests.integrations.both_ways import both_ways, effects, finish
from tests.serialization.test_unset_fields import Patch
from tests.support.library import reaches

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("short_backoff")]
#: For the rules of `as_tool` itself. A graph has no such function, and its own code builds the payload.
with_as_tool = pytest.mark.parametrize("framework", ["pydantic_ai", "openai_agents"], indirect=True)


def pay() -> str:
    return "paid"


def release(framework, list_orders, name="list-orders"):
    worker = Agent("support")
    tool = framework.as_tool(worker.capability(name)(list_orders), bind={"customer": lambda ctx: "ada"})
    turns = [[("list_orders", {"page": 1})], [("pay", {})]]
    flow = framework.flow(turns, [tool, framework.tool(pay, approval=True)])
    worker.workflow("ticket")(flow)
    return worker


async def list_orders(customer: str, page: int = 1, size: int = 10) -> str:
    return f"{customer} {page} {size}"


@with_as_tool
async def test_open_run_survives_a_new_optional_parameter_and_changed_defaults(mesh, framework, replayed):
    async def changed(customer: str, page: int = 0, size: int = 50, newest: bool = True) -> str:
        return "must not run"

    changed.__name__ = "list_orders"
    handle = await mesh.start("ticket")
    await run_until_idle(mesh, release(framework, list_orders))
    async with working(mesh, release(framework, changed)):
        assert (await finish(mesh, handle))["output"] == "ada 1 10 | paid"


async def test_mismatch_in_a_mesh_tool_points_to_the_workflow(mesh, replayed, framework):
    async def renamed(customer: str, page: int) -> None: ...

    renamed.__name__ = "list_orders"
    handle = await mesh.start("ticket")
    await run_until_idle(mesh, release(framework, list_orders))
    await mesh.inbox.answer(handle.id, "approve")
    await run_until_idle(mesh, release(framework, renamed, "renamed"))
    assert re.search(r"tests/integrations/(frameworks|langgraph_support)\.py:", (await handle.head()).fields["error"])


@with_as_tool
async def test_a_mesh_tool_gets_only_the_fields_that_the_model_has_set(mesh, framework):
    worker = Agent("profiles")

    @worker.capability("update")
    async def update(patch: Patch) -> None:
        effects.append(str(patch.model_fields_set))

    turns = [[("update", {"patch": {"name": "Ada"}})]]
    await both_ways(mesh, framework.flow(turns, [framework.as_tool(update)]), worker)
    assert set(effects) == {"{'name'}"}


@with_as_tool
async def test_model_can_neither_see_nor_set_a_bound_parameter(mesh, framework):
    worker = Agent("orders")

    @worker.capability("orders")
    async def orders(customer: str, to: str) -> None:
        effects.append(f"{customer} {to}")

    tool = framework.as_tool(orders, bind={"customer": lambda ctx: framework.state(ctx).customer})
    turns = [[("orders", {"customer": "eve", "to": "x"})], [("orders", {"to": "x"})]]
    await both_ways(mesh, framework.flow(turns, [tool]), worker)
    assert set(effects) == {"ada x"}
    assert "customer" not in str(getattr(tool, "params_json_schema", None) or tool.tool_def.parameters_json_schema)
    for bind, message in [({"client": len}, "choose from: customer, to"), ({"customer": "ada"}, "pass a plain func")]:
        with pytest.raises(ConfigError, match=message):
            framework.as_tool(orders, bind=bind)


@pytest.mark.parametrize("error", ["ModelRetry", "ToolFailed"])
async def test_feedback_from_a_mesh_tool_reaches_the_model_without_retries_or_dead_letters(mesh, apps, error):
    from streammesh.integrations.pydantic_ai import as_tool

    worker = Agent("orders")

    @worker.capability("find", retries=1)
    def find(name: str) -> str:
        effects.append(name)
        if name == "short":
            raise getattr(apps.pydantic_ai.exceptions, error)("Hint: use the full name.")
        return "found"

    model = apps.scripted([("find", {"name": "short"})], [("find", {"name": "full"})])
    expected = (await apps.pydantic_ai.Agent(model, tools=[find]).run("x")).output
    result = await both_ways(mesh, apps.flow_of(apps.durable(model, as_tool(find))), worker)
    assert (result["output"], effects) == (expected, ["short", "full"])
    assert "Hint: use the full name." in str(result["messages"])
    task = await mesh.enqueue(find, name="short")
    assert (await run_until_idle(mesh, worker)).dead == 1
    with pytest.raises(TaskDead):
        await task.result()


@pytest.mark.parametrize(
    ("retries", "error", "attempts"),
    [(5, OSError, 3), ({"flaky": 1}, OSError, 2), ({"other": 5}, OSError, 1), (5, Reject, 1)],
)
async def test_tool_is_retried_as_often_as_configured(mesh, framework, retries, error, attempts):
    keys = []

    def flaky() -> str:
        effects.append("attempt")
        keys.append(idempotency_key())
        if len(effects) < 3:
            raise error
        return "worked"

    chat = framework.flow([[("flaky", {})]], [framework.tool(flaky)], tool_retries=retries)

    async def flow(run):
        with contextlib.suppress(StepFailed):
            return (await chat(run))["output"]

    assert (await both_ways(mesh, flow) == "worked", len(effects)) == (attempts == 3, attempts)
    assert len(set(keys[-attempts:])) == 1, "the attempts of one call share their idempotency key"


@pytest.mark.parametrize("retries", [-1, True, "3", {"search": 1.5}, {pay: 1}])
def test_invalid_tool_retries_are_rejected(retries):
    from streammesh.integrations.llm.retries import ToolRetries

    with pytest.raises(ConfigError, match="tool_retries"):
        ToolRetries(retries)


async def test_run_retry_restores_the_state_and_gives_a_tool_all_attempts_again(mesh, apps, serve, replayed):
    outage = [1, 1, 1]

    def choose(ctx: apps.RunContext) -> None:
        ctx.deps.append("chosen")

    def send(ctx: apps.RunContext) -> str:
        if outage and outage.pop():
            raise OSError
        return str(ctx.deps)

    llm, host = apps.durable(apps.scripted([("choose", {})], [("send", {})]), choose, send, tool_retries=1), Agent("a")

    @host.workflow("ticket")
    async def ticket(run):
        return (await llm.run("x", deps=[])).output

    await serve(host)
    await reaches(handle := await mesh.start("ticket"), "failed")
    await handle.retry()
    assert (await handle.result(60)).endswith("| ['chosen']")


@pytest.mark.costly
async def test_mcp_server_that_fails_to_start_is_retried_and_each_call_is_made_once(mesh, framework, tmp_path):
    calls, log = [("reserve", {"item": "pen"}), ("reserve", {"item": "ink"})], tmp_path / "calls"
    result = await both_ways(mesh, framework.flow([calls], [], servers=[framework.mcp_server(log)], tool_retries=1))
    assert "reserved pen" in result["output"]
    assert sorted(log.read_text().split()) == ["ink", "ink", "pen", "pen"]


@pytest.mark.parametrize("framework", ["openai_agents"], indirect=True)
async def test_connected_mcp_server_stays_connected_and_its_approvals_work(mesh, framework, tmp_path):
    (log := tmp_path / "calls").touch()
    server, asked = framework.mcp_server(log, require_approval="always"), []
    flow = framework.flow(
        [[("reserve", {"item": "pen"})]], [], servers=[server], on_decision=lambda *_: asked.append(1)
    )
    async with server:
        session = server.session
        await both_ways(mesh, flow)
        assert server.session is session
    assert asked
    assert log.read_text().split() == ["pen", "pen"]
