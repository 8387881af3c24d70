"""The mesh records the calls of a gateway, notifies their watchers and enqueues their push deliveries."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

import pytest

from streammesh import Agent, Chunk, Content, Mesh, Reject, Run, TaskContext
from streammesh.errors import Declined, InvalidPayload, PayloadConflict
from streammesh.gateway.call_record import CallRecord
from streammesh.gateway.offers import Offer, read_offers
from streammesh.gateway.records import CallRecords
from streammesh.serialization.content import contents_of
from streammesh.wire.gateway_calls import PUSH_CAPABILITY
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


@dataclass
class Total:
    cents: int


class OutOfStock(Reject):
    pass


def fail(how: str) -> None:
    raise OutOfStock('no "stock"', data="secret") if how == "reject" else ValueError("/srv/secret.py")


def shop(release: asyncio.Event | None = None) -> Agent:
    agent = Agent("shop")

    @agent.capability("add")
    async def add(a: int, b: int = 1) -> Total:
        """Add two numbers.

        The sum is in cents.
        """
        return Total(a + b)

    @agent.capability("headers")
    async def headers(ctx: TaskContext) -> dict[str, str]:
        return dict(ctx.headers)

    @agent.capability("chart")
    async def chart() -> list[Content]:
        return [Content("a chart"), Content(file=b"\x89PNG", media_type="image/png")]

    @agent.capability("slow")
    async def slow(ctx: TaskContext) -> None:
        ctx.emit("first")
        ctx.progress(1, 2)
        await (release or asyncio.Event()).wait()

    agent.capability("fail", retries=0)(fail)

    @agent.workflow("failing")
    async def failing(run: Run, where: str, how: str) -> None:
        if where == "task":
            await run.call("fail", how=how)
        elif where == "step":
            await run.step(fail, how)
        elif where == "child":
            await run.child("failing", where="task", how=how)
        elif where == "auction":
            await run.auction("fail", {"how": how}, bidders=[], fallback="queue", window=0.01)
        elif where == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(run.call("fail", how=how))
        fail(how)

    @agent.workflow("nested")
    async def nested(run: Run, depth: int = 1) -> Any:
        return await (run.child("nested", depth=depth - 1) if depth else run.call("headers"))

    @agent.workflow("confirm")
    async def confirm(run: Run, times: int = 1, to: str = "caller") -> list[str]:
        try:
            return [await run.ask("Sure?", options=["yes", "no"], to=to, name="sure") for _ in range(times)]
        except Declined as declined:
            return [declined.by, declined.note]

    @agent.workflow("order")
    async def order(run: Run, to: str = "caller") -> list[str]:
        await run.signal("go")
        run.set_status(stage="confirming")
        await run.signal("go")
        answers = await run.child(confirm, to=to)
        await run.signal("go")
        return answers

    return agent


async def submit(mesh: Mesh, kind: Any, name: str, payload: Any = None, owner: str = "ada", **options: Any) -> str:
    id = f"{kind[0]}-{secrets.token_hex(16)}"
    assert await CallRecords(mesh).submit(Offer(kind, name), payload or {}, id=id, owner=owner, **options)
    return id


async def until(changes: AsyncIterator[CallRecord], condition: Callable[[CallRecord], Any]) -> CallRecord:
    """Wait for a change. The timeout is shorter than the watcher's poll, so only a notification can end the wait."""
    async with asyncio.timeout(30):
        while not condition(record := await anext(changes)):
            pass
    return record


async def reached(mesh: Mesh, id: str, condition: Callable[[CallRecord], Any] = lambda call: call.final) -> CallRecord:
    async with aclosing(CallRecords(mesh).watch(id, None)) as changes:
        return await until(changes, condition)


async def test_exposed_functions_keep_their_schemas_and_docstrings_after_their_agent_stops(
    mesh: Mesh, serve: Serve
) -> None:
    agent = shop()

    @agent.workflow("confirm", version=2)
    async def newer(run: Run) -> bool:
        return True

    await serve(agent)
    await (await mesh.enqueue("typo")).cancel()
    agent.stop()

    async def gone() -> bool:
        return not await mesh.agents()

    await eventually(gone)
    offers = {offer.name: offer for offer in await read_offers(mesh)}
    assert "typo" not in offers
    add = offers["add"]
    assert (add.kind, add.description) == ("task", "Add two numbers.\n\nThe sum is in cents.")
    assert add.input
    assert add.input["required"] == ["a"]
    assert add.output
    assert add.output["properties"] == {"cents": {"type": "integer"}}
    assert (offers["confirm"].kind, offers["confirm"].version) == ("run", 2)
    assert offers["confirm"].output == {"type": "boolean"}
    assert offers["chart"].output is None


