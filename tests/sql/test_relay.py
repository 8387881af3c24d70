"""The relay deletes a row only after Redis has accepted it. An outage delays rows, and a bad row delays nothing."""

import asyncio
import logging
from contextlib import AsyncExitStack, asynccontextmanager

import psycopg
import pytest

from streammesh import Mesh, Run
from streammesh.sql import Database, relay
from streammesh.sql.sent_statements import MeshRows
from streammesh.sql.statements import BATCH_ROWS, Statements
from streammesh.testing import run_until_idle
from tests.sql.libraries import POOLS, POSTGRES, SQLITE, resolved
from tests.sql.relays import relaying, task, task_ids
from tests.support.cutting_proxy import Line
from tests.support.eventually import eventually
from tests.support.servers import Server


@pytest.fixture
def reports(monkeypatch):
    """The reports that relays have published."""
    published, publish = [], relay.publish_report

    async def spy(mesh, report):
        published.append(report)
        await publish(mesh, report)

    monkeypatch.setattr(relay, "publish_report", spy)
    monkeypatch.setattr(relay, "REPORT_S", 0.1)
    return published


@pytest.mark.parametrize("kind", POSTGRES + SQLITE)
async def test_undeliverable_rows_keep_their_errors_and_block_nothing(sql, mesh, reports, caplog):
    await mesh.enqueue("work", id="taken", n=1)
    await (await mesh.start("flow", id="ended")).terminate()
    await sql.send(
        task("taken", n=2),
        lambda outbox: outbox.signal("later", "paid"),
        lambda outbox: outbox.signal("ended", "paid"),
        lambda outbox: outbox.start("other", id="ended"),
    )
    for text in (
        "oops",
        '{"v":2}',
        '{"v":1}',
        '{"v":1,"id":"x","verb":"enqueue","name":"w","payload":{},"options":{"cost":"1"}}',
    ):
        sql.query(f"INSERT INTO streammesh_outbox (message, created_at) VALUES ('{text}', 0)")
    await sql.send(task("last"))
    async with relaying(sql.db, mesh):
        await eventually(lambda: reports and (reports[-1].backlog, reports[-1].undeliverable) == (0, 8))
        assert await task_ids(mesh) == ["last", "taken"]
        errors = [error for (error,) in sql.query("SELECT error FROM streammesh_outbox ORDER BY seq")]
        causes = [
            "different payload",
            "RunNotFound",
            "has finished",
            "PayloadConflict",
            "JSON",
            "upgrade",
            "malformed",
            "cost",
        ]
        for cause, error in zip(causes, errors, strict=True):
            assert cause in error
        assert reports[-1].last_error == f"row seq=8: {errors[-1]}"
        assert [record.levelno for record in caplog.records].count(logging.ERROR) == 8

        await mesh.start("flow", id="later")
        await asyncio.to_thread(sql.query, "UPDATE streammesh_outbox SET error = NULL WHERE seq = 2")
        await eventually(lambda: not sql.query("SELECT 1 FROM streammesh_outbox WHERE seq = 2"))


async def test_a_transaction_that_commits_late_is_not_skipped(sql, mesh):
    async with relaying(sql.db, mesh):
        with psycopg.connect(sql.url) as slow:
            task("slow")(sql.db.outbox(slow))
            await sql.send(task("fast"))
            await eventually(lambda: sql.waiting() == 0)
            assert await task_ids(mesh) == ["fast"]
        await eventually(lambda: sql.waiting() == 0)
    assert await task_ids(mesh) == ["fast", "slow"]


async def test_rows_that_are_sent_again_after_their_work_has_finished_do_nothing(sql, mesh):
    agent, seen = sql.agent(), []
    agent.capability("work")(lambda: seen.append("task"))

    @agent.workflow("flow")
    async def flow(run: Run, again: bool = False) -> None:
        signal = await run.signal("paid")
        await run.step(lambda: seen.append(signal))
        if again:
            await run.continue_as_new()

    for id in ("ends", "continues"):
        await sql.send(
            lambda outbox, id=id: outbox.start(flow.with_options(id=id), id == "continues"),
            lambda outbox, id=id: outbox.signal(id, "paid", id),
        )
    await sql.send(task(None))
    sql.query("CREATE TABLE backup AS SELECT * FROM streammesh_outbox")
    await run_until_idle(mesh, agent)
    sql.query("INSERT INTO streammesh_outbox SELECT * FROM backup")
    await run_until_idle(mesh, agent)
    assert sorted(seen) == ["continues", "ends", "task"]
    assert sql.query("SELECT error FROM streammesh_outbox") == []


