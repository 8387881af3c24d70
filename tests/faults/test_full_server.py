"""A full server refuses only new work, and accepted work stays within the headroom."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from streammesh import Agent, Ballot, Mesh, Run, TaskContext, sync
from streammesh.agent.runs import commit_throttle
from streammesh.errors import ServerFull
from streammesh.store.headroom import MIN_HEADROOM_BYTES, HeadroomUse, Pressure
from streammesh.sync.portal import CALLS_BEFORE_LINK
from tests.support.acl_users import Users
from tests.support.eventually import eventually
from tests.support.hosted_proxy import HostedProxy
from tests.support.servers import Server
from tests.support.serving import serving
from tests.support.topologies import Cluster, ask

pytestmark = pytest.mark.full
MB = 2**20


@pytest.fixture(scope="module")
def _own(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    server = Server("valkey", tmp_path_factory.mktemp("full"), {"appendonly": "no"})
    server.start()
    yield server
    server.kill()


@pytest.fixture
def own(_own: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setattr(commit_throttle, "RETRY_INTERVAL_S", 0.05)
    ask(_own, "SETRANGE", "ballast", 8 * MB, "x")
    yield _own
    ask(_own, "CONFIG", "SET", "maxmemory", 0)
    ask(_own, "FLUSHALL")


@pytest.fixture
async def mesh(own: Server) -> AsyncIterator[Mesh]:
    async with Mesh.connect(own.url) as mesh:
        yield mesh


def used(server: Server) -> int:
    return int(ask(server, "INFO", "memory").partition("used_memory:")[2].split()[0])


def fill(server: Server, share: float) -> int:
    """Set the limit so that ``share`` of the headroom is in use, and return the end of the headroom."""
    # The buffers of earlier calls would shrink later, and make room.
    ask(server, "CLIENT", "KILL", "TYPE", "normal")
    limit = used(server) - int(share * MIN_HEADROOM_BYTES)
    ask(server, "CONFIG", "SET", "maxmemory", limit)
    return limit + MIN_HEADROOM_BYTES


@pytest.mark.parametrize(
    ("usage", "pressure"),
    [
        (HeadroomUse(1120 * MB, 1000 * MB, 1000 * MB), Pressure.LOW),
        (HeadroomUse(1130 * MB, 1000 * MB, 1000 * MB), Pressure.HIGH),
        (HeadroomUse(1251 * MB, 1000 * MB, 1000 * MB), Pressure.EXHAUSTED),
        # The limit was lowered, or an earlier release went far past it.
        (HeadroomUse(4010 * MB, 1000 * MB, 4000 * MB), Pressure.HIGH),
        (HeadroomUse(4040 * MB, 1000 * MB, 4000 * MB), Pressure.EXHAUSTED),
        (HeadroomUse(None), Pressure.HIGH),
    ],
)
def test_headroom_is_a_quarter_of_the_limit(usage: HeadroomUse, pressure: Pressure) -> None:
    assert usage.pressure == pressure


def shop() -> Agent:
    agent = Agent("shop", slots=4)

    @agent.capability("double")
    async def double(n: int) -> int:
        return 2 * n

    @agent.capability("ask")
    async def ask_another(n: int, ctx: TaskContext) -> int:
        (many,) = await ctx.mesh.enqueue_many("double", [{"n": n}])
        started = await ctx.mesh.start("part", n=n)
        return int(await ctx.mesh.call("double", n=n) + await many.result() + await started.result())

    @agent.capability("blocking")
    def blocking(url: str) -> int:
        with sync.Mesh.connect(url) as client:
            return int(client.enqueue("double", n=1).result() + client.call("double", n=2))

    @agent.workflow("part")
    async def part(run: Run, n: int) -> int:
        return int(await run.call("double", n=n))

    async def large() -> str:
        return "l" * (2 * MB)

    @agent.workflow("order")
    async def order(run: Run, url: str) -> list[int]:
        found = [await run.call("ask", n=1), await run.call("blocking", url=url), await run.child("part", n=4)]
        await run.sleep(0.01)
        return [*found, len(await run.step(large)), len(await run.signal("go"))]

    return agent


@pytest.mark.parametrize(
    ("share", "hidden"),
    [(0.1, ("maxmemory",)), (0.1, ("maxmemory", "used_memory")), (0.55, ())],
    ids=["hidden-limit", "hidden-use", "high"],
)
async def test_accepted_run_gets_all_that_it_needs_to_finish(
    own: Server, share: float, hidden: tuple[str, ...]
) -> None:
    with HostedProxy(own.port, missing=["CONFIG"], hidden=hidden) as hosted:
        async with Mesh.connect(hosted.url) as mesh:
            run = await mesh.start("order", url=hosted.url)
            fill(own, share)
            async with serving(mesh, shop()):
                await run.signal("go", "s" * (2 * MB))
                assert await run.result(timeout=30) == [6, 6, 8, 2 * MB, 2 * MB]
                with pytest.raises(ServerFull):
                    await mesh.enqueue("double", n=1)


async def test_users_with_the_rules_of_the_previous_release_finish_accepted_work(own: Server, mesh: Mesh) -> None:
    recorded = json.loads((Path(__file__).parents[1] / "releases" / "acl_rules" / "2e11b89d.json").read_text())
    rules = {role: rule.replace("NAMESPACE", "mesh").split() for role, rule in recorded.items()}
    with closing(Users(own.url)) as users:
        async with (
            Mesh.connect(users(*rules["producer"])) as producer,
            Mesh.connect(users(*rules["agent"])) as worker,
        ):
            run = await producer.start("order", url=producer.url)
            fill(own, 0.55)
            async with serving(worker, shop()):
                await run.signal("go", "s")
                assert (await run.result(timeout=30))[:3] == [6, 6, 8]


async def test_client_does_not_slip_into_the_batch_of_a_handler(own: Server, mesh: Mesh) -> None:
    agent, together = Agent("shop"), asyncio.Barrier(2)

    @agent.capability("first")
    async def first() -> None:
        await together.wait()
        await mesh.enqueue("next", id="by-handler")

    task = await mesh.enqueue("first")
    fill(own, 0.1)
    async with serving(mesh, agent):
        await together.wait()
        with pytest.raises(ServerFull):
            await mesh.enqueue("next", id="by-client")
        await task.result(timeout=30)
    assert ask(own, "KEYS", "*:task:by-*") == ["{mesh}:task:by-handler"]


async def test_direct_enqueue_of_a_sync_client_is_admitted_only_in_a_handler(own: Server, mesh: Mesh) -> None:
    agent, client = Agent("shop"), sync.Mesh.connect(own.url)

    @agent.capability("first")
    def first() -> bool:
        return client.enqueue("next", id="by-handler").created

    try:
        for _ in range(CALLS_BEFORE_LINK + 1):
            await asyncio.to_thread(client.enqueue, "other")
        task = await mesh.enqueue("first")
        fill(own, 0.1)
        with pytest.raises(ServerFull):
            await asyncio.to_thread(client.enqueue, "next", id="by-client")
        async with serving(mesh, agent):
            assert await task.result(timeout=30)
    finally:
        await asyncio.to_thread(client.close)


async def test_run_that_keeps_growing_waits_while_others_finish_and_can_be_cancelled(
    own: Server, mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    agent, steps = shop(), []

    async def grow(n: int) -> str:
        steps.append(n)
        return "g" * 100_000

    @agent.workflow("endless")
    async def endless(run: Run) -> None:
        for n in range(1000):
            await run.step(grow, n)

    growing, other = await mesh.start("endless"), await mesh.start("part", n=1)
    await other.pause()
    end = fill(own, 0.1)
    async with serving(mesh, agent):
        await eventually(lambda: f"run={growing.id} waits, because Redis is full" in caplog.text)
        await other.resume()
        assert await other.result(timeout=30) == 2
        assert used(own) < end
        before = len(steps)
        ask(own, "CONFIG", "SET", "maxmemory", end - MIN_HEADROOM_BYTES // 2)
        await eventually(lambda: len(steps) > before)
        await growing.cancel()
        await eventually(lambda: ask(own, "HGET", mesh.keys.run(growing.id), "state") == "cancelled")
    assert steps == list(range(len(steps)))


async def test_flood_of_failures_waits_while_other_tasks_finish(
    own: Server, mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    agent = shop()

    @agent.capability("broken")
    async def broken() -> None:
        raise ValueError("e" * 3000)

    await mesh.enqueue_many("broken", [{}] * 2000)
    healthy = await mesh.enqueue_many("double", [{"n": 1}] * 20, priority="low")
    await mesh.registry.pause("double")
    end = fill(own, 0.45)
    async with serving(mesh, agent):
        await eventually(lambda: "short of headroom" in caplog.text)
        await mesh.registry.resume("double")
        assert [await task.result(timeout=30) for task in healthy] == [2] * 20
        assert used(own) < end
    assert ask(own, "XLEN", "{mesh}:tasks:broken") > 1000


async def test_agents_start_nothing_at_the_end_of_the_headroom_and_resume_by_themselves(
    own: Server, mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    def worker() -> Agent:
        agent = Agent("shop", slots=1)

        @agent.capability("report")
        async def report() -> str:
            return random.randbytes(100_000).hex()

        return agent

    tasks, run = await mesh.enqueue_many("report", [{}] * 70), await mesh.start("unserved")
    end = fill(own, 0.1)
    await run.signal("early")
    for _ in range(2):
        # A new process does not get a headroom of its own.
        caplog.clear()
        async with Mesh.connect(own.url) as connection, serving(connection, worker()):
            await eventually(lambda: "no headroom left" in caplog.text)
            waiting = ask(own, "XLEN", "{mesh}:tasks:report")
            assert used(own) < end + MB // 2
    assert waiting > 10
    async with serving(mesh, worker()):
        ask(own, "CONFIG", "SET", "maxmemory", 0)
        assert len(await tasks[-1].result(timeout=30)) == 200_000


async def test_flood_of_signals_is_refused_at_the_end_of_the_headroom(own: Server, mesh: Mesh) -> None:
    run = await mesh.start("unserved")
    end = fill(own, 0.1)

    async def flood() -> None:
        for _ in range(100):
            await run.signal("more", "s" * 100_000)

    with pytest.raises(ServerFull):
        await flood()
    assert end - MB < used(own) < end + MB // 2
    await run.cancel()


async def test_handler_that_keeps_enqueueing_waits_for_its_tasks_instead_of_failing(own: Server, mesh: Mesh) -> None:
    agent, peak = Agent("shop", slots=4), [0]
    waited = asyncio.Event()

    @agent.capability("spread")
    async def spread(ctx: TaskContext) -> None:
        for _ in range(50):
            sending = asyncio.ensure_future(ctx.mesh.enqueue("leaf", text="t" * 100_000))
            if not (await asyncio.wait([sending], timeout=0.3))[0]:
                waited.set()
            await sending
            peak[0] = max(peak[0], used(own))

    @agent.capability("leaf", retention=0.001)
    async def leaf(text: str) -> None:
        await waited.wait()

    task = await mesh.enqueue("spread")
    end = fill(own, 0.1)
    async with serving(mesh, agent):
        await task.result(timeout=30)
    assert waited.is_set()
    assert peak[0] < end


async def test_delayed_tasks_that_fill_the_server_do_not_all_enter_their_queue(own: Server, mesh: Mesh) -> None:
    agent, peak = Agent("shop", slots=2), [0]

    @agent.capability("mail", retention=0.001)
    async def mail(text: str) -> None:
        peak[0] = max(peak[0], used(own))

    await mesh.enqueue_many("mail", [{"text": "t" * 200_000}] * 50, delay=0.001)
    end = fill(own, 0.1)
    async with serving(mesh, agent):
        await eventually(lambda: not ask(own, "KEYS", "*:task:*"))
    assert 0 < peak[0] < end


@pytest.mark.slow
async def test_one_full_node_of_a_cluster_finishes_its_runs_and_does_not_throttle_the_others(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    async with Mesh.connect(cluster.url, shards=6) as mesh:
        runs = [await mesh.start("part", n=n, id=f"r{n}") for n in range(30)]
        node = cluster.owner(ask(cluster.primary(), "CLUSTER", "KEYSLOT", mesh.keys.prefix(1)))
        ask(node, "SETRANGE", mesh.keys.prefix(1) + "ballast", 8 * MB, "x")
        fill(node, 0.6)
        async with serving(mesh, shop()):
            assert [await run.result(timeout=30) for run in runs] == [2 * n for n in range(30)]
        sent = await asyncio.gather(
            *(mesh.enqueue("double", n=1, id=f"t{n}") for n in range(30)), return_exceptions=True
        )
    assert 0 < sum(isinstance(one, ServerFull) for one in sent) < 30
    assert "short of headroom" in caplog.text


async def test_limited_task_reaches_the_shard_of_its_limit(own: Server) -> None:
    agent = Agent("shop")
    agent.limit("api", concurrency=1)

    @agent.capability("fetch", limits=["api"])
    async def fetch() -> int:
        return 1

    async with Mesh.connect(own.url, namespace="sharded", shards=2) as mesh:
        task = await mesh.enqueue("fetch", id=next(id for id in "abcdefgh" if mesh.keys.shard_of(id) == 1))
        fill(own, 0.1)
        async with serving(mesh, agent):
            assert await task.result(timeout=30) == 1


@pytest.mark.parametrize("share", [0.1, 0.55])
async def test_published_messages_start_their_work_without_using_up_the_headroom(
    own: Server, mesh: Mesh, share: float
) -> None:
    agent, peak, seen = Agent("shop", slots=2), [0], set[str]()

    @agent.topic("orders")
    @agent.capability("mail", retention=0.001)
    async def mail(n: int, text: str) -> None:
        peak[0] = max(peak[0], used(own))
        seen.add(f"mail {n}")

    @agent.topic("refunds")
    @agent.workflow("refund")
    async def refund(run: Run) -> None:
        seen.add("refund")

    async with serving(mesh, agent):
        await eventually(lambda: len(ask(own, "KEYS", "*:topic:orders") + ask(own, "KEYS", "*:topic:refunds")) == 2)
    for n in range(20):
        await mesh.publish("orders", {"n": n, "text": "t" * 200_000})
    await mesh.publish("refunds", {})
    end = fill(own, share)
    async with serving(mesh, agent):
        await eventually(lambda: len(seen) == 21)
    assert peak[0] < end


@pytest.mark.parametrize("share", [0.1, 0.55])
async def test_accepted_panel_gets_the_runs_of_its_roles(own: Server, mesh: Mesh, share: float) -> None:
    agent = shop()

    @agent.votes()
    async def decide(run: Run, ballot: Ballot) -> str:
        return str(await run.call("double", n=await run.ask("How many?")))

    @agent.workflow("review")
    async def review(run: Run) -> str:
        return (await run.vote("How many?", ["2", "4"], roles=["shop"])).require()

    run = await mesh.start("review")
    fill(own, share)
    async with serving(mesh, agent):
        (question,) = await eventually(mesh.inbox.questions)
        await mesh.inbox.answer(question.id, 2)
        assert await run.result(timeout=30) == "4"
        with pytest.raises(ServerFull):
            await mesh.start("review")
