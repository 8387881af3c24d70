"""Task basics: an agent that offers a capability runs each task once per ID."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh, Task, TaskContext, TaskState
from streammesh.agent.claiming import claimer
from streammesh.errors import InvalidPayload, PayloadConflict, TaskDead, TaskExpired
from streammesh.testing import MeshClock
from streammesh.testing.until_idle import run_until_idle
from tests.agent.near_deadline import near_deadline
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


async def test_agent_runs_an_enqueued_task(mesh: Mesh) -> None:
    agent = Agent("librarian")

    @agent.capability("shout")
    async def shout(text: str) -> str:
        return text.upper()

    task = await mesh.enqueue("shout", text="hello")
    await run_until_idle(mesh, agent)
    assert await task.result(timeout=30) == "HELLO"


async def test_handler_receives_payload_fields_as_keyword_arguments(mesh: Mesh) -> None:
    agent = Agent("librarian")

    @agent.capability("repeat")
    async def repeat(text: str, times: int = 2) -> str:
        return text * times

    short = await mesh.enqueue("repeat", text="ha")
    full = await mesh.enqueue("repeat", {"text": "ho", "times": 3})
    await run_until_idle(mesh, agent)
    assert (await short.result(), await full.result()) == ("haha", "hohoho")


async def test_mismatched_payload_is_dead_lettered_without_retry(mesh: Mesh) -> None:
    agent = Agent("librarian")

    @agent.capability("repeat", retries=5)
    async def repeat(text: str, times: int = 2) -> str:
        raise AssertionError("never called")

    task = await mesh.enqueue("repeat", words="ha")
    assert (await run_until_idle(mesh, agent)).attempts == 1
    with pytest.raises(
        TaskDead, match=r"is missing text and has unknown fields: words; repeat takes text, times \(optional\)"
    ):
        await task.result()


@dataclass
class Book:
    title: str
    pages: int = 100


async def test_annotated_dataclasses_are_built_from_the_payload(mesh: Mesh) -> None:
    agent = Agent("librarian")

    @agent.capability("weigh")
    async def weigh(book: Book) -> float:
        return book.pages * 5.0

    task = await mesh.enqueue("weigh", book={"title": "Middlemarch", "pages": 880})
    await run_until_idle(mesh, agent)
    assert await task.result() == 4400.0


async def test_same_id_enqueues_a_task_only_once(mesh: Mesh) -> None:
    """A caller who is not sure whether a call got through makes it again."""
    agent, runs = Agent("librarian"), []

    @agent.capability("lend")
    async def lend(book: str) -> str:
        runs.append(book)
        return f"{book} is yours"

    first = await mesh.enqueue("lend", {"book": "Emma"}, id="lend-17")
    again = await mesh.enqueue("lend", {"book": "Emma"}, id="lend-17")
    assert (first.created, again.created) == (True, False)
    await run_until_idle(mesh, agent)
    after = await mesh.enqueue("lend", {"book": "Emma"}, id="lend-17")
    assert not after.created
    assert await after.result() == "Emma is yours"
    assert runs == ["Emma"]


async def test_field_order_does_not_affect_duplicate_detection(mesh: Mesh) -> None:
    await mesh.enqueue("lend", {"book": "Emma", "to": {"name": "Ada", "age": 3}}, id="lend-18", delay=60)
    again = await mesh.enqueue("lend", {"to": {"age": 3, "name": "Ada"}, "book": "Emma"}, id="lend-18")
    assert not again.created
    await again.cancel()


async def test_existing_id_with_a_different_payload_raises_payload_conflict(mesh: Mesh) -> None:
    task = await mesh.enqueue("lend", {"book": "Emma"}, id="lend-19")
    with pytest.raises(PayloadConflict, match="lend-19"):
        await mesh.enqueue("lend", {"book": "Persuasion"}, id="lend-19")
    assert (await task.record()).payload == {"book": "Emma"}
    await task.cancel()


async def test_enqueue_many_returns_a_task_or_an_error_for_each_payload(mesh: Mesh) -> None:
    agent = Agent("librarian")

    @agent.capability("square")
    async def square(n: int) -> int:
        return n * n

    ids = ["a", "b", "c", "a", "a"]
    verdicts = await mesh.enqueue_many("square", [{"n": n} for n in (1, 2, 3, 1, 9)], ids=ids)
    assert [isinstance(one, Task) and one.created for one in verdicts[:4]] == [True, True, True, False]
    assert isinstance(verdicts[4], PayloadConflict)
    await run_until_idle(mesh, agent)
    assert [await mesh.task(id).result() for id in "abc"] == [1, 4, 9]


async def test_delay_postpones_a_task(mesh: Mesh, serve: Serve) -> None:
    agent, begun = Agent("librarian"), []

    @agent.capability("remind")
    async def remind(what: str) -> None:
        begun.append(what)

    clock = await MeshClock.take(mesh)
    await serve(agent)
    later = await mesh.enqueue("remind", {"what": "later"}, delay=3600)
    assert (await later.record()).state == TaskState.DELAYED
    await (await mesh.enqueue("remind", {"what": "now"})).result(30)
    await clock.jump(hours=1)
    await later.result(30)
    assert begun == ["now", "later"]


async def test_task_can_be_scheduled_for_an_absolute_time(mesh: Mesh) -> None:
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    task = await mesh.enqueue("remind", {"what": "tea"}, at=tomorrow)
    assert (await task.record()).fields["due"] == str(int(tomorrow.timestamp() * 1000))
    with pytest.raises(InvalidPayload, match="no time zone"):
        await mesh.enqueue("remind", {"what": "tea"}, at=datetime(2030, 1, 1))  # noqa: DTZ001
    await task.cancel()


async def test_task_not_started_before_its_deadline_expires(mesh: Mesh) -> None:
    agent = Agent("librarian")
    agent.capability("remind")(lambda what: what)
    task = await mesh.enqueue("remind", {"what": "tea"}, deadline=0.0)
    await run_until_idle(mesh, agent)
    with pytest.raises(TaskExpired, match="before it could start"):
        await task.result()


async def test_running_task_expires_at_its_deadline(mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    agent, started = Agent("librarian"), []

    @agent.capability("ponder")
    async def ponder() -> None:
        started.append(True)
        await eventually(lambda: False, timeout=600)

    await serve(agent)
    task = await mesh.enqueue("ponder", {}, deadline=near_deadline(monkeypatch, 0.05))
    with pytest.raises(TaskExpired, match="while it ran"):
        await task.result(30)
    assert started


@pytest.mark.everywhere
async def test_high_priority_goes_first(mesh: Mesh) -> None:
    agent, order = Agent("librarian", slots=1), []

    @agent.capability("serve")
    async def serve(who: str) -> None:
        order.append(who)

    # By these ids some are in each shard.
    queens = [f"queen-{n}" for n in range(12)]
    await mesh.enqueue_many("serve", [{"who": "anybody"}] * 30)
    await mesh.enqueue_many("serve", [{"who": "the queen"}] * 12, ids=queens, priority="high")
    await run_until_idle(mesh, agent)
    shards = mesh.keys.shards
    assert order[: 2 * shards].count("the queen") >= (2 if shards == 1 else 1)
    assert order.index("the queen") < order.index("anybody") or shards > 1
    if shards == 1:  # of several shards, one may happen to hold most of the queens
        assert max(n for n, who in enumerate(order) if who == "the queen") < 36


@pytest.mark.everywhere
async def test_low_priority_never_starves(mesh: Mesh, monkeypatch) -> None:
    """One turn in ten is its own, however much else waits."""
    monkeypatch.setattr(claimer, "TIME_SLICE_S", 0)
    agent, order = Agent("librarian", slots=1), []

    @agent.capability("serve")
    async def serve(who: str) -> None:
        order.append(who)

    await mesh.enqueue_many("serve", [{"who": "high"}] * 120, priority="high")
    await mesh.enqueue_many("serve", [{"who": "low"}] * 6, priority="low")
    await run_until_idle(mesh, agent)
    assert order.index("low") < 20 * mesh.keys.shards
    if mesh.keys.shards == 1:  # of several shards, one may happen to hold few of the others
        assert order[-1] == "high"


@pytest.mark.parametrize("mesh", [3], indirect=True)
@pytest.mark.parametrize(("slots", "yields"), [(1, 0), (1, 1), (1, 5), (4, 0), (4, 2)])
async def test_a_backlog_in_one_shard_does_not_starve_the_others(mesh: Mesh, monkeypatch, slots, yields) -> None:
    monkeypatch.setattr(claimer, "TIME_SLICE_S", 0)
    agent, order, shards = Agent("librarian", slots=slots), [], range(mesh.keys.shards)

    @agent.capability("serve")
    async def serve(shard: int) -> None:
        for _ in range(yields):
            await asyncio.sleep(0)
        order.append(shard)

    for shard in shards:
        await mesh.enqueue_many("serve", [{"shard": shard}] * 100, ids=[mesh.keys.new_id(shard) for _ in range(100)])
    await run_until_idle(mesh, agent)
    assert {*order[50:100]} == {*shards}


@pytest.mark.parametrize("mesh", [2], indirect=True)
async def test_the_time_slice_of_a_busy_shard_ends(mesh: Mesh) -> None:
    agent, order = Agent("librarian", slots=1), []

    @agent.capability("serve")
    async def serve(shard: int) -> None:
        order.append(shard)
        # Blocks without yielding, as a quick handler does, so that a slice has room for 20 tasks at most.
        threading.Event().wait(claimer.TIME_SLICE_S / 20)

    for shard in (0, 1):
        await mesh.enqueue_many("serve", [{"shard": shard}] * 100, ids=[mesh.keys.new_id(shard) for _ in range(100)])
    await run_until_idle(mesh, agent)
    assert {*order[30:90]} == {0, 1}


async def test_task_can_be_directed_to_one_agent(mesh: Mesh, serve: Serve) -> None:
    agents = [Agent("librarian") for _ in range(2)]
    for number, agent in enumerate(agents):

        @agent.capability("who")
        async def who(number: int = number) -> int:
            return number

    ids = [await serve(agent) for agent in agents]
    tasks = [await mesh.enqueue("who", {}, to=ids[n % 2]) for n in range(6)]
    assert [await task.result(30) for task in tasks] == [0, 1, 0, 1, 0, 1]


async def test_headers_reach_the_handler(mesh: Mesh) -> None:
    agent = Agent("librarian")

    @agent.capability("answer")
    async def answer(ctx: TaskContext) -> dict[str, str]:
        return dict(ctx.headers)

    task = await mesh.enqueue("answer", {}, headers={"tenant": "acme", "lang": "en"})
    await run_until_idle(mesh, agent)
    assert await task.result() == {"tenant": "acme", "lang": "en"}


async def test_tasks_enqueued_by_a_handler_inherit_the_correlation_id(mesh: Mesh) -> None:
    """So everything that one request set off is found by one word."""
    agent = Agent("librarian")

    @agent.capability("order")
    async def order(ctx: TaskContext) -> None:
        await ctx.mesh.enqueue("pack", id="pack-1")

    @agent.capability("pack")
    def pack(ctx: TaskContext) -> None:
        ctx.run(ctx.mesh.enqueue("ship", id="ship-1"))

    @agent.capability("ship")
    async def ship() -> None: ...

    await mesh.enqueue("order", id="order-1")
    await run_until_idle(mesh, agent)
    pack_record, ship_record = [await mesh.task(id).record() for id in ("pack-1", "ship-1")]
    assert (pack_record.fields["correlation"], pack_record.fields["causation"]) == ("order-1", "order-1")
    assert (ship_record.fields["correlation"], ship_record.fields["causation"]) == ("order-1", "pack-1")


async def test_raw_xadd_creates_a_task(mesh: Mesh, redis: Redis) -> None:
    """Any client in any language may enqueue. The id comes from the stream and the entry; other fields are headers."""
    agent, headers = Agent("librarian"), []

    @agent.capability("shout")
    async def shout(text: str, ctx: TaskContext) -> str:
        headers.append(dict(ctx.headers))
        return text.upper()

    stream = mesh.keys.tasks("shout")
    await redis.xadd(stream, {"payload": '{"text": "hi"}', "lang": "en"})
    await redis.xadd(stream, {"payload": '{"text": "ho"}', "id": own_id(mesh)})
    assert (await run_until_idle(mesh, agent)).succeeded == 2
    assert headers == [{"lang": "en"}, {}]
    assert await mesh.task(own_id(mesh)).result() == "HO"


def own_id(mesh: Mesh) -> str:
    """With several shards a raw task must be put where its id lives; without an id any shard will do."""
    return next(f"my-own-{n}" for n in range(100) if mesh.keys.shard_of(f"my-own-{n}") == 0)
