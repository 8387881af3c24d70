"""The HTTP API: calls, errors, isolation, quotas, webhooks, and the loss of a gateway."""

import asyncio
import hmac
import json

import pytest
from openapi_spec_validator import validate

from tests.gateway.gateways import BOB, on_both
from tests.support.eventually import eventually

JSON = {"content-type": "application/json"}


@pytest.fixture
async def http(gateways):
    await gateways.agent()
    return gateways.client(await gateways.serve(signals=["go"], hooks={"on_event": "s" * 16}, max_calls=3))


async def start(http, name, wait=30, **payload):
    return (await http.post(f"/v1/start/{name}?wait={wait}", json=payload)).json()


async def test_results_and_public_errors(http):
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


async def test_a_stranger_gets_the_reply_for_an_unknown_id(http, gateways):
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


async def test_questions_to_others_stay_inside(http, mesh):
    id = (await start(http, "escalate", wait=0))["id"]
    (question,) = await eventually(mesh.inbox.questions)
    call = (await http.get(f"/v1/calls/{id}")).json()
    assert (call["state"], call["questions"]) == ("working", [])
    assert (await http.post(f"/v1/calls/{id}/answers/{question.path}", json="yes")).status_code == 409


async def test_the_quota_counts_open_calls(http):
    ids = [(await start(http, "gated", wait=0))["id"] for _ in range(3)]
    assert (await start(http, "add", a=1, b=2))["status"] == 429
    await http.post(f"/v1/calls/{ids[0]}/signals/go", json=7)
    assert (await http.get(f"/v1/calls/{ids[0]}?wait=30")).json()["result"] == 7
    assert (await start(http, "add", a=1, b=2))["result"] == 3


async def test_a_webhook_needs_its_signature_and_runs_once(http, gateways, mesh):
    sender, body = gateways.client(str(http.base_url), None), b'{"ref":"main"}'
    signed = {**JSON, "x-signature-256": "sha256=" + hmac.new(b"s" * 16, body, "sha256").hexdigest()}
    assert (await sender.post("/v1/hooks/on_event", content=body + b" ", headers=signed)).status_code == 403
    (id,) = {(await sender.post("/v1/hooks/on_event", content=body, headers=signed)).json()["id"] for _ in range(2)}
    assert await mesh.task(id).result(30) == {"ref": "main"}


@pytest.mark.full
@on_both
async def test_calls_and_streams_survive_their_gateway(gateways, mesh):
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