async def test_a_relay_that_cannot_delete_does_not_repeat_expired_work(sql, mesh, reports):
    sql.query("CREATE TABLE pins (seq BIGINT REFERENCES streammesh_outbox)")
    await sql.send(task("once"))
    sql.query("INSERT INTO pins VALUES (1); UPDATE streammesh_outbox SET created_at = created_at - 600")
    async with relaying(sql.db, mesh):
        await eventually(lambda: reports and "pins" in reports[-1].relay_error)
        assert (reports[-1].backlog, reports[-1].oldest_age_s >= 600) == (1, True)
        assert await mesh.store.command("DEL", mesh.keys.task("once"))
        sql.query("DELETE FROM pins")
        await eventually(lambda: sql.waiting() == 0)
    assert not await mesh.store.command("EXISTS", mesh.keys.task("once"))


@pytest.mark.parametrize("kind", POSTGRES + POOLS)
async def test_the_relay_reconnects(sql, mesh):
    others = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    async with relaying(sql.db, mesh):
        assert sql.query(f"SELECT pg_terminate_backend(pid) FROM {others}")
        with psycopg.connect(sql.url) as connection:
            task("after")(sql.db.outbox(connection))
        await eventually(lambda: sql.waiting() == 0)
    assert await task_ids(mesh) == ["after"]


@pytest.mark.parametrize("kind", POSTGRES + SQLITE)
async def test_a_missing_table_is_reported_with_the_fix_and_not_as_empty(sql, mesh, reports):
    sql.query("DROP TABLE streammesh_outbox")
    with pytest.raises(Exception, match="create_tables"):
        await sql.send(task("early"))
    async with relaying(sql.db, mesh):
        await eventually(lambda: reports)
        assert (reports[-1].backlog, "create_tables" in reports[-1].relay_error) == (None, True)
        await asyncio.gather(*(sql.call(sql.db.create_tables) for _ in range(3)))
        await sql.send(task("late"))
        await eventually(lambda: sql.waiting() == 0 and not reports[-1].relay_error)


def holding(line):
    """Return a `deliver` whose replies from Redis are held back."""
    deliver = relay.deliver

    def held(*args):
        line.hold()
        return deliver(*args)

    return held


@pytest.fixture
def blocked_relay(sql, mesh, server, monkeypatch):
    """A context manager for a relay that has taken the lock and the row "one", and gets no reply from Redis."""
    monkeypatch.setattr(relay, "STARTUP_S", 30)

    @asynccontextmanager
    async def blocked(send_s=600, frozen_s=600):
        async with (
            Line(server.port) as line,
            Mesh.connect(line.url.replace("/0", "/1"), namespace=mesh.namespace, patience=None) as cut_off,
            AsyncExitStack() as stack,
        ):
            # These limits must not apply to the second relay.
            with monkeypatch.context() as patch:
                patch.setattr(relay, "SEND_S", send_s)
                patch.setattr(relay, "FROZEN_S", frozen_s)
                await stack.enter_async_context(relaying(sql.db, cut_off))
                patch.setattr(relay, "deliver", holding(line))
                await sql.send(task("one"))
                await eventually(lambda: "one" in cut_off.replies.under_way)
            yield line
            line.release()

    return blocked


@pytest.mark.parametrize("limit", ["send_s", "frozen_s"], ids=["cut off from Redis", "frozen"])
async def test_another_relay_takes_over(sql, mesh, blocked_relay, limit):
    async with blocked_relay(**{limit: 1}), relaying(sql.db, mesh):
        await eventually(lambda: sql.waiting() == 0)
        assert await task_ids(mesh) == ["one"]


