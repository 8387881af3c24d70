"""MCP over HTTP and stdio: questions, tasks, the fallback, isolation of callers and bad input."""

import asyncio
import json
from dataclasses import dataclass

import httpx2
import pytest
from mcp import Client
from mcp.client.streamable_http import streamable_http_client
from mcp_types import ElicitResult

from streammesh import Agent, Run, TaskContext
from streammesh.errors import Declined
from streammesh.gateway.mcp import server
from tests.gateway.gateways import ADA, BOB
from tests.support.eventually import eventually
from tests.support.node import SCRIPTS, run_script

FORMS = {"elicitation": {}}
TASKS = {**FORMS, "extensions": {server.TASKS: {}}}
HEADERS = {"Accept": "application/json, text/event-stream", "Content-Type": "application/json"}
EXPOSED = ["order:task", "ship", "review:task", "add", "hold", "crash"]


@dataclass
class Parcel:
    weights: list[int]
    note: str | None
    express: bool = False


class Shop:
    def __init__(self):
        self.agent = agent = Agent("shop")
        self.started, self.cancelled, self.release = asyncio.Event(), asyncio.Event(), asyncio.Event()

        @agent.capability("add")
        async def add(a: int, b: int) -> int:
            return a + b

        @agent.capability("crash")
        @agent.capability("hidden")
        async def crash() -> None:
            raise ValueError("secret")

        @agent.capability("hold")
        async def hold(ctx: TaskContext) -> str:
            self.started.set()
            try:
                await self.release.wait()
            except asyncio.CancelledError:
                self.cancelled.set()
                raise
            return "released"

        @agent.workflow("order")
        async def order(run: Run) -> str:
            try:
                return await run.ask("Which size?", options=["small", "large"], to="caller", name="size")
            except Declined:
                return "declined"

        @agent.workflow("ship")
        async def ship(run: Run) -> Parcel:
            return await run.ask("Which parcel?", schema=Parcel, to="caller", name="parcel")

        @agent.workflow("review")
        async def review(run: Run) -> str:
            return await run.ask("A secret question", to="finance", name="audit")


@pytest.fixture
async def shop(gateways):
    shop = Shop()
    await gateways.agent(shop.agent)
    shop.url = await gateways.serve(protocols=["mcp"], expose=EXPOSED)
    shop.http = gateways.client(shop.url, ADA)
    yield shop
    shop.release.set()


async def rpc(http, method, declared, meta=None, **params):
    """Send one request of revision 2026-07-28, and return its result or its error."""
    envelope = {"protocolVersion": "2026-07-28", "clientCapabilities": declared}
    params["_meta"] = {f"io.modelcontextprotocol/{name}": value for name, value in envelope.items()} | (meta or {})
    name = params.get("name") or params.get("taskId") or "none"
    headers = {**HEADERS, "MCP-Protocol-Version": "2026-07-28", "Mcp-Method": method, "Mcp-Name": name}
    body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    reply = (await http.post("/mcp", headers=headers, json=body, timeout=60)).json()
    return reply.get("result") or reply["error"]


async def call(http, name, declared=FORMS, arguments=None, **params):
    return await rpc(http, "tools/call", declared, name=name, arguments=arguments or {}, **params)


async def task_in(http, id, status):
    async def reached():
        return (await rpc(http, "tasks/get", TASKS, taskId=id))["status"] == status

    await eventually(reached)
    return await rpc(http, "tasks/get", TASKS, taskId=id)


def accept(**content):
    return {"action": "accept", "content": content}


async def choose_large(context, params):
    assert params.requested_schema["properties"]["answer"]["enum"] == ["small", "large"]
    return ElicitResult(action="accept", content={"answer": "large"})