@pytest.mark.parametrize(("kind", "name"), [("task", "add"), ("run", "confirm")])
async def test_submitting_a_call_twice_creates_one_record_that_only_its_owner_can_read(
    mesh: Mesh, kind: Any, name: str
) -> None:
    calls, offer = CallRecords(mesh), Offer(kind, name)
    id = await submit(mesh, kind, name, {"a": 1, "b": 2}, retention=7200)
    assert not await calls.submit(offer, {"b": 2, "a": 1}, id=id, owner="ada")
    with pytest.raises(PayloadConflict):
        await calls.submit(offer, {"a": 2}, id=id, owner="ada")
    record = await calls.read(id, "ada")
    assert record
    assert (record.name, record.started, record.retention) == (name, False, 7200)
    assert await calls.read(id, "bob") is None
    assert [record async for record in calls.watch(id, "bob")] == []
    assert await calls.read("t-\ud800 ", "ada") is None
    await (mesh.task(id).cancel() if kind == "task" else mesh.run(id).terminate())
    key = mesh.keys.task(id) if kind == "task" else mesh.keys.run(id)
    assert 3600 < await mesh.store.command("TTL", key) <= 7200


async def test_result_is_kept_for_the_retention_period_of_its_call(mesh: Mesh, serve: Serve) -> None:
    await serve(shop())
    record = await reached(mesh, await submit(mesh, "task", "chart"))
    assert contents_of(record.result) == [Content("a chart"), Content(file=b"\x89PNG", media_type="image/png")]
    assert record.started
    assert record.changed_at >= record.created_at
    assert await mesh.store.command("TTL", mesh.keys.task(record.id)) > 80_000


async def test_short_call_retention_does_not_shorten_the_retention_of_a_capability(mesh: Mesh, serve: Serve) -> None:
    await serve(shop())
    record = await reached(mesh, await submit(mesh, "task", "chart", retention=2))
    assert 3000 < await mesh.store.command("TTL", mesh.keys.task(record.id)) <= 3600


@pytest.mark.parametrize(("how", "shown"), [("reject", 'no "stock"'), ("crash", None)])
async def test_caller_sees_the_message_of_a_reject_exception_but_not_of_other_exceptions(
    mesh: Mesh, serve: Serve, how: str, shown: str | None
) -> None:
    await serve(shop())
    ids = [await submit(mesh, "task", "fail", {"how": how})]
    for where in ("workflow", "task", "step", "child", "auction", "group"):
        ids.append(await submit(mesh, "run", "failing", {"where": where, "how": how}))
    records = [await reached(mesh, id) for id in ids]
    assert [record.rejection for record in records] == [shown] * 7
    listed = await CallRecords(mesh).page("ada")
    assert [record.rejection for record in listed] == [shown] * 7
    assert "secret" not in repr([records, listed])
    async for letter in mesh.dead.letters():
        await mesh.dead.remove(letter)


@dataclass
class Coupon:
    code: str

    def __post_init__(self) -> None:
        if self.code == "old":
            raise ValueError("the coupon has expired")
        if self.code == "unlucky":
            raise FileNotFoundError("/srv/secret/coupons.db")


