"""The HTTP API: calls, errors, isolation, quotas, webhooks, and the loss of a gateway."""

import asyncio
import hmac
import json
import subprocess
import sys

import httpx
import pytest
from openapi_spec_validator import validate
from starlette.applications import Starlette
from starlette.routing import Mount

from streammesh.gateway import Gateway
from tests.gateway.gateways import ADA, BOB, on_both
from tests.support.eventually import eventually

JSON = {"content-type": "application/json"}


@pytest.fixture
async def http(gateways):
    await gateways.agent()
    return gateways.client(await gateways.serve(signals=["go"], hooks={"on_event": "s" * 16}, max_calls=3))


async def start(http, name, wait=30, **payload):
    return (await http.post(f"/v1/start/{name}?wait={wait}", json=payload)).json()


@on_both
async def test_api_returns_results_and_only_public_error_messages(http):
    assert (await start(http, "add", a=1, b=2))["result"] == 3
    assert (await start(http, "reject"))["error"] == "out of stock"
    assert (await start(http, "crash"))["error"] == "failed"
    assert [call["name"] for call in (await http.get("/v1/calls")).json()["calls"]] == ["crash", "reject", "add"]
    document = (await http.get("/openapi.json")).json()
    validate(document)
    assert "hidden" not in json.dumps(document)
    assert (await http.post("/v1/start/hidden")).status_code == 404


async def test_bad_requests_enqueue_nothing(http, mesh):
    good = b'{"a":1,"b":2}'
    for status, body, headers in [
        (400, b"{", JSON),
        (400, b"[" * 999, JSON),
        (422, b"[]", JSON),
        (422, b'{"a":1.0,"b":2}', JSON),
        (413, good + b" " * 2**20, JSON),
        (415, good, {"content-type": "text/plain"}),
        (401, good, {**JSON, "authorization": "Bearer wrong"}),
        (403, good, {**JSON, "origin": "https://other.test"}),
        (421, good, {**JSON, "host": "other.test"}),
    ]:
        assert (await http.post("/v1/start/add", content=body, headers=headers)).json()["status"] == status
    assert await mesh.tasks() == []


@on_both
async def test_callers_cannot_tell_that_the_call_of_another_caller_exists(http, gateways):
    call, bob = await start(http, "approve", amount=5), gateways.client(str(http.base_url), BOB)
    answer = f"/answers/{call['questions'][0]['key']}"
    for path in ("", "?wait=1", "/stream", "/cancel", answer, f"{answer}/decline", "/signals/go"):
        method = "GET" if path in ("", "?wait=1", "/stream") else "POST"
        replies = [
            await bob.request(method, f"/v1/calls/{id}{path}", json="yes") for id in (call["id"], "r-" + "0" * 32)
        ]
        assert [(reply.status_code, reply.text) for reply in replies] == [(404, replies[1].text)] * 2
    assert (await bob.get("/v1/calls")).json()["calls"] == []
    assert (await http.post(f"/v1/calls/{call['id']}{answer}", json="maybe")).status_code == 422
    assert (await http.post(f"/v1/calls/{call['id']}{answer}", json="yes")).status_code == 204


@on_both
async def test_questions_addressed_to_others_are_hidden_from_the_caller(http, mesh):
    id = (await start(http, "escalate", wait=0))["id"]
    (question,) = await eventually(mesh.inbox.questions)
    call = (await http.get(f"/v1/calls/{id}")).json()
    assert (call["state"], call["questions"]) == ("working", [])
    assert (await http.post(f"/v1/calls/{id}/answers/{question.path}", json="yes")).status_code == 409


async def test_caller_gets_429_while_its_unfinished_calls_fill_its_quota(http):
    ids = [(await start(http, "gated", wait=0))["id"] for _ in range(3)]
    assert (await start(http, "add", a=1, b=2))["status"] == 429
    await http.post(f"/v1/calls/{ids[0]}/signals/go", json=7)
    assert (await http.get(f"/v1/calls/{ids[0]}?wait=30")).json()["result"] == 7
    assert (await start(http, "add", a=1, b=2))["result"] == 3


async def test_closed_stream_no_longer_counts_toward_the_stream_quota(gateways):
    await gateways.agent()
    http = gateways.client(await gateways.serve(max_streams=1))
    path = f"/v1/calls/{(await start(http, 'gated', wait=0))['id']}/stream"

    async def opens():
        async with http.stream("GET", path) as reply:
            return reply.status_code == 200

    async with http.stream("GET", path):
        assert (await http.get(path)).status_code == 429
    await eventually(opens)


async def test_gateway_mounted_in_an_asgi_app_authenticates_callers_and_returns_prefixed_urls(gateways, mesh):
    await gateways.agent()
    gateway = Gateway(mesh, expose=["add"], identify=lambda request: request.headers.get("x-user"))
    transport = httpx.ASGITransport(Starlette(routes=[*gateway.well_known, Mount("/mesh", gateway)]))
    async with gateway, httpx.AsyncClient(transport=transport, base_url="http://localhost/mesh") as http:
        assert (await http.get("/healthz")).status_code == 200
        assert (await http.get("/v1/calls")).status_code == 401
        http.headers["x-user"] = "ada"
        location = (await http.post("/v1/start/add", json={"a": 1, "b": 2})).headers["location"]
        assert (await http.get(f"{location}?wait=30")).json()["result"] == 3


