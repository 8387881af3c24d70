"""Messaging under stress: unanswerable requests, runaway chains and duplicates.

The tests run on `memory://` and on a real server. Tests that kill a process need the real server.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from streammesh import Agent, Mesh, Message, TaskContext, new_flow
from streammesh.errors import BudgetExceeded, Cycle, HopLimit, NoCapableAgent, RemoteError, RequestTimeout, TaskDead
from tests.support.eventually import eventually
from tests.support.serving import Serve


@pytest.fixture(params=["memory", "server"])
async def mesh(request: pytest.FixtureRequest, namespace: str) -> AsyncIterator[Mesh]:
    url = f"memory://{secrets.token_hex(4)}" if request.param == "memory" else request.getfixturevalue("url")
    async with Mesh.connect(url, namespace=namespace) as mesh:
        yield mesh


async def events(mesh: Mesh, kind: str) -> list[dict[str, str]]:
    entries = await mesh.store.command("XRANGE", mesh.keys.events(), "-", "+")
    found = [dict(zip(flat[::2], flat[1::2], strict=True)) for _, flat in entries]
    return [one for one in found if one["type"] == kind]


async def refused(mesh: Mesh) -> dict[str, int]:
    flat = await mesh.store.command("HGETALL", f"{mesh.keys.prefix()}refused")
    return {name: int(count) for name, count in zip(flat[::2], flat[1::2], strict=True)}


async def letters(mesh: Mesh) -> list[str]:
    entries = await mesh.store.command("XRANGE", mesh.keys.dead("inbox"), "-", "+")
    return [dict(zip(flat[::2], flat[1::2], strict=True))["error"] for _, flat in entries]


async def quiet(mesh: Mesh, count: Callable[[], int]) -> int:
    """Wait until nothing is in any mail and nobody hears anything more; returns the count."""
    last = -1

    async def still() -> bool:
        nonlocal last
        boxes = await mesh.store.command("ZRANGE", f"{mesh.keys.prefix()}inboxes", 0, -1)
        waiting = await mesh.store.commands([("XLEN", mesh.keys.mail(box)) for box in boxes])
        before, last = last, count()
        return before == last and not any(waiting)

    await eventually(still, timeout=20)
    return last


# -- requests: known at once, or at the deadline


async def test_request_without_a_capable_agent_fails_immediately(mesh: Mesh) -> None:
    with pytest.raises(NoCapableAgent):
        await asyncio.wait_for(mesh.request("sing", timeout=3600), 30)


@pytest.mark.realtime
async def test_late_reply_is_dropped_and_counted_once(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("slow")
    release = asyncio.Event()

    @agent.on("ponder")
    async def ponder(_: Message) -> str:
        await release.wait()
        return "at last"

    @agent.on("fail")
    async def fail(_: Message) -> None:
        raise KeyError("no such thing")

    id = await serve(agent)
    with pytest.raises(RequestTimeout):
        await mesh.request("ponder", to=id, timeout=0.1)
    release.set()
    await eventually(lambda: mesh.replies.late == 1)
    assert await mesh.request("ponder", to=id, timeout=30) == "at last"
    with pytest.raises(RemoteError, match="KeyError"):
        await mesh.request("fail", to=id, timeout=30)
    assert mesh.replies.late == 1


async def test_request_times_out_even_if_sending_it_swallows_the_cancellation(mesh, serve, monkeypatch) -> None:
    async def publish(*_: Any, **__: Any) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    agent = Agent("slow")
    agent.on("ponder")(lambda message: None)
    id = await serve(agent)
    monkeypatch.setattr(mesh.messages, "publish", publish)
    with pytest.raises(RequestTimeout):
        await mesh.request("ponder", to=id, timeout=0.01)


async def test_nested_request_inherits_the_deadline_of_its_handler(mesh: Mesh, serve: Serve) -> None:
    front, back = Agent("front"), Agent("back")
    seen: list[Message] = []

    @front.on("ask")
    async def ask(message: Message) -> Any:
        seen.append(message)
        await message.mesh.send("back", "told")
        return await message.mesh.request("answer", to="back", timeout=100)

    @back.on("answer")
    async def answer(message: Message) -> str:
        seen.append(message)
        return "yes"

    @back.on("told")
    async def told(message: Message) -> None:
        seen.append(message)

    @front.on("late")
    async def late(message: Message) -> Any:
        seen.append(message)
        await asyncio.sleep(max(0.0, (message.deadline or 0) / 1000 - time.time()) + 0.01)
        return await message.mesh.request("answer", to="back", timeout=100)

    one, two = await serve(front), await serve(back)
    assert await mesh.request("ask", to=one, timeout=30) == "yes"
    by_type = {message.type: message for message in seen}
    await eventually(lambda: len(seen) == 3)
    by_type = {message.type: message for message in seen}
    ask_, answer_, told_ = by_type["ask"], by_type["answer"], by_type["told"]
    assert ask_.deadline == answer_.deadline
    assert told_.deadline is None, "an event is not less true when it is late"
    assert (answer_.source, answer_.correlation, answer_.causation) == (one, ask_.id, ask_.id)
    assert (ask_.hops, answer_.hops, ask_.path, answer_.path) == (0, 1, (), (one,))
    assert two not in answer_.path
    seen.clear()
    # A request that expires before its claim never reaches the handler.
    while not seen:
        with pytest.raises(RequestTimeout):
            await mesh.request("late", to=one, timeout=0.2)

    async def each_was_refused() -> bool:
        return await refused(mesh) == {"deadline": len(seen)}

    await eventually(each_was_refused)


# -- chains that run away: each ends at its limit, with one event


async def test_request_forwarded_back_and_forth_between_two_agents_raises_a_cycle_error(
    mesh: Mesh, serve: Serve
) -> None:
    heard: Counter[str] = Counter()
    for name, other in (("ann", "bob"), ("bob", "ann")):
        agent = Agent(name)

        @agent.on("case")
        async def case(message: Message, name: str = name, other: str = other) -> Any:
            heard[name] += 1
            return await message.forward(other)

        await serve(agent)
    with pytest.raises(Cycle, match=r"ann\.\d+ > bob\.\d+"):
        await mesh.request("case", to="ann", timeout=30)
    assert heard == {"ann": 1, "bob": 1}
    await mesh.send("ann", "case")
    assert await quiet(mesh, heard.total) == 4
    assert [error for error in await letters(mesh) if "Cycle" in error] == await letters(mesh)
    assert len(await letters(mesh)) == 1
    assert await refused(mesh) == {"cycle": 2}
    assert len(await events(mesh, "boundary.reached")) == 2, "one for each flow"


@pytest.mark.parametrize("mesh", ["server"], indirect=True)  # twenty agents in one process are slow on memory://
@pytest.mark.full
async def test_ring_of_twenty_agents_stops_at_the_hop_limit(mesh: Mesh, serve: Serve) -> None:
    heard: list[str] = []
    for n in range(20):
        agent = Agent(f"ring-{n}")

        @agent.on("pass")
        async def hand_on(message: Message, n: int = n) -> Any:
            heard.append(message.id)
            return await message.forward(f"ring-{(n + 1) % 20}")

        await serve(agent)
    with pytest.raises(HopLimit, match=r"hop 17 of flow .*, but the limit is 16 hops"):
        await mesh.request("pass", to="ring-0", timeout=60)
    assert await quiet(mesh, lambda: len(heard)) == 17
    (event,) = await events(mesh, "boundary.reached")
    assert (event["guard"], event["what"], len(event["path"].split())) == ("hops", "message pass", 17)
    assert await letters(mesh) == []


@pytest.mark.full
async def test_handlers_that_rebroadcast_every_broadcast_stop_at_the_message_limit(mesh: Mesh, serve: Serve) -> None:
    heard: list[str] = []
    agents = [Agent(f"echo-{n}") for n in range(4)]
    for agent in agents:

        @agent.on("echo")
        async def echo(message: Message) -> None:
            heard.append(message.id)
            message.mesh.boundaries.messages = 100
            await message.mesh.broadcast("echo")

        await serve(agent)
    await mesh.broadcast("echo")
    await quiet(mesh, lambda: len(heard))
    assert len(set(heard)) <= 101, "a hundred, and the one that began the flow"
    (event,) = await events(mesh, "boundary.reached")
    assert (event["guard"], event["limit"]) == ("messages", "100")
    assert (await refused(mesh))["messages"] > 0


@pytest.mark.full
async def test_two_agents_replying_to_each_other_stop_at_the_hop_limit(mesh: Mesh, serve: Serve) -> None:
    heard: list[Message] = []
    for name, other in (("ann", "bob"), ("bob", "ann")):
        agent = Agent(name)

        @agent.on("chat")
        async def chat(message: Message, other: str = other) -> None:
            heard.append(message)
            await message.mesh.send(other, "chat", message.payload + 1)

        await serve(agent)
    await mesh.send("ann", "chat", 0)
    assert await quiet(mesh, lambda: len(heard)) == 17
    assert [message.hops for message in heard] == list(range(17))
    (error,) = await letters(mesh)
    assert "HopLimit" in error
    assert len(await events(mesh, "boundary.reached")) == 1


async def test_one_message_can_cause_at_most_256_messages(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shouter")
    errors: list[Exception] = []

    @agent.on("shout")
    async def shout(message: Message) -> None:
        for _ in range(256):
            await message.mesh.broadcast("noise")
        try:
            await message.mesh.broadcast("noise")
        except BudgetExceeded as error:
            errors.append(error)
        with new_flow():
            await message.mesh.broadcast("noise")

    await serve(agent)
    await mesh.send("shouter", "shout")
    await eventually(lambda: bool(errors))
    assert "one task or message may send at most 256 messages" in str(errors[0])


@pytest.mark.full
async def test_tasks_that_enqueue_themselves_end_at_the_hop_limit(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("loop")
    ran: list[str] = []

    @agent.capability("again", retries=3)
    async def again(ctx: TaskContext) -> None:
        ran.append(ctx.id)
        ctx.mesh.boundaries.hops = 16
        await ctx.mesh.enqueue("again")

    @agent.capability("for-ever")
    async def for_ever(ctx: TaskContext, n: int) -> None:
        ran.append(ctx.correlation)
        if n:
            with new_flow():
                await ctx.mesh.enqueue("for-ever", n=n - 1)

    await serve(agent)
    first = await mesh.enqueue("again")
    await eventually(lambda: len(ran) == 17)
    with pytest.raises(TaskDead, match=r"HopLimit: .*hop 17 of flow"):
        await mesh.task(ran[-1]).result(timeout=30)
    last = await mesh.task(ran[-1]).record()
    assert (last.fields["reason"], last.fields["correlation"], last.attempt) == ("boundary", first.id, 1)
    ran.clear()
    await mesh.enqueue("for-ever", n=30)
    await eventually(lambda: len(ran) == 31)
    assert len(set(ran)) == 31


async def test_deadline_of_a_nested_task_is_capped_at_the_deadline_of_the_enqueuing_task(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("under-pressure")
    ids: list[str] = []

    @agent.capability("outer")
    async def outer(ctx: TaskContext) -> None:
        for deadline in (None, 1000, 1):
            ids.append((await ctx.mesh.enqueue("inner", deadline=deadline)).id)

    await serve(agent)
    task = await mesh.enqueue("outer", deadline=60)
    await task.result(timeout=30)
    limit = int((await task.record()).fields["deadline"])
    found = [int((await mesh.task(id).record()).fields["deadline"]) for id in ids]
    assert found[:2] == [limit, limit]
    assert found[2] < limit


async def test_tasks_and_runs_that_start_each_other_stop_at_the_hop_limit(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("mixed")
    runs: list[str] = []

    @agent.workflow("through")
    async def through(run: Any) -> Any:
        return await run.call("start-another")

    @agent.capability("start-another")
    async def start_another(ctx: TaskContext) -> str:
        runs.append(ctx.id)
        handle = await ctx.mesh.start("through")
        return handle.id

    await serve(agent)
    await mesh.enqueue("start-another")
    await eventually(lambda: refused(mesh), timeout=15)
    assert len(runs) <= 17
    assert (await refused(mesh)) == {"hops": 1}


# -- duplicates


@pytest.mark.costly
@pytest.mark.full
async def test_shuffled_duplicate_tasks_have_one_effect_each(mesh: Mesh, serve: Serve) -> None:
    """Ids are keys of idempotency: 1000 tasks come one to three times each, shuffled; each has its effect once."""
    agent = Agent("effects", slots=64)
    effects: Counter[int] = Counter()

    @agent.capability("apply")
    async def apply(n: int) -> None:
        effects[n] += 1

    await serve(agent)
    seed = 12
    chance = random.Random(seed)
    sent = [n for n in range(1000) for _ in range(chance.randint(1, 3))]
    chance.shuffle(sent)
    for some in range(0, len(sent), 100):
        part = sent[some : some + 100]
        await mesh.enqueue_many("apply", ({"n": n} for n in part), ids=(f"once-{n}" for n in part))
    await eventually(lambda: effects.total() >= 1000, timeout=30)
    for n in chance.sample(range(1000), 50):
        await mesh.task(f"once-{n}").result(timeout=30)
    assert effects == Counter(range(1000))


@pytest.mark.full
async def test_message_republished_after_a_lost_reply_is_delivered_once(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("once")
    heard: list[str] = []

    @agent.on("note")
    async def note(message: Message) -> None:
        heard.append(message.id)

    id = await serve(agent)
    for n in range(50):
        for _ in range(3):
            await mesh.messages.publish(f"agent {id}", "note", n, extra=("id", f"note-{n}"))
    assert await quiet(mesh, lambda: len(heard)) == 50
    ttl = await mesh.store.command("PTTL", mesh.keys.flow("note-0"))
    assert 0 < ttl <= 3_600_000, "after this window a duplicate is a message again"


def test_message_converts_to_a_valid_cloudevent() -> None:
    message = Message(
        "m1",
        "order.placed",
        {"n": 1},
        source="ann.1",
        deadline=1_700_000_000_000,
        correlation="c1",
        at="2026-01-01T00:00:00.000Z",
        causation="c1",
        hops=2,
        path=("ann.1", "bob.2"),
        traceparent="00-1-2-01",
    )
    event = message.cloudevent()
    assert all(name.isalnum() and name.islower() for name in event)
    assert event == {
        "specversion": "1.0",
        "id": "m1",
        "source": "ann.1",
        "type": "order.placed",
        "datacontenttype": "application/json",
        "data": {"n": 1},
        "time": "2026-01-01T00:00:00.000Z",
        "correlationid": "c1",
        "causationid": "c1",
        "traceparent": "00-1-2-01",
        "meshhops": 2,
        "meshpath": "ann.1 bob.2",
        "expirytime": "2023-11-14T22:13:20.000Z",
    }
