"""A committed outbox row reaches Redis, once and in order, even if Redis goes back in time."""

import asyncio
import json
import random
import re
from contextlib import AsyncExitStack
from datetime import UTC, datetime

import psycopg
import pytest

from streammesh import Mesh, Run, idempotency_key
from streammesh.errors import StepInDoubt
from streammesh.sql import Database, lost_rows, relay, relay_checks, sent_rows, statements
from streammesh.testing import MeshClock, run_until_idle, working
from tests.sql.libraries import POSTGRES, SQLITE
from tests.sql.relays import (
    drained,
    events,
    findings,
    metric,
    reaches,
    recover,
    relaying,
    signal,
    signals_of,
    start,
    task,
    task_ids,
)
from tests.sql.time_travel import snapshot
from tests.support.eventually import eventually


@pytest.fixture(autouse=True)
def _frequent_reports(monkeypatch):
    monkeypatch.setattr(relay, "REPORT_S", 0.1)


@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [3], indirect=True)
@pytest.mark.parametrize("seed", range(2))
async def test_each_row_arrives_once_and_in_order_however_the_shards_go_back(sql, mesh, seed, caplog):
    chance, runs, tasks, snapshots = random.Random(seed), {}, [], []

    def new_row():
        if not runs or chance.random() < 0.1:
            runs[id := f"run-{len(runs)}"] = []
            return start(id)
        if chance.random() < 0.5:
            tasks.append(f"task-{len(tasks)}")
            return task(tasks[-1])
        sent = runs[id := chance.choice([*runs])]
        sent.append(len(sent))
        return signal(id, sent[-1])

    async def misfortunes():
        while True:
            await asyncio.sleep(chance.random() * 0.02)
            if not snapshots or chance.random() < 0.7:
                snapshots.append(await snapshot(mesh, chance.randrange(mesh.keys.shards)))
            else:
                # This includes states of a history that an earlier restore has abandoned.
                await chance.choice(snapshots[-8:])()

    async with relaying(sql.db, mesh):
        faults = asyncio.create_task(misfortunes())
        for _ in range(6):
            async with relaying(sql.db, mesh):
                for _ in range(3):
                    await sql.send(*(new_row() for _ in range(chance.randint(1, 20))))
                    await asyncio.sleep(chance.random() * 0.05)
        faults.cancel()
        await asyncio.gather(faults, return_exceptions=True)
        await chance.choice(snapshots[:3])()
        await drained(mesh)
    assert sql.query("SELECT error FROM streammesh_outbox") == []
    assert await task_ids(mesh) == sorted(tasks)
    assert "database has gone back" not in caplog.text
    assert {id: await signals_of(mesh, id) for id in runs} == runs
    assert sql.query("SELECT count(*) FROM streammesh_sent WHERE message LIKE '%first_sent%'") > [(0,)]
    assert sql.query("SELECT message FROM streammesh_sent WHERE message LIKE '%first_sent%first_sent%'") == []


@pytest.mark.parametrize("kind", POSTGRES + SQLITE)
async def test_a_short_loss_heals_before_newer_rows_are_sent(sql, mesh, caplog):
    async with relaying(sql.db, mesh):
        await sql.send(start("run"), signal("run", 0), task("expired"))
        await drained(mesh)
        restore = await snapshot(mesh)
        await sql.send(signal("run", 1), task("lost", text="ü: 100 %"))
        await drained(mesh)
    await restore()
    await mesh.store.command("DEL", mesh.keys.task("expired"))
    await sql.send(signal("run", 2))
    async with relaying(sql.db, mesh):
        await drained(mesh)
        await reaches(mesh, "resent_total", 2)
    assert await signals_of(mesh, "run") == [0, 1, 2]
    assert not await mesh.store.command("EXISTS", mesh.keys.task("expired"))
    assert (await mesh.task("lost").record()).payload == {"text": "ü: 100 %"}
    assert "has lost 2 sent rows; the relay sends them again" in caplog.text
    assert len(await events(mesh, "outbox.resent")) == 1
    assert [(one.verdict, "sent its rows again" in one.text) for one in await findings(mesh)] == [("note", True)]


