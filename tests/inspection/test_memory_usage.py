"""`doctor` measures sizes, retentions and rates on real servers, at a cost that does not grow with the data."""

from __future__ import annotations

import asyncio
import json
import re
import secrets
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from ops.bench.item_sizes import item_size
from streammesh import Agent, Mesh, Run, TaskContext
from streammesh.inspection.doctor.memory_check import examine_memory
from streammesh.inspection.memory_forecast import Forecast
from streammesh.inspection.memory_usage import Usage, read_usage
from streammesh.inspection.server_memory import read_server_memory
from streammesh.inspection.task_statistics import TaskStatistics
from streammesh.testing import working
from streammesh.testing.clock import MeshClock
from tests.cli.conftest import Cli
from tests.support.acl_users import Users
from tests.support.eventually import eventually
from tests.support.packed_runs import sweep_after
from tests.support.servers import Server
from tests.support.topologies import Cluster, ask

DAY = 86400


def shop() -> Agent:
    agent = Agent("shop")

    @agent.capability("send", retention=2 * DAY)
    async def send(text: str = "") -> int:
        return len(text)

    @agent.capability("speak")
    async def speak() -> AsyncIterator[str]:
        yield "word " * 10_000

    @agent.capability("fail")
    async def fail(ctx: TaskContext, text: str) -> None:
        raise ValueError(ctx.id)

    async def pad(size: int) -> str:
        return "x" * size

    @agent.workflow("order")
    async def order(run: Run, size: int = 0, steps: int = 1) -> None:
        for _ in range(steps):
            await run.step(pad, size)

    @agent.workflow("wait")
    async def wait(run: Run) -> None:
        await run.signal("go")

    return agent


async def usages(mesh: Mesh) -> dict[tuple[str, str], Usage]:
    found, _ = await read_usage(mesh.store, mesh.keys, await read_server_memory(mesh.store, mesh.keys))
    return {(one.kind, one.name): one for one in found}


async def reported(mesh: Mesh, count: int) -> None:
    async def counted() -> bool:
        return (await TaskStatistics(mesh.store, mesh.keys).totals(["*"]))["*"]["succeeded"] == count

    await eventually(counted)


async def batch(mesh: Mesh, total: int) -> None:
    """Finish 20 tasks and 10 runs. ``total`` counts the batches."""
    await asyncio.gather(*(mesh.call("send") for _ in range(20)))
    for run in await asyncio.gather(*(mesh.start("order") for _ in range(10))):
        await run.result(30)
    await reported(mesh, 20 * total)


@pytest.fixture
def own(tmp_path: Path) -> Iterator[Server]:
    server = Server("valkey", tmp_path, {"maxmemory": "32mb"})
    server.start()
    yield server
    server.kill()


async def test_estimates_are_close_to_what_the_server_reports(each_server: Server, namespace: str) -> None:
    async with Mesh.connect(each_server.url, namespace=namespace) as mesh, working(mesh, shop()):
        keys = mesh.keys
        large = json.dumps(secrets.token_hex(1_500_000))
        await (await mesh.enqueue("send", {"text": large}, id="large")).result(30)
        await (await mesh.enqueue("speak", id="spoken")).result(30)
        await (await mesh.start("order", {"size": 20_000, "steps": 50}, id="long", retention=600)).result(30)
        await mesh.enqueue("fail", {"text": "x" * 30_000}, id="dead")
        await mesh.enqueue("nobody", {"text": "x" * 3000}, id="queued")
        await mesh.enqueue("nobody", {"text": "x" * 9000}, id="later", delay=3600)
        await mesh.start("wait", id="open")
        await reported(mesh, 2)
        await eventually(lambda: mesh.store.command("EXISTS", keys.dead("fail")))
        found = await usages(mesh)
        pieces = keys.value_pieces((await mesh.store.command("ZRANGE", keys.values(), 0, 0))[0])
        stored = {
            ("tasks", "send"): [keys.task("large"), pieces],
            ("chunks", "speak"): [keys.chunks("spoken")],
            ("runs", "order"): [keys.run("long"), keys.journal("long"), keys.large("long")],
            ("dead", "fail"): [keys.task("dead"), keys.dead("fail")],
            ("waiting", "nobody"): [keys.task("queued"), keys.task("queued")],
            ("delayed", ""): [keys.task("later")],
        }
        for name, parts in stored.items():
            actual = sum([await mesh.store.command("MEMORY", "USAGE", key, "SAMPLES", 0) for key in parts])
            assert found[name].count * found[name].size == pytest.approx(actual, rel=0.25), name
    assert found["open", "wait"].count == 1
    kept = [(found[name].retention, found[name].set_by) for name in (("tasks", "send"), ("runs", "order"))]
    assert kept == [(2 * DAY, "code"), (600, "start")]


async def test_a_rate_leaves_out_the_first_burst_and_covers_at_most_a_day(mesh: Mesh) -> None:
    clock = await MeshClock.take(mesh)
    await clock.jump(seconds=3600 - (await clock.now()).timestamp() % 3600)

    async def rates() -> list[tuple[int, int]]:
        """(records, minutes) of the tasks and the runs."""
        found = await usages(mesh)
        both = (found["tasks", "send"].rate, found["runs", "order"].rate)
        return [(round((rate.per_second or 0) * rate.seconds), round(rate.seconds / 600) * 10) for rate in both]

    async with working(mesh, shop()):
        await batch(mesh, 1)
        await clock.jump(minutes=20)
        assert await rates() == [(0, 20), (0, 20)]
        await batch(mesh, 2)
        await clock.jump(minutes=20)
        assert await rates() == [(20, 40), (10, 40)]
        await clock.jump(days=1)
        await batch(mesh, 3)
        (tasks, minutes), runs = await rates()
        assert (tasks, minutes in (1440, 1450), runs) == (20, True, (10, 1440))


