"""MCP before revision 2026-07-28: cancellation, forms and resumption across replicas."""

import asyncio
import json
import sys
from contextlib import aclosing, asynccontextmanager
from itertools import count

import pytest

from streammesh import Agent, Content
from streammesh.gateway import Caller
from streammesh.gateway.mcp import sessions, waiting
from streammesh.gateway.mcp.elicitation import question_of
from tests.gateway.gateways import ADA, BOB, on_both
from tests.support.eventually import eventually

HELLO = {"protocolVersion": "2025-11-25", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}


class Host:
    """A client that calls tools on the first of its gateways, and sends all other messages to the second."""

    def __init__(self, http, urls, version):
        self.http, self.urls, self.event_id = http, urls, ""
        http.headers.update({"accept": "application/json, text/event-stream", "mcp-protocol-version": version})

    async def post(self, **message):
        return (await self.http.post(f"{self.urls[1]}/mcp", json={"jsonrpc": "2.0", **message})).raise_for_status()

    async def cancel(self, id=7):
        await self.post(method="notifications/cancelled", params={"requestId": id})

    async def fill_in(self, form, answer):
        await self.post(id=form["id"], result={"action": "accept", "content": {"answer": answer}})

    def call(self, name, request=7, /, **arguments):
        body = {
            "jsonrpc": "2.0",
            "id": request,
            "method": "tools/call",
            "params": {"name": name, "arguments": arguments},
        }
        return self._stream("POST", self.urls[0], json=body)

    def resume(self):
        return self._stream("GET", self.urls[1], headers={"last-event-id": self.event_id})

    @asynccontextmanager
    async def _stream(self, method, url, **options):
        async with self.http.stream(method, f"{url}/mcp", **options) as reply, aclosing(self._events(reply)) as events:
            yield events

    async def _events(self, reply):
        """Yield each message, and None for an event that has only an ID."""
        async for line in reply.aiter_lines():
            name, _, value = line.partition(": ")
            if name == "id":
                self.event_id = value
            elif name == "data":
                yield json.loads(value or "null")


async def message(events):
    return await anext(events) or await anext(events)


async def result(events):
    return (await message(events))["result"]["structuredContent"]


@pytest.fixture
async def connect(gateways, monkeypatch):
    monkeypatch.setattr(waiting, "FORM_POLL_S", 0.02)
    await gateways.agent()
    # The first URL is that of `gateways.last`.
    urls = [await gateways.serve(protocols=["mcp"], expose=["*"], secret=None) for _ in range(2)][::-1]

    async def connect(token=ADA, version="2025-11-25"):
        host = Host(gateways.client("", token), [*urls], version)
        hello = HELLO | {"protocolVersion": version, "capabilities": {"elicitation": {}}}
        reply = await host.post(id=0, method="initialize", params=hello)
        host.http.headers["mcp-session-id"] = reply.headers["mcp-session-id"]
        return host

    return connect


async def test_lost_connection_cancels_nothing_and_the_request_resumes_on_another_replica(gateways, connect):
    host = await connect()
    async with host.call("slow") as events:
        await anext(events)
    async with host.resume() as events:
        await anext(events)
        gateways.release()
        reply = await message(events)
    assert (reply["id"], reply["result"]["structuredContent"]) == (7, {"result": "done"})


@on_both
async def test_cancellation_on_another_replica_ends_only_the_call_of_its_own_session(gateways, connect):
    host, twin, bob = await connect(), await connect(), await connect(BOB)
    bob.http.headers["mcp-session-id"] = twin.http.headers["mcp-session-id"]
    async with host.call("slow") as stopped, twin.call("slow") as kept:
        await anext(stopped), await anext(kept)
        await bob.cancel(), await twin.cancel(8), await host.cancel()
        assert "slow: cancelled" in str(await message(stopped))
        gateways.release()
        assert await result(kept) == {"result": "done"}


async def test_cancellation_that_overtakes_its_request_still_cancels_the_call(connect):
    host = await connect()
    await host.cancel()
    async with host.call("gated") as events:
        assert "gated: cancelled" in str(await message(events))


async def impatient(gateways, connect):
    host = await connect()
    host.urls[0] = await gateways.serve(protocols=["mcp"], expose=["*", "approve:human"], pending_after=0.01)
    return host


