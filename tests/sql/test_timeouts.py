"""A signal that was committed before a run's timeout precedes it, whatever has delayed the relay."""

import json
import random
from contextlib import suppress

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.sql import relay, statements, watermark
from streammesh.sql.database import Database
from streammesh.testing import run_until_idle, working
from tests.sql.relays import drained, events, now_ms, relaying, signal, signals_of, start, task, task_ids
from tests.sql.time_travel import snapshot
from tests.support.eventually import eventually
from tests.support.servers import Server

BOTH = pytest.mark.parametrize("kind", ["psycopg", "sqlalchemy-sqlite"])


@pytest.fixture
def agent():
    agent = Agent("billing")

    @agent.workflow("flow")
    async def flow(run: Run) -> str:
        began = run.now()
        try:
            await run.signal("go", timeout=86400)
        except TimeoutError:
            return "renewed"
        return "cancelled" if run.now() >= began else "time went back"

    return agent


async def parked(sql, mesh, agent, *ids):
    async with relaying(sql.db, mesh):
        await sql.send(*map(start, ids))
        await run_until_idle(mesh, agent, timers=False)


async def outage(mesh, overdue):
    """Make the watermarks an hour old, and each run's timer ``overdue`` by its number of seconds."""
    now = await now_ms(mesh)
    for shard in range(mesh.keys.shards):
        key = f"{mesh.keys.prefix(shard)}outbox:watermarks"
        name, stored = await mesh.store.command("HGETALL", key)
        _, stale, left, _, row = stored.split()
        await mesh.store.command("HSET", key, name, f"{now - 3600_000} {stale} {left} {now - 3600_000} {row}")
        for member in await mesh.store.command("ZRANGE", mesh.keys.due(shard), 0, -1):
            await mesh.store.command("ZADD", mesh.keys.due(shard), now - 1000 * overdue[member.split()[1]], member)


async def fire(mesh, limit=1000):
    return sum([(await mesh.timers.fire(shard, limit)).count for shard in range(mesh.keys.shards)])


@BOTH
@pytest.mark.parametrize("mesh", [2], indirect=True)
@pytest.mark.parametrize("delay", ["downtime", "lost writes", "downtime with the tables of 0.4"])
async def test_signals_and_timeouts_keep_the_order_of_their_times(sql, mesh, agent, monkeypatch, delay):
    chance, ids = random.Random(delay), [f"run-{n}" for n in range(30)]
    times = chance.sample(range(100, 3500, 20), 60)
    overdue, ages = dict(zip(ids, times, strict=False)), dict(zip(ids, sorted(times[30:], reverse=True), strict=True))
    if "0.4" in delay:
        sql.query("DROP TABLE streammesh_sent")
    await parked(sql, mesh, agent, *ids)
    await outage(mesh, overdue)
    await sql.send(*(signal(id, None) for id in ids))
    cases = " ".join(f"WHEN {seq} THEN {ages[id]}" for seq, id in enumerate(ids, len(ids) + 1))
    sql.query(f"UPDATE streammesh_outbox SET created_at = created_at - CASE seq {cases} END")
    if delay == "lost writes":
        restores = [await snapshot(mesh, shard) for shard in range(2)]
        async with relaying(sql.db, mesh):
            await drained(mesh)
        for restore in restores:
            await restore()
    assert await fire(mesh) == 0

    async def deliver_after_timers(*args, deliver=relay.deliver):
        await fire(mesh, chance.choice([3, 1000]))
        await deliver(*args)

    monkeypatch.setattr(relay, "deliver", deliver_after_timers)
    monkeypatch.setattr(statements, "BATCH_ROWS", 4)
    async with relaying(Database(sql.source), mesh):
        await drained(mesh)
        await run_until_idle(mesh, agent)
    expected = {id: "cancelled" if ages[id] > overdue[id] else "renewed" for id in ids}
    assert {id: await mesh.run(id).result() for id in ids} == expected
    for id in ids:
        records = map(json.loads, await mesh.store.command("LRANGE", mesh.keys.journal(id), 0, -1))
        assert (stamps := [record["at"] for record in records if "at" in record]) == sorted(stamps)


async def test_a_lost_signal_holds_its_timeout_although_the_last_backlog_had_none(sql, mesh, agent, monkeypatch):
    async def send_late(row):
        await sql.send(row)
        sql.query("UPDATE streammesh_outbox SET created_at = created_at - 600")

    async def deliver_after_timers(*args, deliver=relay.deliver):
        await fire(mesh)
        await deliver(*args)

    monkeypatch.setattr(watermark, "SEARCH_SHARE", 1e-9)
    await parked(sql, mesh, agent, "member")
    await outage(mesh, {"member": 60})
    restore = await snapshot(mesh, 0)
    await send_late(signal("member", None))
    async with relaying(sql.db, mesh):
        await drained(mesh)
    await send_late(task("newsletter"))
    async with relaying(sql.db, mesh):
        await drained(mesh)
        monkeypatch.setattr(relay, "deliver", deliver_after_timers)
        await restore()
        await drained(mesh)
        await run_until_idle(mesh, agent)
    assert await mesh.run("member").result() == "cancelled"


