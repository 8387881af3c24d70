"""Calls as ordinary tasks and runs: callers' names, headers, keys, traces, sizes, retries and quotas."""

import threading
from urllib.parse import quote, unquote

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from opentelemetry.sdk.trace import TracerProvider

from streammesh import Agent, Run, TaskContext, Work
from streammesh.errors import ConfigError
from streammesh.gateway import Caller
from streammesh.gateway.call_labels import CallLabels, trace_fields
from streammesh.gateway.callers import RequestCaller
from streammesh.wire.limit_options import check_key
from tests.gateway.gateways import on_both
from tests.gateway.protocols import PROTOCOLS, start_by
from tests.gateway.test_http import start
from tests.gateway.test_mcp import call as call_tool
from tests.support.eventually import eventually

TRACEPARENT = f"00-{'ab' * 16}-{'cd' * 8}-01"


async def test_callers_with_any_name_can_use_every_protocol_and_see_only_their_calls(gateways, mesh):
    await gateways.agent()
    url = await gateways.serve(identify=lambda request: unquote(request.headers["x-user"]), protocols=PROTOCOLS)
    http = gateways.client(url, None)
    for name in ("jürgen", "j%C3%BCrgen", 'CN=Build {"Server"}', "名" * 1024, "a", "a b"):
        http.headers["x-user"] = quote(name)
        for protocol in PROTOCOLS:
            assert "hello" in str(await start_by(protocol, http, "echo", {"text": "hello"}))
        once = {"idempotency-key": "b c" if name == "a" else "c"}
        call = (await http.post("/v1/start/approve?wait=30", json={"amount": 1}, headers=once)).json()
        assert (await http.post(f"/v1/calls/{call['id']}/answers/{call['questions'][0]['key']}", json="no")).is_success
        assert (await http.post(f"/v1/calls/{(await start(http, 'gated', wait=0))['id']}/cancel")).is_success
        assert len((await http.get("/v1/calls")).json()["calls"]) == 5
        assert len(await mesh.tasks(header={"gateway.owner": name})) == 3
    assert (await http.get("/v1/calls", headers={"x-user": "a%0Ab"})).status_code == 403


async def test_synchronous_identify_keeps_its_thread_and_is_reported_once_if_it_blocks(gateways, monkeypatch, caplog):
    monkeypatch.setattr("streammesh.gateway.callers.SLOW_IDENTIFY_S", -1)
    # A sqlite3 connection, for example, works only in the thread that has opened it.
    users = threading.local()
    users.name = "ada"
    http = gateways.client(await gateways.serve(identify=lambda request: users.name))
    assert [(await http.get("/v1/calls")).status_code for _ in range(2)] == [200, 200]
    assert caplog.text.count("identify= blocked all requests") == 1


@given(st.text("aZ0 {}%~é名\n\0", min_size=1))
@example("x" * 200)
def test_any_text_gives_a_valid_key_that_depends_on_its_end(text):
    labels = CallLabels(keys={"*": "{input.chat}"})
    assert len({check_key(labels.key(Caller("ada"), "turn", {"chat": text + end})) for end in ("", "1", "2")}) == 3


@pytest.mark.parametrize(
    "headers",
    [{"a": "{user}"}, {"a": "{input.a"}, {"a": "{header.Authorization}"}, {"gateway.owner": "a"}, {"a b": "c"}],
)
def test_invalid_or_unsafe_header_templates_raise_at_startup(headers):
    with pytest.raises(ConfigError):
        CallLabels(headers)