async def test_python_mcp_client_can_answer_a_workflow_question(shop):
    async with (
        httpx2.AsyncClient(headers={"Authorization": f"Bearer {ADA}"}, timeout=60) as http,
        Client(streamable_http_client(f"{shop.url}/mcp", http_client=http), elicitation_callback=choose_large) as mcp,
    ):
        names = [tool.name for tool in (await mcp.list_tools()).tools]
        assert names == ["add", "crash", "hold", "order", "review", "ship", "mesh_continue"]
        assert (await mcp.call_tool("order")).structured_content == {"result": "large"}


@pytest.mark.costly
@pytest.mark.full
async def test_typescript_mcp_clients_can_answer_a_workflow_question(shop):
    results = json.loads(await run_script(SCRIPTS / "mcp_clients.mjs", f"{shop.url}/mcp", ADA))
    assert results == {"sdk": "small", "client": "large", "tasks": "small", "updated": True}


async def test_form_is_shown_again_after_an_invalid_answer_and_accepts_json_for_nested_fields(shop, gateways):
    state = (await call(shop.http, "ship"))["requestState"]
    again = await call(shop.http, "ship", requestState=state, inputResponses={"parcel": accept(weights="heavy")})
    form = again["inputRequests"]["parcel"]["params"]
    assert "rejected" in form["message"]
    assert [field["type"] for field in form["requestedSchema"]["properties"].values()] == ["string"] * 2 + ["boolean"]

    retry = {"requestState": state, "inputResponses": {"parcel": accept(weights="[1, 2]")}}
    assert (await call(gateways.client(shop.url, BOB), "ship", **retry))["code"] == -32602
    done = await call(shop.http, "ship", **retry)
    assert done["structuredContent"] == {"weights": [1, 2], "note": None, "express": False}


async def test_question_stays_open_after_an_invalid_answer_and_can_be_declined(shop):
    id = (await call(shop.http, "order", TASKS))["taskId"]
    assert (await task_in(shop.http, id, "input_required"))["ttlMs"] is None
    invalid = await rpc(shop.http, "tasks/update", TASKS, taskId=id, inputResponses={"size": accept(answer="huge")})
    assert invalid["code"] == -32602
    await rpc(shop.http, "tasks/update", TASKS, taskId=id, inputResponses={"size": {"action": "decline"}})
    assert (await task_in(shop.http, id, "completed"))["result"]["structuredContent"] == {"result": "declined"}


