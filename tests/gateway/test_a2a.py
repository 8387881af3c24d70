"""A2A through the official Python client and raw requests, on in-process and killed gateways."""

from __future__ import annotations

import asyncio
import json
import runpy
import shlex
import threading
from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass
from functools import reduce
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock
from uuid import uuid4

import httpx
import pytest
from a2a.client import ClientConfig, ClientFactory
from a2a.types import a2a_pb2 as a2a
from google.protobuf.json_format import ParseDict

from streammesh import Agent, Run, TaskContext
from streammesh.errors import StoreUnavailable
from streammesh.gateway.a2a import messages as a2a_messages
from streammesh.gateway.a2a import responses as a2a_responses
from streammesh.gateway.attachments import Attachments
from streammesh.gateway.push import push_agent
from streammesh.testing.leaks import leaked_keys
from tests.gateway.gateways import ADA, BOB, Gateways, documented, on_both
from tests.gateway.push_receiver import Receiver
from tests.support.eventually import eventually
from tests.support.node import run_script

pytestmark = pytest.mark.anyio
VERSION = {"A2A-Version": "1.0"}
NOW = {"returnImmediately": True}
HOOK = {"url": "https://hooks.example.test/events", "token": "hush-1"}
JS_CLIENT = """
import { SendMessageRequest, TaskState } from "@a2a-js/sdk";
import { ClientFactory, JsonRpcTransportFactory, RestTransportFactory } from "@a2a-js/sdk/client";

const [url, token, binding] = process.argv.slice(-3);
const transport = binding === "JSONRPC" ? new JsonRpcTransportFactory() : new RestTransportFactory();
const client = await new ClientFactory({ transports: [transport] }).createFromUrl(url);

async function send(fields = {}) {
  const message = { messageId: crypto.randomUUID(), role: "ROLE_USER", ...fields };
  const serviceParameters = { Authorization: `Bearer ${token}` };
  const reply = await client.sendMessage(SendMessageRequest.fromJSON({ message }), { serviceParameters });
  if (!("status" in reply)) throw new Error("expected a task");
  return reply;
}

let task = await send({ metadata: { skill: "approve" }, parts: [{ data: { amount: 40 } }] });
if (task.status?.state === TaskState.TASK_STATE_INPUT_REQUIRED) {
  task = await send({ taskId: task.id, parts: [{ text: "yes" }] });
}
console.log(task.artifacts[0].parts[0].content?.value);
"""


def message(skill: str = "", data: Any = None, *, text: str | None = None, **fields: Any) -> dict[str, Any]:
    part = {"data": data or {}} if text is None else {"text": text}
    return {"messageId": str(uuid4()), "role": "ROLE_USER", "parts": [part], "metadata": {"skill": skill}, **fields}


async def rpc(http: httpx.AsyncClient, method: str, **params: Any) -> Any:
    body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    reply = (await http.post("/a2a", json=body, headers=VERSION)).json()
    return reply.get("result", reply.get("error"))


async def send(http: httpx.AsyncClient, sent: dict[str, Any], **configuration: Any) -> Any:
    reply = await rpc(http, "SendMessage", message=sent, configuration=configuration)
    return reply.get("task", reply)


async def subscribe(http: httpx.AsyncClient, id: str, cursor: str = "") -> AsyncIterator[dict[str, Any]]:
    headers = {**VERSION, **({"Last-Event-ID": cursor} if cursor else {})}
    async with http.stream("GET", f"/a2a/tasks/{id}:subscribe", headers=headers) as response:
        async for line in response.aiter_lines():
            if line.startswith("data:"):
                yield json.loads(line[5:])


def extend(text: str, event: dict[str, Any]) -> str:
    update = event.get("artifactUpdate")
    if not update or update["artifact"]["name"] != "stream":
        return text
    return (text if update.get("append") else "") + str(update["artifact"]["parts"][0]["text"])