async def test_a_loss_between_two_rows_of_one_batch_is_noticed(sql, mesh, monkeypatch):
    deliver = mesh.journal.deliver

    async def lose_the_first(*args, **options):
        if args[3] == 1 and restore:
            await restore.pop()()
        return await deliver(*args, **options)

    async with relaying(sql.db, mesh):
        await sql.send(start("run"))
        await drained(mesh)
        restore = [await snapshot(mesh)]
        monkeypatch.setattr(mesh.journal, "deliver", lose_the_first)
        await sql.send(*(signal("run", n) for n in range(3)))
        await drained(mesh)
    assert (restore, await signals_of(mesh, "run")) == ([], [0, 1, 2])


async def test_rows_that_are_lost_before_the_relay_can_record_them_are_sent_again(sql, mesh):
    sql.query("CREATE TABLE pins (seq BIGINT REFERENCES streammesh_outbox)")
    async with relaying(sql.db, mesh):
        restore = await snapshot(mesh)
        with psycopg.connect(sql.url) as connection:
            task("one")(sql.db.outbox(connection))
            connection.execute("INSERT INTO pins VALUES (1)")
        await eventually(lambda: task_ids(mesh))
        await restore()
        await asyncio.to_thread(sql.query, "DELETE FROM pins")
        await drained(mesh)
    assert await task_ids(mesh) == ["one"]


async def test_lost_rows_are_sent_again_in_the_order_of_their_commits(sql, mesh):
    async with relaying(sql.db, mesh):
        restore = await snapshot(mesh)
        await sql.send(start("run"))
        with psycopg.connect(sql.url) as slow:
            signal("run", "late")(sql.db.outbox(slow))
            await sql.send(signal("run", "early"))
            await drained(mesh)
        await drained(mesh)
        await restore()
        await drained(mesh)
    assert await signals_of(mesh, "run") == ["early", "late"]


@pytest.fixture
async def restored(sql, mesh):
    """A relay, and a Redis that has gone back by an hour. It has lost a task, a start and two signals."""
    async with AsyncExitStack() as stack:
        async with relaying(sql.db, mesh):
            await sql.send(start("old"))
            await drained(mesh)
        (key,) = await mesh.store.command("KEYS", mesh.keys.outbox_position("*", 0))
        sql.query("UPDATE streammesh_sent SET sent_at = sent_at - 3600000000")
        for position in (key, key.replace(":position:", ":recorded:")):
            await mesh.store.command("DECRBY", position, 3600_000_000)
        restore = await snapshot(mesh)
        async with relaying(sql.db, mesh):
            await sql.send(task("lost"), signal("old", "small"), start("new"), signal("new", "first"))
            await drained(mesh)
        await restore()
        await stack.enter_async_context(relaying(sql.db, mesh))
        await reaches(mesh, "lost", 4)
        yield


@pytest.mark.parametrize("kind", ["sqlalchemy-async", "django-sqlite"])
@pytest.mark.usefixtures("restored")
async def test_a_long_loss_waits_for_an_operator_and_holds_back_only_later_signals(sql, mesh):
    await sql.send(signal("old", "big"), task("newer"))
    await reaches(mesh, "held_signals", 1)
    assert (await task_ids(mesh), await signals_of(mesh, "old")) == (["newer"], [])
    (fault,) = [one for one in await findings(mesh) if one.verdict == "fault"]
    assert "outbox recover" in fault.cure
    assert len(await events(mesh, "outbox.lost")) == 1

    preview = await recover(mesh, "--resend", "--dry-run")
    assert re.findall(r"(?m)^(lost|signal go|start flow|enqueue work) +(\d)", preview.stdout) == [
        ("lost", "4"),
        ("signal go", "2"),
        ("enqueue work", "1"),
        ("start flow", "1"),
    ]
    assert await task_ids(mesh) == ["newer"]
    assert json.loads((await recover(mesh, "--resend", "--yes", "--json")).stdout)["rows"] == 4
    await drained(mesh)
    assert await task_ids(mesh) == ["lost", "newer"]
    assert (await signals_of(mesh, "old"), await signals_of(mesh, "new")) == (["small", "big"], ["first"])
    await reaches(mesh, "lost", 0)


