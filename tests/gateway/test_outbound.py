"""Workflows call MCP tools and A2A agents on loopback: results, questions, cancellation, crashes and secrets."""

import asyncio
import logging
from contextlib import asynccontextmanager
from dataclasses import dataclass

import pytest
from a2a.server.agent_execution import AgentExecutor
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes
from a2a.server.tasks import InMemoryTaskStore, TaskUpdater
from a2a.types import a2a_pb2 as a2a
from mcp.server.mcpserver import MCPServer
from starlette.applications import Starlette
from starlette.responses import JSONResponse

from streammesh import Agent, Content, Run
from streammesh.errors import ConfigError, RunCancelled, RunFailed
from streammesh.gateway import Caller, declare_a2a_agent, declare_mcp_tool
from streammesh.gateway.outbound import workflows
from streammesh.web.server import listen, served
from tests.gateway.gateways import ADA, BOB, EXPOSED
from tests.gateway.outbound_agent import calling_agent
from tests.support.eventually import eventually

both_protocols = pytest.mark.parametrize("protocol", ["mcp", "a2a"])


@pytest.fixture(autouse=True)
def fast_polls(monkeypatch):
    monkeypatch.setattr(workflows, "FIRST_DELAY_S", 0.05)


async def connect(gateways, protocol, *names, mode="task", **options):
    await gateways.agent()
    url = await gateways.serve(protocols=[protocol], expose=[f"{name}:{mode}" for name in EXPOSED])
    await gateways.agent(calling_agent(protocol, url, *names, **options))
    return url


async def relay(mesh, name, **arguments):
    return await mesh.start("relay", {"name": name, "arguments": arguments})


async def question(mesh):
    return (await eventually(lambda: mesh.inbox.questions(to="operators")))[0]


async def remote_states(gateways):
    return [call.state for call in await gateways.last.calls.list(Caller("ada"))]


async def remote_is(gateways, *states):
    async def reached():
        return await remote_states(gateways) == list(states)

    await eventually(reached)


@asynccontextmanager
async def serving(app):
    with listen("127.0.0.1", 0) as listening:
        async with served(app, listening):
            yield f"http://127.0.0.1:{listening.getsockname()[1]}"


@both_protocols
async def test_remote_results_and_failures_reach_the_workflow(gateways, mesh, protocol):
    await connect(gateways, protocol, "add", "echo", "reject", "hidden")
    result = await (await relay(mesh, "add", a=3, b=4)).result(30)
    assert (result, type(result)) == (7, int)
    assert await (await relay(mesh, "echo", text="hello")).result(30) == "hello"
    for name, error in (("reject", "out of stock"), ("hidden", "is exposed"), ("add", "invalid")):
        with pytest.raises(RunFailed, match=f"outbound call '{name}' failed: .*{error}"):
            await (await relay(mesh, name)).result(30)


@pytest.mark.parametrize(("protocol", "mode"), [("mcp", "task"), ("mcp", "inline"), ("a2a", "task")])
async def test_question_from_a_remote_server_can_be_answered_locally_and_no_secret_is_stored(
    gateways, mesh, caplog, protocol, mode
):
    caplog.set_level(logging.DEBUG)
    url = await connect(gateways, protocol, "approve", mode=mode)
    run = await relay(mesh, "approve", amount=5)
    asked = await question(mesh)
    assert (asked.text, list(asked.options)) == ("Pay 5?", ["yes", "no"])
    assert await mesh.call("ping", timeout=30) == "pong", "the only slot is free"
    await mesh.inbox.answer(asked, "yes", by="operator")
    assert await run.result(30) == {"amount": 5, "answer": "yes"}
    readers = {"stream": ("XRANGE", "-", "+"), "hash": ("HGETALL",), "string": ("GET",), "list": ("LRANGE", 0, -1)}
    stored = ""
    for key in await mesh.store.command("KEYS", f"*{mesh.namespace}*"):
        if reader := readers.get(await mesh.store.command("TYPE", key)):
            stored += str(await mesh.store.command(reader[0], key, *reader[1:]))
    assert "Pay 5?" in stored
    port = url.rpartition(":")[2]
    for secret in (ADA, f"127.0.0.1:{port}", f"port={port}"):
        assert secret not in stored + caplog.text