@pytest.mark.parametrize("binding", ["JSONRPC", "HTTP+JSON"])
async def test_python_a2a_client_can_answer_a_workflow_question_and_list_and_cancel_tasks(
    gateways: Gateways, binding: str
) -> None:
    await gateways.agent()
    url = await gateways.serve(protocols=["a2a"])
    config = ClientConfig(httpx_client=gateways.client(url, ADA), supported_protocol_bindings=[binding])
    client = await ClientFactory(config).create_from_url(url)

    async def last_status(sent: dict[str, Any]) -> tuple[str, int]:
        events = [event async for event in client.send_message(ParseDict({"message": sent}, a2a.SendMessageRequest()))]
        return events[0].task.id, events[-1].status_update.status.state or events[-1].task.status.state

    id, state = await last_status(message("approve", {"amount": 7}))
    assert state == a2a.TASK_STATE_INPUT_REQUIRED
    assert await last_status(message(text="yes", taskId=id)) == (id, a2a.TASK_STATE_COMPLETED)
    task = await client.get_task(a2a.GetTaskRequest(id=id))
    assert [one.role for one in task.history] == [a2a.ROLE_USER, a2a.ROLE_AGENT, a2a.ROLE_USER]
    assert [one.id for one in (await client.list_tasks(a2a.ListTasksRequest(context_id=task.context_id))).tasks] == [id]
    id = (await send(gateways.client(url, ADA), message("gated"), **NOW))["id"]
    assert (await client.cancel_task(a2a.CancelTaskRequest(id=id))).status.state == a2a.TASK_STATE_CANCELED


@pytest.mark.sharded
async def test_same_message_sent_to_two_gateways_runs_its_task_once(gateways: Gateways) -> None:
    agent, runs = Agent("once"), []

    @agent.capability("add")
    async def add(a: int, b: int) -> int:
        runs.append(a)
        return a + b

    await gateways.agent(agent)
    both = [gateways.client(await gateways.serve(protocols=["a2a"]), ADA) for _ in range(2)]
    sent = message("add", {"a": 3, "b": 4})
    tasks = await asyncio.gather(*(send(both[number % 2], sent) for number in range(100)))
    assert len({task["id"] for task in tasks}) == 1
    assert runs == [3]
    assert all(len(task["history"]) == 1 and task["artifacts"][0]["parts"] == [{"data": 7}] for task in tasks)


async def test_bad_requests_get_protocol_errors_and_enqueue_nothing(gateways: Gateways) -> None:
    await gateways.agent()
    http = gateways.client(await gateways.serve(protocols=["a2a"]), ADA)
    for sent in (
        *(message("add", {"a": "x", "b": 1}), message("add", {"a": 2**53, "b": 1}), message("add", [1]), message()),
        *(message("hidden"), message("echo", parts=[]), message("echo", parts=7), message("echo", text="x", role=2)),
    ):
        assert (await send(http, sent))["code"] == -32602, sent
    assert (await send(http, message("echo", text="x"), taskPushNotificationConfig=HOOK))["code"] == -32003
    for body, kind, status in (
        (b"{", "application/json", 400),
        (b"[]", "application/json", 400),
        (b"{}", "text/plain", 415),
        (b" " * (2**20 + 1), "application/json", 413),
    ):
        headers = {**VERSION, "Content-Type": kind}
        assert (await http.post("/a2a", content=body, headers=headers)).json()["error"]["code"] < 0
        assert (await http.post("/a2a/message:send", content=body, headers=headers)).json()["error"]["code"] == status
    assert (await rpc(http, "ListTasks"))["tasks"] == []