async def test_cancelling_a_finished_request_or_a_poll_leaves_the_call_running(gateways, connect):
    host = await impatient(gateways, connect)
    async with host.call("slow") as events:
        id = (await result(events))["pending"]["id"]
    await host.cancel()
    host.urls[0] = host.urls[1]
    async with host.call("mesh_continue", 8, id=id) as events:
        await anext(events)
        await host.cancel(8)
        gateways.release()
        assert await result(events) == {"result": "done"}


async def left_open(gateways, host):
    """Return the ID of a call, and a form whose request has returned a pending result."""
    id = (await gateways.last.calls.submit(Caller("ada"), "approve", {"amount": 5})).id
    await gateways.last.calls.wait(Caller("ada"), id, 60)
    async with host.call("mesh_continue", id=id) as events:
        form, reply = await message(events), (await message(events))["result"]
    assert "filling in a form" in reply["content"][0]["text"]
    return id, form


@pytest.mark.parametrize("late", ["valid", "invalid", "elsewhere"])
async def test_form_outlasts_pending_results_without_being_repeated(gateways, connect, late):
    host = await impatient(gateways, connect)
    id, form = await left_open(gateways, host)
    async with host.call("mesh_continue", 8, id=id) as events:
        assert (await result(events))["pending"]["questions"][0]["text"] == "Pay 5?"
    if late == "elsewhere":
        await gateways.last.calls.answer(Caller("ada"), *question_of(form["id"]), "no")
    else:
        await host.fill_in(form, "no" if late == "valid" else "maybe")
    host.urls[0] = host.urls[1]
    async with host.call("mesh_continue", 9, id=id) as events:
        if late == "invalid":
            again = await message(events)
            assert "'maybe' is not one of" in again["params"]["message"]
            await host.fill_in(again, "no")
        elif late == "elsewhere":
            assert (await message(events))["params"] == {"requestId": form["id"]}
        assert (await result(events))["answer"] == "no"


async def test_form_that_the_host_has_dropped_is_sent_again(gateways, connect, monkeypatch):
    host = await impatient(gateways, connect)
    with monkeypatch.context() as patch:
        patch.setattr(sessions, "FORM_TTL_S", 0)
        id, _ = await left_open(gateways, host)
    host.urls[0] = host.urls[1]
    async with host.call("mesh_continue", 8, id=id) as events:
        await host.fill_in(await message(events), "no")
        assert (await result(events))["answer"] == "no"


@pytest.mark.parametrize("version", ["2025-06-18", "2025-11-25"])
async def test_form_is_shown_again_after_an_invalid_reply_to_another_replica(connect, version):
    host, bob = await connect(version=version), await connect(BOB)
    async with host.call("approve", amount=5) as events:
        await host.fill_in(await message(events), "maybe")
        form = await message(events)
        assert "'maybe' is not one of" in form["params"]["message"]
        await bob.fill_in(form, "yes")
        await host.fill_in(form, "no")
        assert (await result(events))["answer"] == "no"
    assert bool(host.event_id) == (version == "2025-11-25")


async def test_question_is_returned_as_pending_if_the_client_fails_to_show_the_form(connect):
    host = await connect()
    async with host.call("approve", amount=5) as events:
        await host.post(id=(await message(events))["id"], error={"code": -32601, "message": "no forms"})
        assert (await result(events))["pending"]["questions"][0]["text"] == "Pay 5?"


async def test_form_is_withdrawn_if_its_question_is_answered_elsewhere(gateways, connect):
    async with (await connect()).call("approve", amount=5) as events:
        form = await message(events)
        await gateways.last.calls.answer(Caller("ada"), *question_of(form["id"]), "yes")
        assert (await message(events))["params"] == {"requestId": form["id"]}
        assert (await result(events))["answer"] == "yes"


async def test_stopping_gateway_does_not_give_an_open_form_to_the_model(gateways, connect):
    host = await connect()
    async with host.call("approve", amount=5) as events:
        await message(events)
        gateways.last.stopping.set()
        assert (await message(events))["method"] == "notifications/cancelled"
        pending = (await result(events))["pending"]
    assert pending["questions"] == []
    host.urls[0] = host.urls[1]
    async with host.call("mesh_continue", 8, id=pending["id"]) as events:
        await host.fill_in(await message(events), "no")
        assert (await result(events))["answer"] == "no"