@pytest.mark.parametrize(("protocol", "mode"), [("mcp", "task"), ("mcp", "auto"), ("a2a", "task")])
async def test_cancelling_the_run_cancels_the_remote_task(gateways, mesh, protocol, mode):
    """In the mode auto, the cancellation arrives before the reply with the task's ID."""
    await connect(gateways, protocol, "gated", mode=mode)
    run = await relay(mesh, "gated")
    await remote_is(gateways, "working")
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result(30)
    await remote_is(gateways, "cancelled")


async def test_cancelling_a_run_removes_the_open_question_of_its_inline_mcp_call(gateways, mesh):
    await connect(gateways, "mcp", "approve", mode="inline")
    run = await relay(mesh, "approve", amount=5)
    await question(mesh)
    await run.cancel()
    await remote_is(gateways, "failed")
    assert not await mesh.inbox.questions()


@pytest.mark.full
async def test_outbound_mcp_call_polls_a_remote_gateway_until_the_result_is_ready(gateways, mesh, monkeypatch):
    monkeypatch.setattr("streammesh.gateway.mcp.server.PENDING_AFTER_S", 0.01)
    await connect(gateways, "mcp", "slow", mode="inline")
    run = await relay(mesh, "slow")
    await eventually(lambda: mesh.runs(workflow="streammesh.poll.slow"))
    gateways.release()
    assert await run.result(30) == "done"


@both_protocols
@pytest.mark.full
async def test_a_question_is_withdrawn_when_the_remote_task_ends(gateways, mesh, protocol):
    await connect(gateways, protocol, "approve")
    run = await relay(mesh, "approve", amount=5)
    await question(mesh)
    (call,) = await gateways.last.calls.list(Caller("ada"))
    await gateways.last.calls.cancel(Caller("ada"), call.id)
    with pytest.raises(RunFailed, match="cancelled"):
        await run.result(30)
    assert not await mesh.inbox.questions()


@pytest.mark.parametrize(("protocol", "state"), [("mcp", "failed"), ("a2a", "cancelled")])
@pytest.mark.full
async def test_declining_a_remote_question_ends_the_remote_task(gateways, mesh, protocol, state):
    await connect(gateways, protocol, "approve")
    run = await relay(mesh, "approve", amount=5)
    await mesh.inbox.decline(await question(mesh), by="operator")
    with pytest.raises(RunFailed, match="declined"):
        await run.result(30)
    await remote_is(gateways, state)


@dataclass
class Address:
    street: str
    floor: int = 0


@both_protocols
@pytest.mark.full
async def test_remote_form_with_several_fields_is_validated_and_answered(gateways, mesh, protocol):
    remote = Agent("remote")

    @remote.workflow("ship")
    async def ship(run: Run) -> Address:
        return await run.ask("Where to?", schema=Address, to="caller")

    await gateways.agent(remote)
    url = await gateways.serve(protocols=[protocol], expose=["ship:task"])
    await gateways.agent(calling_agent(protocol, url, "ship"))
    run = await relay(mesh, "ship")
    asked = await question(mesh)
    if protocol == "mcp":
        form = asked.schema
        assert (list(form["properties"]), form["required"]) == (["street", "floor"], ["street"])
    else:
        await mesh.inbox.answer(asked, {"floor": 2}, by="operator")
        asked = await question(mesh)
        assert "The previous answer was rejected" in asked.text
    await mesh.inbox.answer(asked, {"street": "High Street"}, by="operator")
    assert await run.result(30) == {"street": "High Street", "floor": 0}