@pytest.mark.costly
@pytest.mark.parametrize("kind", ["sqlalchemy-async", "django-sqlite"])
@pytest.mark.usefixtures("restored")
async def test_an_operator_selects_rows_by_id_name_and_time(sql, mesh, monkeypatch):
    async def listed(*words):
        items = json.loads((await recover(mesh, "--dry-run", "--json", *words)).stdout)["items"]
        return [f"{item['verb']} {item['run'] or item['id']}" for item in items]

    monkeypatch.setattr(statements, "BATCH_ROWS", 3)
    monkeypatch.setattr(lost_rows, "LISTED_ROWS", 3)
    await asyncio.to_thread(sql.query, "UPDATE streammesh_sent SET created_at = created_at - 7200 WHERE seq = 3")
    assert await listed("--since", "1h") == ["enqueue lost", "start new", "signal new"]
    assert await listed("--until", "1h", "--name", "go") == ["signal old"]
    mistyped = await recover(mesh, "--dismiss", "--yes", "--id", "lost", "--id", "nwe")
    assert mistyped.returncode
    assert "no lost row matches --id 'nwe'" in mistyped.stderr
    assert (await recover(mesh, "--dismiss", "--yes", "--id", "lost")).stdout == "dismissed 1 row\n"
    assert (await recover(mesh, "--resend", "--yes", "--name", "flow")).stdout == "the relay sends again 2 rows\n"
    await drained(mesh)
    await reaches(mesh, "lost", 1)
    assert (await task_ids(mesh), await signals_of(mesh, "old"), await signals_of(mesh, "new")) == ([], [], ["first"])


@pytest.mark.parametrize("kind", ["sqlalchemy-async", "django-sqlite"])
async def test_a_lost_task_past_its_deadline_waits_for_an_operator(sql, mesh):
    async with relaying(sql.db, mesh):
        await drained(mesh)
        restore = await snapshot(mesh)
        await sql.send(
            lambda outbox: outbox.enqueue("work", id="late", deadline=datetime(2041, 1, 1, tzinfo=UTC)),
            lambda outbox: outbox.enqueue("work", {"deadline": "2001-01-01T00:00:00Z"}, id="timely", deadline=3600),
        )
        await drained(mesh)
        await asyncio.to_thread(sql.query, "UPDATE streammesh_sent SET message = replace(message, '2041-', '2001-')")
        await restore()
        await drained(mesh)
        await reaches(mesh, "lost", 1)
        preview = await recover(mesh, "--dry-run")
    assert await task_ids(mesh) == ["timely"]
    assert re.search(r"enqueue +work +late +1 +expired", preview.stdout)
    assert "may have succeeded" in preview.stderr


@pytest.mark.usefixtures("restored")
async def test_dismissed_rows_are_never_sent(sql, mesh):
    await sql.send(signal("old", "big"))
    assert (await recover(mesh, "--dismiss", "--yes")).stdout == "dismissed 4 rows\n"
    await drained(mesh)
    assert (await task_ids(mesh), await signals_of(mesh, "old")) == ([], ["big"])
    assert sql.query("SELECT lost FROM streammesh_sent WHERE lost IS NOT NULL") == []


@pytest.mark.usefixtures("restored")
async def test_lost_rows_neither_block_nor_reach_a_run_that_has_taken_their_id(sql, mesh):
    await sql.send(start("new"), signal("new", "second"))
    await drained(mesh)
    assert (await recover(mesh, "--resend", "--yes")).returncode == 0
    await drained(mesh)
    assert await signals_of(mesh, "new") == ["second"]
    assert ["started anew" in error for (error,) in sql.query("SELECT error FROM streammesh_outbox")] == [True, True]


@pytest.mark.parametrize(("kind", "receiver"), [("psycopg", "order"), ("django-sqlite", "order:child")])
async def test_a_suite_that_flushes_redis_and_keeps_its_database_can_reuse_run_ids(sql, mesh, receiver):
    flush = await snapshot(mesh)
    for test in range(2):
        await mesh.start("flow", id="order")
        await run_until_idle(mesh, agent := family(sql))
        await sql.send(signal(receiver, test))
        await run_until_idle(mesh, agent)
        assert await signals_of(mesh, receiver) == [test]
        await flush()