@BOTH
async def test_a_run_that_reaches_its_wait_after_the_date_gets_the_signals_that_are_still_in_the_outbox(sql, mesh):
    agent, renewal = Agent("billing"), await now_ms(mesh) / 1000 - 300

    @agent.workflow("flow")
    async def flow(run: Run) -> list[int]:
        await run.step(lambda: "reminded")
        received = []
        with suppress(TimeoutError):
            while True:
                received.append(await run.signal("go", timeout=renewal - run.now().timestamp()))
        return received

    async def is_idle():
        return (await run.head()).state not in ("queued", "running")

    async with relaying(sql.db, mesh):
        await drained(mesh)
    await outage(mesh, {})
    await sql.send(*(signal("member", number) for number in range(3)))
    sql.query("UPDATE streammesh_outbox SET created_at = created_at - 600")
    run = await mesh.start("flow", id="member")
    async with working(mesh, agent):
        await eventually(is_idle)
        async with relaying(sql.db, mesh):
            assert await run.result(timeout=30) == [0, 1, 2]


async def test_timers_fire_when_the_relay_has_caught_up_and_delay_no_task_until_then(sql, mesh, agent):
    await parked(sql, mesh, agent, *(ids := [f"run-{n}" for n in range(7)]))
    await outage(mesh, dict.fromkeys(ids, 60))
    await mesh.enqueue("work", id="delayed", delay=3600)
    await mesh.store.command("ZADD", mesh.keys.due(), await now_ms(mesh) - 1000, "task:delayed")
    assert [await fire(mesh, 3) for _ in range(3)] == [0, 0, 1]
    assert (await mesh.task("delayed").record()).state == "queued"
    assert (await mesh.timers.fire()).next_in > 0
    async with relaying(sql.db, mesh):
        await drained(mesh)
        assert await fire(mesh) == 7


@pytest.mark.parametrize("fault", ["the database is dead", "a row cannot be sent"])
async def test_timers_wait_for_a_bounded_time(sql, mesh, agent, monkeypatch, fault):
    monkeypatch.setattr(watermark, "CATCH_UP_S", 1.5)
    await parked(sql, mesh, agent, "first", "second")
    await outage(mesh, {"first": 60, "second": -86400})
    assert await fire(mesh) == 0, "the hour of downtime has used up the wait"
    await sql.send(signal("stuck", None))
    sql.query("UPDATE streammesh_outbox SET created_at = created_at - 600")
    if "dead" in fault:
        sql.query("DROP TABLE streammesh_outbox")
    monkeypatch.setattr(relay, "deliver", None)
    async with relaying(sql.db, mesh):
        await eventually(lambda: fire(mesh))
        await outage(mesh, {"second": 60})
        assert await fire(mesh) == 1
    assert len(await events(mesh, "outbox.stalled")) == 1


@BOTH
@pytest.mark.full
async def test_signals_to_open_runs_pass_the_rows_that_a_full_redis_refuses(sql, agent, tmp_path, monkeypatch):
    monkeypatch.setattr(statements, "BATCH_ROWS", 2)
    server = Server("valkey", tmp_path)
    server.start()
    try:
        async with Mesh.connect(server.url) as mesh:
            await parked(sql, mesh, agent, "old", "other")
            await outage(mesh, {"old": -86400, "other": 60})
            await mesh.store.command("CONFIG", "SET", "maxmemory", 1)
            await sql.send(task("one"), start("new"), *(signal(id, n) for id in ("new", "old") for n in range(5)))
            sql.query("UPDATE streammesh_outbox SET created_at = created_at - 600")
            async with relaying(Database(sql.source), mesh):
                await eventually(lambda: sql.waiting() == 7)
                assert await signals_of(mesh, "old") == [*range(5)]
                await eventually(lambda: fire(mesh))
                await mesh.store.command("CONFIG", "SET", "maxmemory", 0)
                await drained(mesh)
            assert (await task_ids(mesh), await signals_of(mesh, "new")) == (["one"], [*range(5)])
    finally:
        server.stop()


@pytest.mark.parametrize("options", ["", "&unconfirmed=wait"])
async def test_a_missing_replica_does_not_stop_kept_rows(sql, mesh, options, monkeypatch):
    monkeypatch.setattr("streammesh.sql.replica_wait.FAILOVER_S", 1.5)
    await sql.send(task("one"), start("run"), signal("run", 0), task("two"))
    async with (
        Mesh.connect(f"{mesh.url}?durability=replica{options}", namespace=mesh.namespace, patience=None) as strict,
        relaying(sql.db, strict),
    ):
        await drained(strict)
    assert (await task_ids(mesh), await signals_of(mesh, "run")) == (["one", "two"], [0])