@on_both
async def test_headers_key_and_trace_reach_tasks_runs_and_steps_in_every_protocol(gateways, mesh):
    agent, traces, headers = Agent("chat"), set(), []

    @agent.around
    async def record(work: Work):
        traces.add((work.kind, work.traceparent))
        yield

    @agent.capability("say")
    async def say(ctx: TaskContext, chat: dict) -> None:
        headers.append([ctx.headers.get(name) for name in ("chat", "user", "org")])

    @agent.workflow("turn")
    async def turn(run: Run, chat: dict) -> None:
        await run.call("say", chat=chat)

    await gateways.agent(agent)
    labels = {
        "chat": "{input.chat.id}",
        "user": lambda caller, name, payload: caller.name.upper(),
        "org": "{claim.org}",
    }
    keys = {"tu*": "{caller}:{input.chat.id}"}
    http = gateways.client(await gateways.serve(expose="*", protocols=PROTOCOLS, call_headers=labels, call_keys=keys))
    http.headers.update({"traceparent": TRACEPARENT, "tracestate": "shop=1", "baggage": "admin=1"})
    for protocol in PROTOCOLS:
        for name in ("say", "turn"):
            await start_by(protocol, http, name, {"chat": {"id": 42}})
        assert "needs input.chat.id" in str(await start_by(protocol, http, "turn", {"chat": {}}))
    assert headers == [["42", "ADA", None]] * 6
    assert traces == {("task", TRACEPARENT), ("run", TRACEPARENT)}
    assert len(await mesh.runs(header={"chat": "42"})) == 3
    for call in (await http.get("/v1/calls")).json()["calls"]:
        stored, key = (mesh.keys.run, "ada:42") if call["name"] == "turn" else (mesh.keys.task, "ada")
        fields = await mesh.store.command("HMGET", stored(call["id"]), "key", "header.tracestate", "header.baggage")
        assert fields == [key, "shop=1", None]


async def test_valid_trace_in_mcp_meta_overrides_the_http_headers(gateways, mesh):
    await gateways.agent()
    http, inner = gateways.client(await gateways.serve(protocols=["mcp"])), f"00-{'12' * 16}-{'34' * 8}-01"
    http.headers.update({"traceparent": TRACEPARENT, "tracestate": "proxy=1"})
    for meta, expected in [
        ({"traceparent": inner, "tracestate": "host=1", "baggage": "admin=1"}, [inner, "host=1", None]),
        ({"traceparent": inner, "tracestate": 7}, [inner, None, None]),
        ({"traceparent": "wrong", "tracestate": "host=1"}, [TRACEPARENT, "proxy=1", None]),
        ({"traceparent": {}}, [TRACEPARENT, "proxy=1", None]),
    ]:
        earlier = {task.id for task in await mesh.tasks()}
        await call_tool(http, "echo", arguments={"text": "x"}, meta=meta)
        (id,) = {task.id for task in await mesh.tasks()} - earlier
        names = ("traceparent", "header.tracestate", "header.baggage")
        assert await mesh.store.command("HMGET", mesh.keys.task(id), *names) == expected


@on_both
async def test_follow_up_work_inherits_a_handlers_deadline_but_not_the_gateways(gateways, mesh):
    agent = Agent("billing")
    # On a cluster, the limit makes a proxy task do the work of most calls.
    agent.limit("api", concurrency=5)

    @agent.capability("plan")
    async def plan(ctx: TaskContext) -> bool:
        return "deadline" in (await (await ctx.mesh.enqueue("remind")).record()).fields

    @agent.capability("bill", limits=["api"])
    async def bill(ctx: TaskContext) -> list[bool]:
        reminder = await (await ctx.mesh.enqueue("remind", delay=3 * 86400)).record()
        planned = await ctx.mesh.enqueue("plan", deadline=600, headers=ctx.headers)
        return [ctx.deadline is not None, "deadline" in reminder.fields, await planned.result(30)]

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(expose=["bill"]))
    assert [(await start(http, "bill"))["result"] for _ in range(4)] == [[True, False, True]] * 4


def test_span_of_an_instrumented_server_is_the_parent_unless_the_request_names_another_trace():
    def parent(sent, tracing=True):
        return trace_fields(RequestCaller("ada", headers={"traceparent": sent}), tracing=tracing).get("traceparent")

    with TracerProvider().get_tracer("server").start_as_current_span("request") as span:
        assert f"{span.get_span_context().span_id:016x}" in parent("")
        assert parent(parent("")[:36] + TRACEPARENT[36:]) == parent("")
        assert parent(TRACEPARENT) == TRACEPARENT
        assert parent("not a trace", tracing=False) is None