@pytest.mark.parametrize("receiver", ["order", "order:child"])
async def test_signals_stay_behind_lost_rows_if_the_run_continues_as_new_or_its_parent_restarts_it(
    sql, mesh, monkeypatch, receiver
):
    monkeypatch.setattr(sent_rows, "SHORT_LOSS_S", 0)
    await mesh.start("flow", id="order", again=True)
    restore, agent = await snapshot(mesh), family(sql)
    await run_until_idle(mesh, agent)
    await sql.send(signal(receiver, "lost"))
    await run_until_idle(mesh, agent)
    await restore()
    await run_until_idle(mesh, agent)
    await sql.send(signal(receiver, "later"))
    await run_until_idle(mesh, agent)
    assert (await signals_of(mesh, receiver), sql.query("SELECT count(*) FROM streammesh_outbox")) == ([], [(1,)])


def family(sql):
    """Return an agent whose run has a child. Both stay open."""
    agent = sql.agent()

    @agent.workflow("child")
    async def child(run: Run) -> None:
        await run.signal("end")

    @agent.workflow("flow")
    async def flow(run: Run, again: bool = False) -> None:
        if again:
            await run.continue_as_new(again=False)
        await run.child("child", id="child")

    return agent


async def test_an_empty_redis_is_reported_and_another_mesh_is_not(sql, mesh, caplog):
    empty = await snapshot(mesh)
    async with relaying(sql.db, mesh):
        await sql.send(task("before"))
        await drained(mesh)
    async with Mesh.connect(mesh.url, namespace=f"{mesh.namespace}-2") as other, relaying(sql.db, other):
        await reaches(other, "lost", 0)
    await empty()
    async with relaying(sql.db, mesh):
        await sql.send(task("after"))
        await drained(mesh)
        await reaches(mesh, "lost", 1)
    assert (await task_ids(mesh), "Redis is empty" in caplog.text) == (["after"], True)


async def test_a_quiet_outbox_still_knows_how_far_redis_has_gone_back(sql, mesh, monkeypatch):
    monkeypatch.setattr(sent_rows, "HEARTBEAT_S", 0)
    monkeypatch.setattr(sent_rows, "SHORT_LOSS_S", 0.3)
    async with relaying(sql.db, mesh):
        restore = await snapshot(mesh)
        await sql.send(task("lost"))
        await drained(mesh)
        await eventually(lambda: sql.query("SELECT max(sent_at) - min(sent_at) FROM streammesh_sent") > [(600_000,)])
        await restore()
        await reaches(mesh, "lost", 1)


async def test_resent_work_keeps_its_keys_and_repeats_no_at_most_once_step(sql, mesh):
    agent, keys, mails = sql.agent(), [], []

    def mail(run):
        mails.append(run)

    @agent.workflow("child")
    async def child(run: Run) -> str:
        try:
            await run.step(mail, run.id, at_most_once=True)
        except StepInDoubt:
            return "in doubt"
        return "sent"

    @agent.workflow("flow")
    async def flow(run: Run) -> str:
        await run.signal("go")
        await run.step(lambda: keys.append(idempotency_key()))
        return await run.child("child", id="mail")

    await sql.send(start("waiting"))
    await run_until_idle(mesh, agent)
    restore = await snapshot(mesh)
    await sql.send(signal("waiting", 0), start("lost"), signal("lost", 0))
    await run_until_idle(mesh, agent)
    await restore()
    await sql.send(start("fresh"), signal("fresh", 0))
    await run_until_idle(mesh, agent)
    assert [await mesh.run(id).result() for id in ("waiting", "lost", "fresh")] == ["in doubt", "in doubt", "sent"]
    assert (len(mails), len(keys), len(set(keys))) == (3, 5, 3)


