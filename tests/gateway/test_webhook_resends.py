"""An accepted event: how long it waits and is kept, and what a repeated delivery does in each state."""

import asyncio
import json
from collections import Counter
from contextlib import suppress

import httpx
import pytest

from streammesh import Agent, Mesh, Reject, Run, idempotency_key
from streammesh.errors import StepFailed
from streammesh.gateway import calls
from tests.gateway.gateways import on_both
from tests.gateway.test_webhooks import SECRET, deliver
from tests.inspection.test_acl_roles import user_of
from tests.releases.release_code import PREVIOUS_RELEASE
from tests.support.acl_users import Users
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import pause

DAY = 86400
HOOKS = {"on_event:stripe": SECRET}
only_tasks = pytest.mark.parametrize("billing", ["task"], indirect=True)


class Billing:
    """Handles events in a task or in a run. ``keys`` has the idempotency key of each attempt to book one."""

    def __init__(self, kind, mesh):
        self.agent, self.error, self.keys, self.prepared = Agent("billing"), None, [], []
        self.mesh, self.record_key = mesh, getattr(mesh.keys, kind)
        self.broken = "dead" if kind == "task" else "failed"
        self.books = "on_event" if kind == "task" else "book"

        @self.agent.capability(self.books, retries=0)
        async def book(event: dict) -> None:
            self.keys.append(idempotency_key())
            if self.error:
                raise self.error

        @self.agent.capability("prepare")
        async def prepare(event: dict) -> None:
            self.prepared.append(event["id"])

        async def on_event(run: Run, event: dict) -> None:
            await run.call("prepare", event=event)
            await run.call("book", event=event)

        if kind == "run":
            self.agent.workflow("on_event")(on_event)

    async def state(self, id):
        return await self.mesh.store.command("HGET", self.record_key(id), "state")

    async def reaches(self, id, state):
        async def reached():
            return await self.state(id) == state

        await eventually(reached)


@pytest.fixture(params=["task", "run"])
async def billing(request, gateways, mesh):
    billing = Billing(request.param, mesh)
    await gateways.agent(billing.agent)
    return billing


async def send(http, id="evt_1", scheme="stripe", **details):
    return (await deliver(http, scheme, id, json.dumps({"id": id, **details}))).raise_for_status().json()["id"]


@only_tasks
async def test_an_event_waits_for_longer_than_other_calls(billing, gateways, mesh, monkeypatch):
    monkeypatch.setattr(calls, "TASK_DEADLINE_S", 0.01)
    await pause(mesh, billing.agent, "on_event", "prepare")
    http = gateways.client(await gateways.serve(hooks=HOOKS, expose=["prepare"]))
    id = await send(http)
    assert (await http.post("/v1/start/prepare?wait=30", json={"event": {}})).json()["error"] == "expired"
    await mesh.resume("on_event")
    await mesh.task(id).result(30)


async def test_an_event_with_an_id_is_kept_for_longer_than_its_sender_retries(billing, gateways, mesh):
    cases = [
        *((scheme, {}, 4) for scheme in ("stripe", "standard", "github")),
        ("hmac", {}, 1),
        ("stripe", {"retention": 7 * DAY}, 7),
        *((scheme, {"hook_retention": 2 * DAY}, 2) for scheme in ("stripe", "hmac")),
    ]
    for number, (scheme, options, days) in enumerate(cases):
        http = gateways.client(await gateways.serve(hooks={f"on_event:{scheme}": SECRET}, **options))
        await billing.reaches(id := await send(http, str(number), scheme), "succeeded")
        assert round(await mesh.store.command("TTL", billing.record_key(id)) / DAY, 1) == days, (scheme, options)


@on_both
async def test_concurrent_resends_retry_a_failed_event_once_with_the_same_key(billing, gateways, mesh):
    replicas = [gateways.client(await gateways.serve(hooks=HOOKS)) for _ in range(2)]
    billing.error = ConnectionError()
    await billing.reaches(id := await send(replicas[0]), billing.broken)
    await billing.reaches(await send(replicas[0]), billing.broken)
    billing.error = None
    assert {*await asyncio.gather(*(send(http, pending_webhooks=1) for http in replicas * 8))} == {id}
    await billing.reaches(id, "succeeded")
    assert await billing.state(await send(replicas[0])) == "succeeded"
    assert billing.keys == billing.keys[:1] * 3
    assert len(billing.prepared) <= 1
    for name in ("on_event", "book"):
        assert await mesh.store.command("XLEN", mesh.keys.dead(name, mesh.keys.shard_of(id))) == 0
    assert await mesh.store.command("TTL", billing.record_key(id)) > 3 * DAY