@pytest.mark.full
async def test_workflow_that_polls_a_remote_task_starts_a_new_journal_after_many_polls(gateways, mesh, monkeypatch):
    monkeypatch.setattr(workflows, "POLLS_PER_JOURNAL", 2)
    await connect(gateways, "a2a", "slow")
    run = await relay(mesh, "slow")

    async def continued_twice():
        for poll in await mesh.runs(workflow="streammesh.poll.slow"):
            return await mesh.store.command("HGET", mesh.keys.run(poll.id), "generation") not in (None, "0", "1")
        return False

    await eventually(continued_twice)
    gateways.release()
    assert await run.result(30) == "done"


@pytest.mark.full
@both_protocols
async def test_outbound_call_survives_sigkill_without_starting_a_second_remote_task(
    gateways, mesh, monkeypatch, protocol
):
    await gateways.agent()
    url = await gateways.serve(protocols=[protocol], expose=["approve:task"])
    monkeypatch.setenv("OUTBOUND_TEST_GATEWAY", f"{protocol} {url}")
    monkeypatch.setattr(workflows, "FIRST_DELAY_S", 0.5)
    process = await gateways.agent_process("tests.gateway.outbound_agent:agent")
    run = await relay(mesh, "approve", amount=5)
    asked = await question(mesh)
    process.kill()
    await gateways.agent(calling_agent(protocol, url, "approve"))
    await mesh.inbox.answer(asked, "yes", by="operator")
    assert await run.result(60) == {"amount": 5, "answer": "yes"}
    assert await remote_states(gateways) == ["succeeded"]


@pytest.mark.full
@pytest.mark.parametrize(("protocol", "idempotent"), [("mcp", False), ("mcp", True), ("a2a", True)])
async def test_agent_killed_before_the_remote_server_replies_does_not_start_a_second_remote_task(
    gateways, mesh, monkeypatch, protocol, idempotent
):
    await gateways.agent()
    url = await gateways.serve(protocols=[protocol], expose=["approve:task"])
    monkeypatch.setenv("OUTBOUND_TEST_GATEWAY", f"{protocol} {url}")
    monkeypatch.setenv("OUTBOUND_TEST_IDEMPOTENT", "1" if idempotent and protocol == "mcp" else "")
    process = await gateways.agent_process("tests.gateway.outbound_agent:agent")
    submit, killed = gateways.last.calls.submit, asyncio.Event()

    async def submit_and_kill(*args, **options):
        view = await submit(*args, **options)
        if not killed.is_set():
            process.kill()
            killed.set()
        return view

    monkeypatch.setattr(gateways.last.calls, "submit", submit_and_kill)
    run = await relay(mesh, "approve", amount=5)
    await eventually(killed.is_set)
    options = {"idempotent": idempotent} if protocol == "mcp" else {}
    await gateways.agent(calling_agent(protocol, url, "approve", **options))
    if idempotent:
        await mesh.inbox.answer(await question(mesh), "yes", by="operator")
        assert await run.result(60) == {"amount": 5, "answer": "yes"}
    else:
        with pytest.raises(RunFailed, match="may have run"):
            await run.result(60)
    assert len(await remote_states(gateways)) == 1


async def test_call_to_a_third_party_mcp_server_is_retried_after_503_responses(gateways, mesh):
    server, outage, lookups = MCPServer("plain"), [503, 503, 503], []

    @server.tool()
    def lookup(run: str) -> list[str]:
        lookups.append(run)
        return [run.upper()]

    app = server.streamable_http_app()

    async def flaky(scope, receive, send):
        await (JSONResponse({}, outage.pop()) if outage else app)(scope, receive, send)

    async with server.session_manager.run(), serving(flaky) as url:
        await gateways.agent(calling_agent("mcp", url, "lookup"))
        assert await (await relay(mesh, "lookup", run="a")).result(30) == ["A"]
    assert (lookups, outage) == (["a"], [])