async def test_a_second_relay_sends_nothing_while_the_first_holds_the_lock(sql, mesh, blocked_relay):
    # `relaying` returns after the relay's first poll.
    async with blocked_relay() as line, relaying(sql.db, mesh):
        assert (await task_ids(mesh), sql.waiting()) == ([], 1)
        line.release()
        await eventually(lambda: sql.waiting() == 0)
    assert await task_ids(mesh) == ["one"]


@pytest.mark.parametrize("kind", SQLITE)
async def test_a_redis_outage_does_not_lock_sqlite(sql, server, namespace, monkeypatch):
    monkeypatch.setattr(relay, "SEND_S", 600)
    async with Line(server.port) as line, Mesh.connect(line.url, namespace=namespace) as mesh, relaying(sql.db, mesh):
        with monkeypatch.context() as patch:
            patch.setattr(relay, "deliver", holding(line))
            await sql.send(task("one"))
            await eventually(lambda: "one" in mesh.replies.under_way)
        await sql.send(task("two"))
        line.release()
        await eventually(lambda: sql.waiting() == 0)


@pytest.mark.full
@pytest.mark.parametrize(
    ("fault", "repair"),
    [
        ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
        ("ACL SETUSER default -xadd -hset", "ACL SETUSER default +@all"),
    ],
    ids=["full", "forbidden"],
)
async def test_rows_wait_while_redis_cannot_accept_them(sql, tmp_path, monkeypatch, fault, repair):
    attempts, describe = [], relay.describe
    monkeypatch.setattr(relay, "describe", lambda error: attempts.append(error) or describe(error))
    server = Server("valkey", tmp_path)
    server.start()
    try:
        async with Mesh.connect(server.url, patience=0.2) as mesh, relaying(sql.db, mesh):
            await mesh.store.command(*fault.split())
            await sql.send(
                task("one"), lambda outbox: outbox.start("flow", id="r"), lambda outbox: outbox.signal("r", "go")
            )
            await eventually(lambda: len(attempts) >= 3 or sql.waiting() < 3)
            assert sql.waiting() == 3
            await mesh.store.command(*repair.split())
            await eventually(lambda: not sql.query("SELECT 1 FROM streammesh_outbox"))
            assert await task_ids(mesh) == ["one"]
    finally:
        server.stop()


@pytest.mark.full
async def test_full_server_takes_the_signal_of_an_open_run_while_new_work_waits(sql, tmp_path, monkeypatch):
    attempts, deliver = [], relay.deliver
    monkeypatch.setattr(relay, "deliver", lambda *args: attempts.append(args) or deliver(*args))
    server = Server("valkey", tmp_path)
    server.start()
    try:
        async with Mesh.connect(server.url, patience=0.2) as mesh, relaying(sql.db, mesh):
            await mesh.start("flow", id="r")
            await mesh.store.command("CONFIG", "SET", "maxmemory", 1)
            await sql.send(lambda outbox: outbox.signal("r", "go"), task("one"), task("two"))
            await eventually(lambda: len(attempts) >= 3)
            assert (sql.waiting(), await task_ids(mesh)) == (2, [])
            await mesh.store.command("CONFIG", "SET", "maxmemory", 0)
            await eventually(lambda: sql.waiting() == 0)
            assert await task_ids(mesh) == ["one", "two"]
            assert await mesh.store.command("LLEN", mesh.keys.journal("r")) == 2
    finally:
        server.stop()


@pytest.mark.parametrize("kind", POSTGRES + SQLITE)
async def test_only_markers_older_than_the_retention_are_deleted(sql, mesh):
    await sql.send(task("clock"))
    ((now,),) = sql.query("SELECT created_at FROM streammesh_outbox")
    rows = [f"('old {n}', '1', {now - 7300})" for n in range(2100)] + [f"('young', '1', {now - 3600})"]
    sql.query(f"INSERT INTO streammesh_done VALUES {', '.join(rows)}")
    async with relaying(Database(sql.source, retention=7200), mesh):
        await eventually(lambda: sql.query("SELECT id FROM streammesh_done") == [("young",)])