async def test_callers_cannot_tell_that_the_call_of_another_caller_exists(gateways: Gateways) -> None:
    await gateways.agent()
    async with Receiver() as receiver:
        url = await gateways.serve(protocols=["a2a"], push_to=receiver.targets())
        ada, bob = gateways.client(url, ADA), gateways.client(url, BOB)
        id = (await send(ada, message("approve", {"amount": 7})))["id"]

        async def replies(id: str) -> list[Any]:
            found = [await rpc(bob, method, id=id) for method in ("GetTask", "CancelTask", "SubscribeToTask")]
            for verb in ("Create", "Get", "Delete"):
                found.append(await rpc(bob, f"{verb}TaskPushNotificationConfig", taskId=id, id="a", **HOOK))
            found.append(await rpc(bob, "ListTaskPushNotificationConfigs", taskId=id))
            for method in ("SendMessage", "SendStreamingMessage"):
                found.append(await rpc(bob, method, message=message(text="yes", taskId=id)))
            return found

        assert await replies(id) == await replies("r-" + "0" * 32)
        assert {reply["code"] for reply in await replies(id)} == {-32001}
    assert (await rpc(bob, "ListTasks"))["tasks"] == []
    assert "hidden" not in str(await rpc(ada, "GetExtendedAgentCard"))
    assert (await send(ada, message("crash")))["status"]["message"]["parts"] == [{"text": "failed"}]
    await rpc(ada, "CancelTask", id=id)


@pytest.mark.sharded
async def test_push_notifications_report_questions_and_completion_and_the_api_hides_their_token(
    gateways: Gateways,
) -> None:
    await gateways.agent()
    async with Receiver() as receiver:
        await gateways.agent(push_agent(receiver.targets()))
        http = gateways.client(await gateways.serve(protocols=["a2a"], push_to=receiver.targets()), ADA)
        id = (await send(http, message("approve", {"amount": 7}), taskPushNotificationConfig=HOOK))["id"]
        await eventually(lambda: receiver.received)
        await send(http, message(text="yes", taskId=id))
        await eventually(lambda: receiver.states() == ["TASK_STATE_INPUT_REQUIRED", "TASK_STATE_COMPLETED"])
        assert receiver.received[1][0]["x-a2a-notification-token"] == "hush-1"
        assert "hush" not in str(await rpc(http, "ListTaskPushNotificationConfigs", taskId=id))
        bad = await rpc(http, "CreateTaskPushNotificationConfig", taskId=id, **{**HOOK, "token": "hush\r\nX: y"})
        assert bad["code"] == -32602
        assert "hush" not in str(bad)

        async def idle() -> bool:
            return not any(leak.startswith("task ") for leak in await leaked_keys(gateways.mesh))

        await eventually(idle)


@dataclass
class Order:
    quantity: int


async def test_text_message_is_parsed_as_json_arguments_or_rejected_if_it_is_not_json(gateways: Gateways) -> None:
    agent = Agent("text")

    @agent.capability("search")
    async def search(query: str | None = None, limit: int = 10) -> str:
        return f"found {query}"

    @agent.capability("place")
    async def place(order: Order) -> str:
        return f"placed {order.quantity}"

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(protocols=["a2a"], expose=["*"]), ADA)
    for skill, text, result in (
        ("search", '{"query": "hats"}', "found hats"),
        ("place", '{"order": {"quantity": 3}}', "placed 3"),
    ):
        assert (await send(http, message(skill, text=text)))["artifacts"][0]["parts"] == [{"text": result}]
    assert (await send(http, message("search", text="hats")))["code"] == -32602


async def test_stream_sends_all_chunks_before_the_question_that_follows_them(gateways: Gateways) -> None:
    agent = Agent("drafts")

    @agent.capability("write")
    async def write(ctx: TaskContext) -> None:
        for number in range(300):
            ctx.emit(f"{number} ")

    @agent.workflow("draft")
    async def draft(run: Run) -> str:
        await run.call("write", emit_to="run")
        return await run.ask("Send it?", to="caller")

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(protocols=["a2a"], expose=["draft"]), ADA)
    sent = message("draft")
    # The repeat starts when the question is already open.
    for _ in range(2):
        reply = await http.post("/a2a/message:stream", json={"message": sent}, headers=VERSION)
        events = [json.loads(line[5:]) for line in reply.text.splitlines() if line.startswith("data:")]
        assert reduce(extend, events, "") == "".join(f"{number} " for number in range(300))
        assert events[0]["task"]["status"]["state"] != "TASK_STATE_INPUT_REQUIRED"
        assert events[-1]["statusUpdate"]["status"]["state"] == "TASK_STATE_INPUT_REQUIRED"