@pytest.mark.parametrize("kind", ["psycopg", "sqlalchemy-async", "django", "sqlalchemy-sqlite"])
async def test_only_old_rows_that_redis_still_has_are_deleted(sql, mesh, monkeypatch):
    async with relaying(sql.db, mesh):
        await sql.send(task("young"))
        await drained(mesh)
    ((shard, now),) = sql.query("SELECT shard, sent_at FROM streammesh_sent WHERE message IS NOT NULL")
    rows = [f"('{shard}', {now - 7300_000_000 - n}, 'old', NULL)" for n in range(2100)]
    rows += [f"('{shard}', 1, 'lost', 'lost')", f"('{shard}', {now - 3600_000_000}, 'recent', NULL)"]
    sql.query(f"INSERT INTO streammesh_sent (shard, sent_at, message, lost) VALUES {', '.join(rows)}")
    remaining = "SELECT substr(message, 1, 4) FROM streammesh_sent WHERE message IS NOT NULL ORDER BY sent_at"
    async with relaying(Database(sql.source, keep_sent=7200), mesh):
        await eventually(lambda: sql.query(remaining) == [("lost",), ("rece",), ('{"v"',)])


@pytest.mark.parametrize("kind", ["psycopg", "sqlalchemy-sqlite"])
async def test_doctor_prints_the_sql_that_protects_the_tables_of_an_earlier_release(sql, mesh):
    sql.query("DROP TABLE streammesh_sent")
    async with relaying(sql.db, mesh):
        await sql.send(task("unprotected"), signal("unknown", 0))
        await drained(mesh)
        await reaches(mesh, "undeliverable", 1)
        assert await metric(mesh, "lost") is None
        (note,) = [one for one in await findings(mesh) if one.verdict == "note"]
        for statement in note.cure.partition("run: ")[2].split("; "):
            await asyncio.to_thread(sql.query, statement)
        await drained(mesh)
        restore = await snapshot(mesh)
        await sql.send(task("protected"))
        await drained(mesh)
        await restore()
        await drained(mesh)
    assert await task_ids(mesh) == ["protected", "unprotected"]


@pytest.mark.parametrize("table", ["missing", "forbidden"])
async def test_a_role_with_the_grants_of_an_earlier_release_keeps_working(sql, mesh, table):
    role = f"agents_{table}_{sql.url.rpartition('/')[2]}"
    sql.query(f"CREATE ROLE {role} LOGIN; GRANT ALL ON streammesh_outbox, streammesh_done TO {role}")
    sql.query("REVOKE CREATE ON SCHEMA public FROM PUBLIC" + "; DROP TABLE streammesh_sent" * (table == "missing"))
    db = Database(re.sub(r"//\w+@", f"//{role}@", sql.url))
    db.create_tables()
    await sql.send(task("one"))
    async with relaying(db, mesh):
        await drained(mesh)
        await reaches(mesh, "waiting", 0)
    (note,) = await findings(mesh)
    assert (await task_ids(mesh), "GRANT" in note.cure) == (["one"], table == "forbidden")


async def test_a_row_that_breaks_its_script_does_not_block_its_batch(sql, mesh, monkeypatch):
    run = mesh.store.run

    async def fail_after_writing(script, keys, args, *rest):
        reply = await run(script, keys, args, *rest)
        if "bad" in args and reply[0] != "unlinked":
            raise RuntimeError("the script failed")
        return reply

    monkeypatch.setattr(mesh.store, "run", fail_after_writing)
    await sql.send(task("first"), task("bad"), task("last"))
    async with relaying(sql.db, mesh):
        await drained(mesh)
    assert sql.query("SELECT seq, error FROM streammesh_outbox") == [(2, "RuntimeError: the script failed")]


async def test_the_test_clock_waits_for_the_outbox(sql, namespace, monkeypatch):
    monkeypatch.setattr(relay, "POLL_S", 600)
    monkeypatch.setattr(relay_checks, "CHECK_S", 600)
    agent = sql.agent()

    @agent.workflow("flow")
    async def flow(run: Run) -> None:
        await run.sleep(3 * 86400)

    async with Mesh.connect(f"memory://{namespace}") as mesh:
        clock = await MeshClock.take(mesh)
        async with working(mesh, agent):
            await sql.send(start("run"))
            await clock.advance(days=7, patience=30)
            assert (await mesh.run("run").head()).state == "succeeded"