async def test_client_without_mcp_task_support_gets_a_slow_result_by_calling_mesh_continue(shop, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(server, "PENDING_AFTER_S", 0.01)
        id = (await call(shop.http, "hold", {}))["structuredContent"]["pending"]["id"]
    shop.release.set()
    assert (await call(shop.http, "mesh_continue", {}, {"id": id}))["structuredContent"] == {"result": "released"}


async def test_client_without_mcp_task_support_can_cancel_a_running_call(shop, monkeypatch):
    monkeypatch.setattr(server, "PENDING_AFTER_S", 0.01)
    monkeypatch.setattr(server, "TASK_AFTER_S", 30)
    id = (await call(shop.http, "hold", {}))["structuredContent"]["pending"]["id"]
    await asyncio.wait_for(shop.started.wait(), 30)
    reply = await call(shop.http, "mesh_continue", {}, {"id": id, "cancel": True})
    assert "cancelled" in reply["content"][0]["text"]
    assert shop.cancelled.is_set()


async def test_call_is_cancelled_if_its_client_disconnects_before_it_gets_the_call_id(shop):
    request = asyncio.create_task(call(shop.http, "hold"))
    await asyncio.wait_for(shop.started.wait(), 30)
    request.cancel()
    await asyncio.wait_for(shop.cancelled.wait(), 30)


async def test_one_idempotency_key_on_two_gateways_starts_one_call(shop, gateways):
    clients = [shop.http, gateways.client(await gateways.serve(protocols=["mcp"], expose=EXPOSED), ADA)]
    key = {server.IDEMPOTENCY_KEY: "order-7"}
    tasks = await asyncio.gather(*(call(http, "order", TASKS, meta=key) for http in clients * 50))
    assert len({task["taskId"] for task in tasks}) == 1
    assert len(await gateways.last.calls.list(server.Caller("ada"))) == 1


async def test_callers_cannot_tell_that_the_call_of_another_caller_exists(shop, gateways):
    id = (await call(shop.http, "order", TASKS))["taskId"]
    await task_in(shop.http, id, "input_required")
    bob = gateways.client(shop.url, BOB)

    async def replies(id):
        return [
            await rpc(bob, "tasks/get", TASKS, taskId=id),
            await rpc(bob, "tasks/update", TASKS, taskId=id, inputResponses={"size": accept(answer="small")}),
            await rpc(bob, "tasks/cancel", TASKS, taskId=id),
            await call(bob, "mesh_continue", {}, {"id": id}),
            await call(bob, "mesh_continue", {}, {"id": id, "answers": {"size": "small"}}),
            await call(bob, "mesh_continue", {}, {"id": id, "cancel": True}),
        ]

    assert (seen := await replies(id)) == await replies("r-" + "0" * 32)
    assert {reply["code"] for reply in seen} == {-32602}
    assert (await rpc(shop.http, "tasks/get", TASKS, taskId=id))["status"] == "input_required"


async def test_caller_sees_neither_exception_details_nor_questions_for_other_people(shop, mesh):
    crashed = await call(shop.http, "crash")
    id = (await call(shop.http, "review", TASKS))["taskId"]
    await eventually(mesh.inbox.count)
    await rpc(shop.http, "tasks/update", TASKS, taskId=id, inputResponses={"audit": accept(answer="yes")})
    task = await rpc(shop.http, "tasks/get", TASKS, taskId=id)
    assert (crashed["isError"], task["status"], await mesh.inbox.count()) == (True, "working", 1)
    assert "secret" not in json.dumps([crashed, task])


async def test_bad_requests_get_protocol_errors_and_start_nothing(shop, gateways):
    def body(arguments):
        params = {"name": "add", "arguments": arguments}
        return json.dumps({"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params})

    for version in ("2025-11-25", "2026-07-28"):
        for content, media_type, status, codes in [
            ("{", "application/json", 400, {-32700}),
            ("[" * 5000, "application/json", 400, {-32700}),
            ("[]", "application/json", 400, {-32600, -32602}),
            (body({"a": 1, "b": 2}), "text/plain", 415, {-32600}),
            (body({"a": "x" * 2**20}), "application/json", 413, {-32600}),
        ]:
            headers = {**HEADERS, "Content-Type": media_type, "MCP-Protocol-Version": version}
            reply = await shop.http.post("/mcp", headers=headers, content=content)
            assert reply.status_code == status
            assert reply.json()["error"]["code"] in codes
    assert (await call(shop.http, "hidden"))["code"] == -32602
    assert (await call(shop.http, "add", arguments=[1, 2]))["code"] == -32602
    assert (await call(shop.http, "add", arguments={"a": "one", "b": 2}))["isError"]
    assert (await call(shop.http, "mesh_continue", arguments={"id": 7}))["isError"]
    assert not await gateways.last.calls.list(server.Caller("ada"))


@pytest.mark.costly
@pytest.mark.full
async def test_call_started_on_a_killed_gateway_can_be_finished_on_another_gateway(shop, gateways):
    first, second = [await gateways.process("--protocols", "mcp", expose=EXPOSED) for _ in range(2)]
    http = gateways.client(first.url, ADA)
    states = [(await call(http, "order"))["requestState"] for _ in range(100)]
    first.kill()
    http = gateways.client(second.url, ADA)
    for state, size in zip(states, ["small", "large"] * 50, strict=True):
        done = await call(http, "order", requestState=state, inputResponses={"size": accept(answer=size)})
        assert done["structuredContent"] == {"result": size}


async def test_detached_call_survives_a_disconnection_and_is_not_listed_to_other_conversations(shop, gateways):
    http = gateways.client(await gateways.serve(protocols=["mcp"], expose=["hold:inline:detach"]))
    request = asyncio.create_task(call(http, "hold"))
    await asyncio.wait_for(shop.started.wait(), 30)
    request.cancel()
    await call(shop.http, "add", arguments={"a": 1, "b": 2})
    (found,) = await gateways.last.calls.list(server.Caller("ada"), open_only=True)
    without_id = await call(http, "mesh_continue")
    assert (without_id["isError"], found.id in str(without_id)) == (True, False)
    shop.release.set()
    assert (await call(http, "mesh_continue", {}, {"id": found.id}))["structuredContent"] == {"result": "released"}


async def test_form_can_be_answered_on_another_gateway_without_a_shared_secret(shop, gateways):
    first, second = [await gateways.serve(protocols=["mcp"], expose=EXPOSED, secret=None) for _ in range(2)]
    state = (await call(gateways.client(first), "order"))["requestState"]
    retry = {"requestState": state, "inputResponses": {"size": accept(answer="small")}}
    assert (await call(gateways.client(second, BOB), "order", **retry))["code"] == -32602
    assert (await call(gateways.client(second), "ship", **retry))["code"] == -32602
    assert (await call(gateways.client(second), "order", **retry))["structuredContent"] == {"result": "small"}


async def test_model_cannot_answer_or_decline_a_question_for_a_person_on_any_gateway(shop, gateways):
    strict = gateways.client(await gateways.serve(protocols=["mcp"], expose=["*:human", "order:inline"]))
    id = (await call(strict, "order", {}))["structuredContent"]["pending"]["id"]
    for http in (strict, shop.http):
        for answer in ("large", None):
            assert (await call(http, "mesh_continue", {}, {"id": id, "answers": {"size": answer}}))["isError"]
    waiting = asyncio.create_task(call(strict, "mesh_continue", {}, {"id": id}))
    state = (await call(strict, "mesh_continue", FORMS, {"id": id}))["requestState"]
    form = {"requestState": state, "inputResponses": {"size": accept(answer="small")}}
    await call(strict, "mesh_continue", FORMS, {"id": id}, **form)
    assert (await waiting)["structuredContent"] == {"result": "small"}


async def test_repeated_answer_returns_the_result_and_says_that_it_was_ignored(shop):
    id = (await call(shop.http, "order", {}))["structuredContent"]["pending"]["id"]
    for answer, ignored in [("small", False), ("large", True)]:
        reply = await call(shop.http, "mesh_continue", {}, {"id": id, "answers": {"size": answer}})
        assert (reply["structuredContent"], "ignored" in str(reply["content"])) == ({"result": "small"}, ignored)


async def test_model_cannot_answer_for_a_person_by_calling_a_parent_workflow(shop, gateways):
    agent = Agent("support")

    @agent.workflow("support")
    async def support(run: Run) -> str:
        await run.ask("Which topic?", to="caller", name="topic")
        return await run.child("exchange")

    @agent.workflow("exchange")
    async def exchange(run: Run) -> str:
        return await run.child("order")

    await gateways.agent(agent)
    for name, restricted in [("order", True), ("exchange", True), ("ship", False)]:
        http = gateways.client(await gateways.serve(protocols=["mcp"], expose=["*", f"{name}:human"]))
        id = (await call(http, "support", {}))["structuredContent"]["pending"]["id"]
        asked = await call(http, "mesh_continue", {}, {"id": id, "answers": {"topic": "sizes"}})
        key = asked["structuredContent"]["pending"]["questions"][0]["key"]
        reply = await call(http, "mesh_continue", {}, {"id": id, "answers": {key: "large"}})
        assert ("only a person" in str(reply)) == restricted
        if restricted:
            state = (await call(http, "mesh_continue", FORMS, {"id": id}))["requestState"]
            form = {"requestState": state, "inputResponses": {key: accept(answer="small")}}
            reply = await call(http, "mesh_continue", FORMS, {"id": id}, **form)
        assert reply["structuredContent"] == {"result": "small" if restricted else "large"}