async def test_push_notification_with_a_large_result_is_delivered_even_if_the_push_agent_starts_late(
    gateways: Gateways, caplog: pytest.LogCaptureFixture
) -> None:
    agent, report = Agent("reports"), "x" * 2**21

    @agent.capability("export")
    async def export() -> str:
        return report

    await gateways.agent(agent)
    async with Receiver() as receiver:
        http = gateways.client(await gateways.serve(protocols=["a2a"], expose=["export"], push_to=receiver.targets()))
        task = await send(http, message("export"), taskPushNotificationConfig=HOOK)
        assert task["artifacts"][0]["parts"] == [{"text": report}]
        await rpc(http, "CreateTaskPushNotificationConfig", taskId=task["id"], **HOOK)
        assert caplog.text.count("no running agent delivers push notifications") == 1
        await gateways.agent(push_agent(receiver.targets()))
        await eventually(lambda: receiver.received)
        assert receiver.received[0][1]["task"]["artifacts"] == task["artifacts"]


@pytest.mark.costly
@on_both
@pytest.mark.full
async def test_questions_streams_and_push_survive_a_killed_gateway(gateways: Gateways) -> None:
    await gateways.agent()
    async with Receiver(statuses=[500, 503, 500]) as receiver:
        # The list names only this test's receiver, by its address.
        own = f"http://127.0.0.1:{receiver.port}"
        first = await gateways.process("--protocols", "a2a", "--push-to", own)
        http = gateways.client(first.url, ADA)
        asked = await asyncio.gather(*(send(http, message("approve", {"amount": n})) for n in range(100)))
        sent = message("count", {"n": 200, "hold_at": 50})
        id = (await send(http, sent, **NOW, taskPushNotificationConfig={"url": own}))["id"]
        text = cursor = ""
        async with aclosing(subscribe(http, id)) as events:
            async for event in events:
                if (text := extend(text, event)).endswith("49 "):
                    cursor = event["artifactUpdate"]["metadata"]["cursor"]
                    first.kill()
                    break
        http = gateways.client(await gateways.serve(protocols=["a2a"]), ADA)
        replay, replayed = subscribe(http, id), ""
        await anext(replay)
        gateways.release()
        async for event in replay:
            replayed = extend(replayed, event)
        async for event in subscribe(http, id, cursor):
            text = extend(text, event)
        assert text == replayed == "".join(f"{n} " for n in range(200))
        done = await asyncio.gather(*(send(http, message(text="yes", taskId=task["id"])) for task in asked))
        assert {task["status"]["state"] for task in done} == {"TASK_STATE_COMPLETED"}
        await gateways.agent(push_agent(receiver.targets(own)))
        await eventually(lambda: receiver.states() == ["TASK_STATE_COMPLETED"] * 4)


@pytest.mark.full
@pytest.mark.parametrize("binding", ["JSONRPC", "HTTP+JSON"])
async def test_the_javascript_client_answers_a_question(gateways: Gateways, binding: str) -> None:
    await gateways.agent()
    assert "yes" in await run_script(JS_CLIENT, await gateways.serve(protocols=["a2a"]), ADA, binding)


async def test_the_request_in_the_guide_starts_the_overviews_workflow(gateways: Gateways, tmp_path: Path) -> None:
    (tmp_path / "support.py").write_text(documented("overview", "python"))
    await gateways.agent(runpy.run_path(str(tmp_path / "support.py"))["agent"])
    http = gateways.client(await gateways.serve(protocols=["a2a"], expose=["reply"]))
    _, url, _, version, _, media_type, _, body = shlex.split(documented("a2a", "text").replace("\\\n", ""))
    headers = dict(header.split(": ") for header in (version, media_type))
    reply = await http.post(httpx.URL(url).path, content=body, headers=headers)
    assert reply.json()["task"]["status"]["state"] == "TASK_STATE_INPUT_REQUIRED"