async def test_a_resend_leaves_a_rejected_or_cancelled_event_alone(billing, gateways, mesh):
    http, billing.error = gateways.client(await gateways.serve(hooks=HOOKS)), Reject("not ours")
    await billing.reaches(await send(http, "rejected"), "failed")
    await pause(mesh, billing.agent, billing.books)
    await gateways.last.calls.records.cancel(id := await send(http, "cancelled"), "ada")
    await billing.reaches(id, "cancelled")
    assert [await billing.state(await send(http, id)) for id in ("rejected", "cancelled")] == ["failed", "cancelled"]


@only_tasks
async def test_a_resend_retries_an_event_that_expired_by_an_earlier_releases_deadline(billing, gateways, mesh):
    http = gateways.client(await gateways.serve(hooks=HOOKS))
    records = gateways.last.calls.records
    submit = records.submit
    records.submit = lambda *args, **options: submit(*args, **options | {"deadline": 0.01, "cause": ""})
    await pause(mesh, billing.agent, "on_event")
    await billing.reaches(await send(http), "expired")
    records.submit = submit
    await mesh.resume("on_event")
    await mesh.task(await send(http)).result(30)


async def test_a_resend_gets_409_if_its_run_cannot_be_retried_safely(gateways, mesh, caplog):
    agent = Agent("orders")

    @agent.workflow("on_event")
    async def on_event(run: Run, event: dict) -> None:
        async with run.saga() as saga:
            await run.step(int)
            saga.undo(run.step, str)
            raise ValueError("a private detail")

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(hooks=HOOKS))
    id = await send(http)
    await eventually(lambda: mesh.runs("failed"))
    reply = await deliver(http, "stripe", "", '{"id": "evt_1"}')
    assert (reply.status_code, id in reply.text, "private" in reply.text) == (409, True, False)
    assert f"run fork {id}" in caplog.text


@pytest.mark.parametrize("in_child", [False, True])
async def test_a_resend_does_not_continue_a_run_whose_error_handler_has_run_a_step(gateways, mesh, caplog, in_child):
    agent, done = Agent("orders"), []

    @agent.capability("do", retries=0)
    async def do(action: str) -> None:
        if action == "ship" and "release" not in done:
            raise ConnectionError
        done.append(action)

    @agent.workflow("order")
    async def order(run: Run) -> None:
        await run.call("do", action="reserve")
        try:
            await run.call("do", action="ship")
        except StepFailed:
            await run.call("do", action="release")
            raise

    @agent.workflow("on_event")
    async def on_event(run: Run, event: dict) -> None:
        await (run.child("order") if in_child else order(run))

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(hooks=HOOKS))
    run = mesh.run(await send(http))
    await reaches(run, "failed")
    assert (await deliver(http, "stripe", "", '{"id": "evt_1"}')).status_code == 409
    assert ((await run.head()).state, done) == ("failed", ["reserve", "release"])
    assert f"streammesh run retry {run.id}" in caplog.text
    assert await run.retry() == "ok"


async def test_a_resend_needs_only_the_released_caller_role(billing, gateways, mesh):
    users, billing.error = Users(mesh.url), ConnectionError()
    try:
        async with Mesh.connect(
            user_of(users, PREVIOUS_RELEASE, "caller", mesh.namespace), namespace=mesh.namespace
        ) as limited:
            http = gateways.client(await gateways.serve(limited, hooks=HOOKS))
            await billing.reaches(await send(http), billing.broken)
            billing.error = None
            await billing.reaches(await send(http), "succeeded")
        assert users.refused() == []
    finally:
        users.close()


@pytest.mark.slow
async def test_resends_through_killed_gateways_handle_each_event_once(billing, gateways, tmp_path):
    (tmp_path / "hook").write_text(SECRET)
    events, billing.error = [f"evt_{number}" for number in range(60)], ConnectionError()
    steady = gateways.client(await gateways.serve(hooks=HOOKS))
    for event in events:
        await billing.reaches(await send(steady, event), billing.broken)
    billing.error = None
    for start in (0, 20, 40):
        gateway = await gateways.process(f"--hook=on_event:stripe={tmp_path / 'hook'}", "--no-access-log")
        http = gateways.client(gateway.url)
        for done, reply in enumerate(asyncio.as_completed([send(http, id) for id in events[start : start + 20] * 3])):
            with suppress(httpx.TransportError):
                await reply
            if done == 0:
                gateway.kill()
    for event in events:
        await billing.reaches(await send(steady, event), "succeeded")
    assert [*Counter(billing.keys).values()] == [2] * len(events)