async def test_webhook_rejects_a_bad_signature_and_starts_one_task_for_a_repeated_delivery(http, gateways, mesh):
    sender, body = gateways.client(str(http.base_url), None), b'{"ref":"main"}'
    signed = {**JSON, "x-signature-256": "sha256=" + hmac.new(b"s" * 16, body, "sha256").hexdigest()}
    assert (await sender.post("/v1/hooks/on_event", content=body + b" ", headers=signed)).status_code == 403
    (id,) = {(await sender.post("/v1/hooks/on_event", content=body, headers=signed)).json()["id"] for _ in range(2)}
    assert await mesh.task(id).result(30) == {"ref": "main"}
    assert await mesh.queue.retry([id]) == [f"ok {id}"]


@pytest.mark.costly
@pytest.mark.full
@on_both
async def test_calls_and_streams_continue_on_a_second_gateway_after_the_first_is_killed(gateways, mesh):
    await gateways.agent_process()
    first, second = await gateways.process(), await gateways.process()
    a, b = gateways.client(first.url), gateways.client(second.url)
    once = {"json": {"a": 1, "b": 2}, "headers": {"idempotency-key": "k"}}
    replies = await asyncio.gather(*(http.post("/v1/start/add?wait=30", **once) for http in (a, b) * 50))
    assert len({reply.json()["id"] for reply in replies}) == 1
    assert [task.attempt for task in await mesh.tasks()] == [1]
    assert (await b.post("/v1/start/add", **{**once, "json": {"a": 2, "b": 2}})).status_code == 409
    calls = [await start(a, "approve", amount=amount) for amount in range(100)]
    stream = f"/v1/calls/{(await start(a, 'count', wait=0, n=200, hold_at=50))['id']}/stream"

    async def chunks(http, cursor="", most=None):
        values = []
        async with http.stream("GET", stream, headers={"last-event-id": cursor}) as reply:
            async for line in reply.aiter_lines():
                cursor = line[4:] if line.startswith("id: ") else cursor
                if line.startswith('data: {"value"'):
                    values.append(json.loads(line[6:])["value"])
                if len(values) == most:
                    first.kill()
                    break
        return values, cursor

    head, cursor = await chunks(a, most=50)
    gateways.release()
    assert head + (await chunks(b, cursor))[0] == (await chunks(b))[0] == [f"{n} " for n in range(200)]
    for amount, call in enumerate(calls):
        await b.post(f"/v1/calls/{call['id']}/answers/{call['questions'][0]['key']}", json="yes")
        assert (await b.get(f"/v1/calls/{call['id']}?wait=30")).json()["result"] == {"amount": amount, "answer": "yes"}


@pytest.mark.full
async def test_a_stream_restarts_when_its_agent_is_killed(gateways):
    agent = await gateways.agent_process()
    http = gateways.client(await gateways.serve())
    values, events = [], []
    path = f"/v1/calls/{(await start(http, 'count', wait=0, n=200, hold_at=50))['id']}/stream"
    async with http.stream("GET", path) as reply:
        async for line in reply.aiter_lines():
            events += [line[7:]] if line.startswith("event: ") else []
            if line == "event: restarted":
                values.clear()
            elif line.startswith('data: {"value"'):
                values.append(json.loads(line[6:])["value"])
                if len(values) == 50 and "restarted" not in events:
                    agent.kill()
                    gateways.release()
                    await gateways.agent()
    assert values == [f"{n} " for n in range(200)]
    assert (events.count("restarted"), events[-1]) == (1, "end")


@pytest.mark.costly
@pytest.mark.full
async def test_client_generated_from_the_openapi_schema_can_run_a_workflow(http, tmp_path):
    (tmp_path / "openapi.json").write_bytes((await http.get("/openapi.json")).content)
    (tmp_path / "config.json").write_text('{"post_hooks": []}')
    generate = "generate --path openapi.json --config config.json --meta none --output-path shop --fail-on-warning"
    program = f"""
from shop import AuthenticatedClient, models
from shop.api.default import answer, get_call, start_approve
client = AuthenticatedClient("{http.base_url}", "{ADA}", httpx_args={{"trust_env": False}})
call = start_approve.sync(client=client, body=models.ApproveInput(amount=5), wait=30)
answer.sync(call.id, call.questions[0].key, client=client, body="yes")
print(get_call.sync(call.id, client=client, wait=30).result)
"""
    for words in (["-m", "openapi_python_client", *generate.split()], ["-c", program]):
        command = [sys.executable, *words]
        done = await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout == "{'amount': 5, 'answer': 'yes'}\n"