async def test_quotas_outages_and_nan_are_not_reported_as_a_crash(gateways: Gateways, monkeypatch: Any) -> None:
    await gateways.agent()
    http = gateways.client(await gateways.serve(protocols=["a2a"], max_calls=1, max_streams=1))
    http.headers.update({**VERSION, "content-type": "application/json"})
    id = (await send(http, message("gated"), **NOW))["id"]
    for path in ("/a2a/message:send", "/a2a/message:stream"):
        reply = await http.post(path, json={"message": message("gated")})
        assert (reply.status_code, reply.headers["retry-after"]) == (429, "1")
    assert "RESOURCE_EXHAUSTED" in str((await send(http, message("gated")))["data"])
    async with aclosing(subscribe(http, id)) as events:
        await anext(events)
        assert (await http.get(f"/a2a/tasks/{id}:subscribe")).status_code == 429
    for number in ("NaN", "1e999"):
        for body in ({"message": message("add", {"a": "?"})}, {"message": message("add"), "metadata": {"a": "?"}}):
            reply = await http.post("/a2a/message:send", content=json.dumps(body).replace('"?"', number))
            assert reply.status_code == 400

    monkeypatch.setattr(Attachments, "read", AsyncMock(side_effect=StoreUnavailable("redis.internal is down")))
    reply = await http.get(f"/a2a/tasks/{id}")
    assert (reply.status_code, "redis.internal" in reply.text) == (503, False)


async def test_blocking_message_sends_bytes_while_it_waits_and_is_still_json(
    gateways: Gateways, monkeypatch: Any
) -> None:
    monkeypatch.setattr(a2a_responses, "KEEP_ALIVE_S", 0.01)
    await gateways.agent()
    http, body = gateways.client(await gateways.serve(protocols=["a2a"])), b""
    async with http.stream("POST", "/a2a/message:send", json={"message": message("slow")}, headers=VERSION) as reply:
        async for part in reply.aiter_bytes():
            if len(body := body + part) > 1:
                gateways.release()
    assert json.loads(body)["task"]["status"]["state"] == "TASK_STATE_COMPLETED"


async def test_another_agent_cannot_answer_a_question_for_a_person(gateways: Gateways) -> None:
    await gateways.agent()
    http = gateways.client(await gateways.serve(protocols=["a2a"], expose=["approve:human"]))
    id = (await send(http, message("approve", {"amount": 5})))["id"]
    assert (await send(http, message(text="yes", taskId=id)))["code"] == -32004
    assert await gateways.mesh.inbox.count() == 1


async def test_a2a_0_3_push_is_rejected_and_its_token_is_not_logged(gateways: Gateways, caplog: Any) -> None:
    await gateways.agent()
    target = await gateways.serve()
    http = gateways.client(await gateways.serve(protocols=["a2a"], push_to=[target]))
    id, method = (await send(http, message("gated"), **NOW))["id"], "tasks/pushNotificationConfig/set"
    for config, code in [({"url": target}, -32003), ({"token": "hush-1"}, -32602)]:
        body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": {"taskId": id, "pushNotificationConfig": config}}
        assert (await http.post("/a2a", json=body)).json()["error"]["code"] == code
    assert "hush-1" not in caplog.text


async def test_large_result_is_converted_to_protobuf_outside_the_event_loop(gateways, monkeypatch):
    agent, convert, threads = Agent("reports"), a2a_messages.result_of, []
    monkeypatch.setattr(a2a_messages, "result_of", lambda view: threads.append(threading.get_ident()) or convert(view))

    @agent.capability("rows")
    async def rows(count: int) -> list[str]:
        return ["x" * 100] * count

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(protocols=["a2a"], expose=["rows"]))
    for count in (1, 200):
        task = await send(http, message("rows", {"count": count}))
        assert task["artifacts"][0]["parts"] == [{"data": ["x" * 100] * count}]
    assert [thread == threading.get_ident() for thread in threads] == [True, False]