@both_protocols
@pytest.mark.parametrize(("status", "error"), [(401, "HTTP 401"), (503, "unavailable for 0.1 s")])
@pytest.mark.full
async def test_errors_name_the_cause_but_no_secret(gateways, mesh, caplog, protocol, status, error):
    async def headers():
        return {"Authorization": f"Bearer {BOB}"}

    async def refuse(scope, receive, send):
        quoted = {"code": -32603, "message": str(scope["headers"])}
        await JSONResponse({"jsonrpc": "2.0", "id": None, "error": quoted}, status)(scope, receive, send)

    async with serving(refuse) as url:
        await gateways.agent(calling_agent(protocol, url, "add", headers=headers, patience=0.1))
        with pytest.raises(RunFailed, match=error) as failed:
            await (await relay(mesh, "add")).result(30)
    for secret in (BOB, url):
        assert secret not in f"{failed.value} {failed.value.detail} {caplog.text}"


async def test_agent_card_cannot_redirect_credentials_to_another_origin(gateways, mesh):
    await gateways.agent()
    other = await gateways.serve(protocols=["a2a"])
    await gateways.agent(calling_agent("a2a", await gateways.serve(protocols=["a2a"], url=other), "add"))
    with pytest.raises(RunFailed, match="scheme, host or port differs from url="):
        await (await relay(mesh, "add", a=1, b=2)).result(30)
    assert await remote_states(gateways) == []


async def test_gateway_exposes_an_outbound_call_only_if_listed_by_exact_name_instead_of_a_wildcard(gateways):
    url = await gateways.serve(protocols=["http"], expose=["*", "outbound.*", "outbound.echo", "streammesh.poll.add"])
    await gateways.agent(calling_agent("mcp", url, "add", "echo"))
    offers = await gateways.last.calls.offers(Caller("ada"))
    assert [offer.name for offer in offers] == ["outbound.echo", "ping", "relay"]


@pytest.mark.parametrize("declare", [declare_mcp_tool, declare_a2a_agent])
@pytest.mark.parametrize(
    ("url", "headers"), [("ftp://secret@127.0.0.1", None), ("http://127.0.0.1", {"Authorization": "secret\n"})]
)
def test_invalid_outbound_declaration_raises_without_revealing_secrets(declare, url, headers):
    with pytest.raises(ConfigError) as rejected:
        declare(Agent("calling"), "search", url, headers=headers)
    assert "secret" not in str(rejected.value)


class Greeter(AgentExecutor):
    """Asks for a name, as an agent on the A2A SDK's own task store does."""

    async def execute(self, context, event_queue):
        updater = TaskUpdater(event_queue, context.task_id, context.context_id)
        if context.current_task is None:
            status = a2a.TaskStatus(state=a2a.TASK_STATE_SUBMITTED)
            await event_queue.enqueue_event(a2a.Task(id=context.task_id, context_id=context.context_id, status=status))
            await updater.requires_input(updater.new_agent_message([a2a.Part(text="Your name?")]))
        else:
            await updater.add_artifact([a2a.Part(text=f"Hello, {context.get_user_input()}"), a2a.Part(raw=b"\x00")])
            await updater.complete()

    async def cancel(self, context, event_queue):
        raise NotImplementedError


async def test_workflow_can_call_a_third_party_a2a_server_and_answer_its_question(gateways, mesh):
    app, agent = Starlette(), Agent("calling")
    async with serving(app) as url:
        interface = a2a.AgentInterface(url=url, protocol_binding="JSONRPC", protocol_version="1.0")
        card = a2a.AgentCard(name="greeter", supported_interfaces=[interface])
        handler = DefaultRequestHandler(Greeter(), InMemoryTaskStore(), card)
        app.routes.extend([*create_agent_card_routes(card), *create_jsonrpc_routes(handler, "/")])
        greeter = declare_a2a_agent(agent, "greeter", url, to="operators")

        @agent.workflow("greet")
        async def greet(run: Run) -> list[Content]:
            return await run.child(greeter, text="Hi")

        await gateways.agent(agent)
        run = await mesh.start(greet)
        asked = await question(mesh)
        assert asked.text == "Your name?"
        await mesh.inbox.answer(asked, "Ada", by="operator")
        assert await run.result(30) == [Content("Hello, Ada"), Content(file=b"\x00")]
        await handler.aclose()