async def test_caller_sees_validation_errors_but_not_the_details_of_a_validator_crash(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("coupons")

    @agent.workflow("redeem")
    async def redeem(run: Run) -> Coupon:
        return await run.ask("Which coupon?", schema=Coupon, to="caller")

    await serve(agent)
    id, problems = await submit(mesh, "run", "redeem"), []
    for code in ("old", "unlucky", "new"):
        (question,) = (await reached(mesh, id, lambda call: call.questions)).questions.values()
        problems.append(question.problem)
        await mesh.inbox.answer(question, {"code": code})
    assert (await reached(mesh, id)).result == {"code": "new"}
    assert problems == ["", "ValueError: the coupon has expired", "the answer could not be validated"]
    assert caplog.text.count("coupons.db") == 1


async def test_watching_a_workflow_call_yields_changes_to_run_state_custom_status_and_open_questions(
    mesh: Mesh, serve: Serve
) -> None:
    id = await submit(mesh, "run", "order")
    run = mesh.run(id)
    async with aclosing(CallRecords(mesh).watch(id, "ada")) as changes:
        assert not (await anext(changes)).started
        await serve(shop())
        await until(changes, lambda call: call.started)
        await run.signal("go")
        await until(changes, lambda call: call.status == {"stage": "confirming"})
        await run.signal("go")
        asking = await until(changes, lambda call: call.questions)
        ((key, question),) = asking.questions.items()
        assert key.startswith("sure.")
        assert question.run != id
        await mesh.inbox.answer(question, "yes")
        assert (await until(changes, lambda call: not call.questions)).changed_at >= question.since
        await run.signal("go")
        assert (await until(changes, lambda call: call.final)).result == ["yes"]
        assert await anext(changes, None) is None


async def test_caller_can_read_the_progress_and_streamed_output_of_a_running_task(mesh: Mesh, serve: Serve) -> None:
    calls, release = CallRecords(mesh), asyncio.Event()
    id = await submit(mesh, "task", "slow")
    async with aclosing(calls.watch(id, "ada")) as changes:
        await anext(changes)
        await serve(shop(release))
        await until(changes, lambda call: call.progress)
        await anext(aiter(calls.stream(id)))
        assert [item.value async for item in calls.stream(id, follow=False) if isinstance(item, Chunk)] == ["first"]
        release.set()
        await until(changes, lambda call: call.state == "succeeded")


async def test_question_asked_twice_gets_a_new_key_and_can_be_declined(mesh: Mesh, serve: Serve) -> None:
    await serve(shop())
    id = await submit(mesh, "run", "confirm", {"times": 2})
    await mesh.inbox.answer((await reached(mesh, id, lambda call: call.questions)).questions["sure"], "yes")
    ((key, question),) = (await reached(mesh, id, lambda call: call.questions)).questions.items()
    assert key != "sure"
    assert question.name == "sure"
    await mesh.inbox.decline(question, by="ada", note="not now")
    assert (await reached(mesh, id)).result == ["ada", "not now"]


async def test_push_notification_is_sent_when_a_subscribed_call_ends_or_asks_its_caller_a_question(
    mesh: Mesh, serve: Serve
) -> None:
    calls, agent, delivered = CallRecords(mesh), shop(), []

    @agent.capability(PUSH_CAPABILITY)
    async def push(id: str, event: str) -> None:
        delivered.append((id, event))

    cancelled, unmarked = await submit(mesh, "task", "nobody"), await submit(mesh, "task", "add", {"a": 1})
    assert await calls.notify(cancelled)
    await calls.cancel(cancelled, "ada")
    assert not await calls.notify(cancelled)
    expired = await submit(mesh, "task", "nobody", notify=True, deadline=0.01)
    dead = await submit(mesh, "task", "fail", {"how": "crash"}, notify=True)
    done = await submit(mesh, "task", "add", {"a": 1}, notify=True)
    asking = await submit(mesh, "run", "order", notify=True)
    private = await submit(mesh, "run", "confirm", {"to": "finance"}, notify=True)
    await serve(agent)
    await mesh.run(asking).signal("go")
    await mesh.run(asking).signal("go")
    await reached(mesh, asking, lambda call: call.questions)
    await eventually(lambda: mesh.inbox.questions("finance"))
    assert (await reached(mesh, private, lambda call: True)).questions == {}
    for id in (asking, private):
        await calls.cancel(id, "ada")
    await reached(mesh, unmarked)
    expected = [(asking, "asked"), *((id, "ended") for id in (cancelled, expired, dead, done, asking, private))]
    await eventually(lambda: len(delivered) >= len(expected))
    assert sorted(delivered) == sorted(expected)
    assert not await calls.has_open("ada", 1)
    async for letter in mesh.dead.letters():
        await mesh.dead.remove(letter)


async def test_call_list_omits_calls_of_other_callers_and_work_started_by_workflow_steps(
    mesh: Mesh, serve: Serve
) -> None:
    await serve(shop())
    calls, ids = CallRecords(mesh), []
    for n in range(3):
        ids.append(await submit(mesh, "run", "nested", headers={"context": str(n)}))
        assert (await reached(mesh, ids[-1])).result == {"context": str(n), "gateway.owner": "ada"}
        ids.append((await reached(mesh, await submit(mesh, "task", "add", {"a": n}))).id)
    await reached(mesh, await submit(mesh, "task", "add", {"a": 1}, owner="bob"))
    await mesh.call("add", a=1, id="t-copied", headers={"gateway.call": "bob"})
    await (await mesh.run(ids[0]).fork("nested.0", id="r-forked")).result()
    first = await calls.page("ada", limit=4)
    second = await calls.page("ada", limit=4, cursor=first.cursor)
    assert (len(first), second.cursor) == (4, None)
    listed = [*first, *second]
    assert sorted(record.id for record in listed) == sorted(ids)
    assert listed == sorted(listed, key=lambda record: record.created_at, reverse=True)
    (found,) = await calls.page("ada", headers={"context": "1"}, with_headers=["context"])
    assert (found.id, found.headers) == (ids[2], {"context": "1"})
    assert len(await calls.page("bob")) == 1
    assert await calls.read("t-copied", "bob") is None
    with pytest.raises(InvalidPayload):
        await calls.page("ada", cursor="nonsense")


async def test_count_of_unfinished_calls_per_caller_excludes_cancelled_and_finished_calls(mesh: Mesh) -> None:
    calls = CallRecords(mesh)
    tasks = [await submit(mesh, "task", "add") for _ in range(3)]
    run = await submit(mesh, "run", "order")
    assert await calls.has_open("ada", 4)
    assert not await calls.has_open("ada", 5)
    assert not await calls.has_open("bob", 1)
    await calls.cancel(tasks[0], "ada")
    await mesh.run(run).terminate()
    # An agent of an earlier release ends a call without updating the index.
    await mesh.store.command("HSET", mesh.keys.task(tasks[1]), "state", "succeeded")
    assert await calls.has_open("ada", 1)
    assert not await calls.has_open("ada", 2)
    assert [record.id for record in await calls.page("ada", open_only=True)] == [tasks[2]]
    await mesh.store.command("HSET", mesh.keys.task(tasks[1]), "state", "queued")
    await mesh.queue.cancel(tasks)
    counts = [
        await mesh.store.view("header_count", mesh.keys.prefix(shard), "header.gateway.open", "ada", 9)
        for shard in range(mesh.keys.shards)
    ]
    assert sum(counts) == 0