@pytest.mark.costly
@pytest.mark.full
async def test_raised_body_limit_admits_large_input_in_every_protocol(gateways):
    agent, payload = Agent("files"), {"text": "x" * 5_000_001}

    @agent.capability("measure")
    async def measure(text: str) -> int:
        return len(text)

    @agent.workflow("upload")
    async def upload(run: Run, text: str) -> int:
        return len(text)

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(expose="*", protocols=PROTOCOLS, max_body=6_000_000))
    for protocol in PROTOCOLS:
        assert "5000001" in str(await start_by(protocol, http, "measure", payload)), protocol
    for name in ("measure", "upload"):
        replies = [
            await http.post(f"/v1/start/{name}?wait=30", json=body, headers={"idempotency-key": "once"})
            for body in (payload, payload, {"text": "y" * 2_000_000})
        ]
        assert [reply.status_code for reply in replies] == [200, 200, 409]
    assert (await start(http, "measure", text="x" * 6_000_000))["status"] == 413


@on_both
async def test_retried_run_is_an_open_call_again_and_expires_after_its_new_end(gateways, mesh):
    agent, deployed = Agent("shop"), []

    @agent.capability("charge", retries=0)
    async def charge() -> str:
        return deployed[0]

    @agent.workflow("order")
    async def order(run: Run) -> list:
        return [await run.call("charge"), await run.ask("Ship?", to="caller", name="ship")]

    async def hours_left():
        return [round(await mesh.store.command("PTTL", key(id)) / 3.6e6) for key in (mesh.keys.run, mesh.keys.attached)]

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(expose="*", protocols=PROTOCOLS, max_calls=1, retention=72 * 3600))
    id = (await start_by("a2a", http, "order", {}))["id"]
    assert (await http.get(f"/v1/calls/{id}")).json()["state"] == "failed"
    ended = (await http.get(f"/v1/calls/{id}/stream")).text.rpartition("id: ")[2].split()[0]
    assert await hours_left() == [72, 72]
    deployed.append("paid")
    await mesh.run(id).retry()
    assert (await http.get(f"/v1/calls/{id}?wait=30")).json()["state"] == "asking"
    assert await hours_left() == [0, 0]
    assert (await start(http, "charge"))["status"] == 429
    async with http.stream("GET", f"/v1/calls/{id}/stream", params={"after": ended}) as stream:
        await http.post(f"/v1/calls/{id}/answers/ship", json="yes")
        assert b'"result":["paid","yes"]' in await stream.aread()
    assert await hours_left() == [72, 72]
    task = await start(http, "charge")
    assert round(await mesh.store.command("PTTL", mesh.keys.task(task["id"])) / 3.6e6) == 72


@on_both
async def test_abandoned_question_frees_the_quota_and_can_still_be_listed_and_answered(gateways, mesh):
    await gateways.agent()
    patient = gateways.client(await gateways.serve(max_calls=2))
    hasty = gateways.client(await gateways.serve(max_calls=2, abandon_after=0))
    await start(patient, "escalate", wait=0)
    await eventually(mesh.inbox.questions)
    call = await start(patient, "approve", amount=5)
    assert [(await http.post("/v1/start/gated")).status_code for http in (patient, hasty, hasty)] == [429, 202, 429]
    for query in ("state=asking", "name=approve&limit=1"):
        assert [found["id"] for found in (await hasty.get(f"/v1/calls?{query}")).json()["calls"]] == [call["id"]]
    assert (await hasty.get("/v1/calls?state=parked")).status_code == 422
    await hasty.post(f"/v1/calls/{call['id']}/answers/{call['questions'][0]['key']}", json="yes")
    assert (await hasty.get(f"/v1/calls/{call['id']}?wait=30")).json()["state"] == "succeeded"