@pytest.mark.full
async def test_form_from_a_killed_gateway_is_not_shown_twice_and_its_answer_arrives(gateways, connect):
    host, doomed = await connect(), await gateways.process("--protocols", "mcp")
    host.urls[0] = doomed.url
    async with host.call("approve", amount=5) as events:
        form = await message(events)
        doomed.kill()
    async with host.resume() as events:
        await anext(events)
        await host.fill_in(form, "no")
        assert (await result(events))["answer"] == "no"


async def test_event_id_resumes_nothing_for_another_caller_or_if_it_is_malformed(connect):
    host, bob = await connect(), await connect(BOB)
    async with host.call("gated") as events:
        await anext(events)
    bob.event_id = host.event_id
    async with bob.resume() as events:
        assert (await anext(events))["error"]["code"] == -32602
    assert (await host.http.get(f"{host.urls[0]}/mcp", headers={"last-event-id": "7"})).status_code == 400


async def test_link_is_sent_as_text_to_a_revision_without_links(gateways, connect):
    agent = Agent("reports")

    @agent.capability("report")
    async def report() -> Content:
        return Content(url="https://example.test/report")

    await gateways.agent(agent)
    async with (await connect(version="2025-03-26")).call("report") as events:
        assert (await anext(events))["result"]["content"] == [{"type": "text", "text": "https://example.test/report"}]


@pytest.mark.full
async def test_closing_a_stdio_host_cancels_nothing(gateways, connect, mesh):
    words = ["-m", "streammesh", "--url", mesh.url, "-N", mesh.namespace, "mcp", "--expose", "slow"]
    server = await asyncio.create_subprocess_exec(sys.executable, *words, stdin=asyncio.subprocess.PIPE)
    calls, local = gateways.last.calls, Caller("local")
    try:
        for sent in [
            {"id": 0, "method": "initialize", "params": HELLO},
            {"method": "notifications/initialized"},
            {"id": 1, "method": "tools/call", "params": {"name": "slow"}},
        ]:
            server.stdin.write(json.dumps({"jsonrpc": "2.0", **sent}).encode() + b"\n")
        await eventually(lambda: calls.list(local))
    finally:
        server.stdin.close()
        await server.wait()
    gateways.release()
    assert (await calls.wait(local, (await calls.list(local))[0].id, 60)).state == "succeeded"


@pytest.mark.full
async def test_stdio_form_outlasts_its_request_so_that_a_client_timeout_cancels_nothing(gateways, connect, mesh):
    words = ["-m", "streammesh", "--url", mesh.url, "-N", mesh.namespace, "mcp", "--expose=*", "--pending-after=0.05s"]
    pipe = asyncio.subprocess.PIPE
    server = await asyncio.create_subprocess_exec(sys.executable, *words, stdin=pipe, stdout=pipe, stderr=pipe)
    calls, local, ids, received = gateways.last.calls, Caller("local"), count(100), []

    def post(**sent):
        server.stdin.write(json.dumps({"jsonrpc": "2.0", **sent}).encode() + b"\n")

    async def request(method, **params):
        post(id=next(ids), method=method, params=params)
        while "method" in (reply := json.loads(await server.stdout.readline())):
            received.append(reply)
        return reply["result"]

    async def poll(id):
        return await request("tools/call", name="mesh_continue", arguments={"id": id})

    async def next_message(id):
        while not received:
            await poll(id)
        return received.pop(0)

    async def open_form():
        started = await request("tools/call", name="approve", arguments={"amount": 5})
        id = started["structuredContent"]["pending"]["id"]
        return id, await next_message(id)

    try:
        await request("initialize", **HELLO | {"capabilities": {"elicitation": {}}})
        post(method="notifications/initialized")
        id, form = await open_form()
        post(method="notifications/cancelled", params={"requestId": 101})
        assert "filling in a form" in str(await poll(id))
        post(id=form["id"], result={"action": "accept", "content": {"answer": "maybe"}})
        again = await next_message(id)
        assert "'maybe' is not one of" in again["params"]["message"]
        post(id=again["id"], result={"action": "accept", "content": {"answer": "no"}})
        assert (await calls.wait(local, id, 60, until=lambda view: view.final)).result["answer"] == "no"

        id, form = await open_form()
        await calls.cancel(local, id)
        assert (await next_message(id))["params"]["requestId"] == form["id"]
        id, _ = await open_form()
    finally:
        server.stdin.close()
        _, log = await server.communicate()
    assert (server.returncode, b"Traceback" in log) == (0, False), log.decode()
    assert (await calls.view(local, id)).state == "asking"