async def test_a_batch_does_not_scan_the_backlog_or_load_many_large_rows(sql):
    statements = Statements("postgresql")
    sql.query("INSERT INTO streammesh_outbox (message, created_at) SELECT '{}', 0 FROM generate_series(1, 20000)")
    with psycopg.connect(sql.url) as connection:
        connection.execute(statements.lock_postgres.replace(":timeout_ms", "'0'"))
        rows = connection.execute(statements.read_batch).fetchall()
        connection.execute(statements.delete_messages(seq for seq, *_ in rows))
        scanned = (
            "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'streammesh_outbox'"
        )
        assert connection.execute(scanned).fetchone()[0] < 2.5 * BATCH_ROWS
    sql.query(f"UPDATE streammesh_outbox SET message = repeat('x', 3000000) WHERE seq - {BATCH_ROWS} IN (2, 3)")
    assert [seq - BATCH_ROWS for seq, *_ in sql.query(statements.read_batch)] == [1, 2]


async def test_a_batch_does_not_scan_the_sent_rows(sql):
    statements = Statements("postgresql")
    sql.query("INSERT INTO streammesh_sent (shard, sent_at) SELECT 'one', n FROM generate_series(1, 20000) AS n")
    reads = statements.sent.read_newest, MeshRows("ab", 1).read_positions.replace(":s0", "'one'")
    with psycopg.connect(sql.url) as connection:
        connection.execute(statements.lock_postgres.replace(":timeout_ms", "'0'"))
        assert [connection.execute(read).fetchone()[-1] for read in reads] == ["one", 20000]
        scanned = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'streammesh_sent'"
        assert connection.execute(scanned).fetchone()[0] < 10


@pytest.mark.parametrize("kind", ["sqlalchemy", "sqlalchemy-async-sqlite"])
async def test_run_until_idle_waits_for_follow_up_work_in_the_outbox(sql, namespace, monkeypatch):
    monkeypatch.setattr(relay, "POLL_S", 600)
    agent = sql.agent()

    @agent.capability("work")
    @sql.transaction
    async def work(tx, n: int) -> None:
        if n:
            await resolved(sql.db.outbox(tx).enqueue(work.with_options(delay=3600), n - 1))

    await sql.send(task(None, n=3))
    async with Mesh.connect(f"memory://{namespace}") as mesh:
        assert (await run_until_idle(mesh, agent)).succeeded == 4


async def test_an_agent_in_burst_mode_runs_the_backlog(sql, mesh, monkeypatch):
    monkeypatch.setattr(relay, "STARTUP_S", 30)
    (id,) = await sql.send(lambda outbox: outbox.enqueue("ping"))
    await sql.agent().serve(mesh, burst=True)
    assert (await mesh.task(id).record()).state == "succeeded"


@pytest.mark.every_case
@pytest.mark.parametrize("verb", ["enqueue", "start", "signal"])
async def test_a_row_that_is_not_kept_stays_while_its_write_is_unconfirmed(sql, mesh, monkeypatch, verb):
    sql.query("DROP TABLE streammesh_sent")
    attempts, deliver = [], relay.deliver
    monkeypatch.setattr(relay, "deliver", lambda *args: attempts.append(args) or deliver(*args))
    monkeypatch.setattr("streammesh.store.confirmations.CONFIRM_TIMEOUT_S", 0.01)
    await mesh.start("flow", id="run")
    await sql.send(lambda outbox: outbox.signal("run", "go") if verb == "signal" else getattr(outbox, verb)("work"))
    async with (
        Mesh.connect(mesh.url, namespace=mesh.namespace, durability="replica") as strict,
        relaying(sql.db, strict),
    ):
        await eventually(lambda: len(attempts) >= 3 or not sql.waiting())
    assert sql.waiting() == 1


@pytest.mark.parametrize("kind", ["sqlalchemy-sqlite"])
async def test_a_blocking_sqlite_write_on_the_event_loop_does_not_deadlock_with_the_relay(sql, mesh):
    async with relaying(sql.db, mesh):
        for n in range(40):
            with sql.source.begin() as connection:
                task(f"task-{n}")(sql.db.outbox(connection))
            await asyncio.sleep(0)
        await eventually(lambda: sql.waiting() == 0)