async def test_a_short_load_on_a_small_server_is_a_warning_for_the_reading_roles_and_on_a_full_server(
    own: Server,
) -> None:
    async with Mesh.connect(own.url) as mesh:
        clock = await MeshClock.take(mesh)
        async with working(mesh, shop()):
            await batch(mesh, 1)
            await clock.jump(minutes=1)
            await batch(mesh, 2)

    async def doctor(url: str) -> tuple[int, dict[str, dict[str, str]]]:
        done = await asyncio.to_thread(Cli(url, "mesh"), "doctor", "--json")
        return done.code, {one["subject"]: one for one in done.json["findings"]}

    users = Users(own.url)
    try:
        for role in ("observer", "operator"):
            code, found = await doctor(users.role(role, "mesh"))
            assert (code, found["memory need"]["verdict"]) == (0, "note"), (role, found)
            assert found["memory users"]["text"].startswith("finished runs of order")
        assert [denied for denied in users.refused() if "config" not in denied] == []
        code, found = await doctor(users("+@all", "-pttl"))
        assert (code, found["memory need"]["text"].partition(":")[0]) == (0, "unknown")
    finally:
        users.close()
    prune = re.findall(r"streammesh (prune [^;]+)", (await doctor(own.url))[1]["memory need"]["cure"])[0]
    await asyncio.to_thread(Cli(own.url, "mesh").ok, *prune.split())
    ask(own, "CONFIG", "SET", "maxmemory", "1mb")
    code, found = await doctor(own.url)
    assert (code, found["memory"]["verdict"]) == (1, "fault")
    ask(own, *re.findall(r"CONFIG SET maxmemory \w+", found["memory need"]["cure"])[0].split())
    assert (await doctor(own.url))[0] == 0


async def test_the_cost_does_not_grow_with_the_records(own: Server) -> None:
    async def commands() -> int:
        ask(own, "CONFIG", "RESETSTAT")
        await examine_memory(mesh.store, mesh.keys)
        return int((await mesh.store.server_info())[None]["total_commands_processed"])

    async with Mesh.connect(own.url) as mesh:
        counts = []
        for records in (100, 1000):
            await mesh.enqueue_many("send", [{}] * records)
            await asyncio.gather(*(mesh.start("order") for _ in range(records)))
            counts.append(await commands())
    assert 100 < counts[1] < counts[0] + 20


@pytest.mark.full
async def test_each_primary_of_a_cluster_is_compared_with_its_own_limit(tmp_path: Path) -> None:
    with Cluster("valkey", tmp_path / "nodes", replicas=0, timeout=60_000, options={"maxmemory": "1gb"}) as cluster:
        async with Mesh.connect(cluster.url, shards=3) as mesh:
            await mesh.enqueue_many("send", [{"text": "x" * 1000}] * 300)
            tight = cluster.nodes[1]
            ask(tight, "CONFIG", "SET", "maxmemory", "2mb")
            found = [one for one in await examine_memory(mesh.store, mesh.keys) if one.subject == "memory need"]
            waiting, _ = await read_usage(mesh.store, mesh.keys, await read_server_memory(mesh.store, mesh.keys))
    assert [one.text.partition(": ")[0] for one in found if one.verdict != "ok"] == [f"127.0.0.1:{tight.port}"]
    assert (len(found), sum(one.count for one in waiting)) == (3, 300)


@pytest.mark.parametrize("storage", [False, True])
async def test_the_size_of_packed_runs_is_known_before_any_is_packed(storage) -> None:
    size = await item_size("a run of 10 local steps", 2000, 16, packed=True, storage=storage)
    assert size.estimated == pytest.approx(size.measured, rel=0.25)


async def test_an_observer_sees_the_effect_of_a_larger_listpack(own: Server) -> None:
    users = Users(own.url)
    async with Mesh.connect(own.url) as mesh:
        await mesh.enqueue("spread", text="x" * 200)
        await mesh.store.command("CONFIG", "SET", "hash-max-listpack-value", 1024)
        await mesh.enqueue("packed", text="x" * 200)
        async with Mesh(
            users.role("observer", "mesh"), "mesh", shards=None, patience=30, name="c", unsafe=False, looking=True
        ) as observer:
            found = await usages(observer)
    users.close()
    assert found["waiting", "packed"].size < found["waiting", "spread"].size - 50


async def test_the_projection_counts_runs_as_packed_after_their_first_hour(mesh: Mesh) -> None:
    await MeshClock.take(mesh)
    for minutes in (50, 20):
        async with working(mesh, shop()):
            for _ in range(3):
                await (await mesh.start("order", size=5000, steps=4, retention=DAY)).result(30)
        await sweep_after(mesh, minutes=minutes)
    for _ in range(2):
        (share,) = Forecast.of(10**9, [(await usages(mesh))["runs", "order"]]).shares
        keys = [key(run.id) for run in await mesh.runs() for key in (mesh.keys.run, mesh.keys.journal)]
        actual = sum([await mesh.store.command("MEMORY", "USAGE", key, "SAMPLES", 0) for key in keys])
        assert share.held == pytest.approx(actual, rel=0.25, abs=4000)
        await sweep_after(mesh, minutes=60)
