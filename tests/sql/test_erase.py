"""`erase` finds what a run sent through the outbox, and removes waiting and kept rows for good."""

import asyncio
import json

import pytest

from streammesh import Agent, Run, TaskContext
from streammesh.erasure import outbox_rows
from streammesh.erasure.erasure import Erasure
from streammesh.erasure.selection import Selection
from streammesh.store.lenient_replies import fields_of
from streammesh.testing import run_until_idle, working
from tests.sql.libraries import resolved
from tests.sql.relays import drained, relaying, signal, signals_of, start, task, task_ids
from tests.sql.time_travel import snapshot
from tests.support.eventually import eventually

ADA, BOB = {"customer": "ada"}, {"customer": "bob"}


def stored(sql):
    found = sql.query("SELECT message FROM streammesh_outbox UNION ALL SELECT message FROM streammesh_sent")
    messages = [json.loads(text) for (text,) in found if text]
    return sorted(f"{one['verb']} {one['options'].get('run', one['id'])}" for one in messages)


@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [4], indirect=True)
async def test_steps_and_tasks_pass_their_headers_on(sql, mesh):
    agent = sql.agent()
    agent.limit("few", concurrency=2)

    @sql.transaction
    async def send(tx, id: str, own: bool = False) -> None:
        await resolved(sql.db.outbox(tx).enqueue("work", {}, id=id, headers={"customer": "own"} if own else None))

    agent.capability("send")(send)
    agent.capability("limited", limits=["few"])(lambda id: send(id))

    @agent.workflow("flow")
    async def flow(run: Run) -> None:
        await run.step(send, "step")
        await run.step(send, "overridden", True)
        await run.call("send", id="task")
        await run.call("limited", id="proxy")

    await mesh.start("flow", {}, id=mesh.keys.new_id(1), headers=ADA | {"plan": "big"})
    await mesh.enqueue("send", {"id": "plain"}, headers=ADA)
    await run_until_idle(mesh, agent)
    found = {id: (await mesh.task(id).record()).headers for id in ("step", "task", "proxy", "overridden", "plain")}
    assert found == {
        **{id: ADA | {"plan": "big"} for id in ("step", "task", "proxy")},
        "overridden": {"customer": "own", "plan": "big"},
        "plain": ADA,
    }


@pytest.mark.parametrize(("count", "size"), [(40, 1), (1, 40_000)])
async def test_a_row_without_room_for_the_headers_of_its_run_keeps_its_own(sql, mesh, caplog, count, size):
    agent = sql.agent()
    inherited, own = ({f"{name}{n}": "x" * size for n in range(count)} for name in ("run", "own"))

    @sql.transaction
    async def send(tx) -> None:
        await resolved(sql.db.outbox(tx).enqueue("work", {}, id="task", headers=own))

    @agent.workflow("flow")
    async def flow(run: Run) -> None:
        await run.step(send)

    await mesh.start("flow", {}, headers=inherited)
    await run_until_idle(mesh, agent)
    assert (await mesh.task("task").record()).headers.items() >= own.items()
    assert "does not inherit the headers" in caplog.text


@pytest.mark.parametrize("kind", ["psycopg", "sqlalchemy-async", "django-sqlite"])
async def test_erased_rows_are_never_sent_again(sql, mesh):
    async with working(mesh, sql.agent()):
        restore = await snapshot(mesh)
        await mesh.start("flow", {}, id="direct", headers=ADA)
        await sql.send(
            *(start(id, headers=ADA) for id in ("ada", "expired")),
            start("bob", headers=BOB),
            *(signal(id, "address") for id in ("ada", "expired", "direct", "bob")),
            lambda outbox: outbox.enqueue("work", {}, id="receipt", headers=ADA | {"plan": "big"}),
            lambda outbox: outbox.start("other", {}, id="bob", headers=ADA),
            task("by-id"),
        )
        await drained(mesh)
        await mesh.store.command("DEL", mesh.keys.run("expired"), mesh.keys.journal("expired"))
        assert "not counted" in (await mesh.erase(header=ADA, dry_run=True)).warnings[0]
        erased = await mesh.erase(header=ADA)
        assert (erased.outbox_rows, erased.warnings) == (7, ())
        assert (await mesh.erase(tasks=["by-id"])).outbox_rows == 1
        assert stored(sql) == ["signal bob", "start bob"]
        await restore()
        await drained(mesh)
    assert ([run.id for run in await mesh.runs()], await task_ids(mesh)) == (["bob"], [])


async def test_without_a_relay_erase_warns_and_the_next_relay_sends_nothing_that_was_erased(sql, mesh, monkeypatch):
    monkeypatch.setattr(outbox_rows, "NO_AGENT_S", 0)
    await run_until_idle(mesh, sql.agent())
    await sql.send(start("ada", headers=ADA), signal("ada", 0), start("bob", headers=BOB), signal("bob", 0))
    (warning,) = (await mesh.erase(header=ADA)).warnings
    assert "no relay has answered" in warning
    (key,) = await mesh.store.command("KEYS", mesh.keys.outbox_requests("*"))
    assert "customer" not in str(await mesh.store.command("HGETALL", key))
    await sql.send(start("returned", headers=ADA))
    sql.query("UPDATE streammesh_outbox SET created_at = created_at + 600 WHERE seq = 5")
    async with relaying(sql.db, mesh):
        await drained(mesh)
    assert (sorted(run.id for run in await mesh.runs()), await signals_of(mesh, "bob")) == (["bob", "returned"], [0])
    assert stored(sql) == ["signal bob", "start bob", "start returned"]


@pytest.mark.parametrize("kind", ["psycopg", "sqlalchemy-sqlite"])
async def test_an_erasure_after_a_restore_removes_the_rows_that_a_later_relay_finds_lost(sql, mesh, monkeypatch):
    monkeypatch.setattr(outbox_rows, "NO_AGENT_S", 0)
    await run_until_idle(mesh, sql.agent())
    restore = await snapshot(mesh)
    await sql.send(start("ada", headers=ADA), signal("ada", 0), start("bob", headers=BOB))
    await run_until_idle(mesh, sql.agent())
    await restore()
    await mesh.erase(header=ADA)
    # Five minutes pass before a relay starts.
    (position,) = await mesh.store.command("KEYS", mesh.keys.outbox_position("*", 0))
    await mesh.store.command("DECRBY", position, 300_000_000)
    sql.query("UPDATE streammesh_sent SET sent_at = sent_at - 300000000, created_at = created_at - 300")
    (requests,) = await mesh.store.command("KEYS", mesh.keys.outbox_requests("*"))
    for id, text in fields_of(await mesh.store.command("HGETALL", requests)).items():
        at, _, request = text.partition(" ")
        await mesh.store.command("HSET", requests, id, f"{int(at) - 300_000} {request}")
    async with relaying(sql.db, mesh):
        await drained(mesh)
    assert ([run.id for run in await mesh.runs()], stored(sql)) == (["bob"], ["start bob"])


async def test_signals_that_wait_behind_a_lost_start_are_erased_with_it(sql, mesh):
    empty = await snapshot(mesh)
    await sql.send(start("ada", headers=ADA), start("bob", headers=BOB))
    await run_until_idle(mesh, sql.agent())
    await empty()
    await sql.send(signal("ada", "address"), signal("bob", "address"))
    async with working(mesh, sql.agent()):
        await drained(mesh)
        assert (await mesh.erase(header=ADA)).outbox_rows == 2
    assert stored(sql) == ["signal bob", "start bob"]


async def test_an_erasure_that_the_database_refuses_is_reported_and_blocks_no_row(sql, mesh):
    sql.query("CREATE TABLE pins (shard TEXT, sent_at BIGINT, FOREIGN KEY (shard, sent_at) REFERENCES streammesh_sent)")
    async with working(mesh, sql.agent()):
        await sql.send(start("ada", headers=ADA))
        await drained(mesh)
        sql.query("INSERT INTO pins SELECT shard, sent_at FROM streammesh_sent")
        (warning,) = (await mesh.erase(header=ADA)).warnings
        assert ("rows may remain" in warning, "pins" in warning) == (True, True)
        await sql.send(task("later"))
        await drained(mesh)
    assert await task_ids(mesh) == ["later"]


@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
@pytest.mark.parametrize("rows", ["waiting", "sent", "expired"])
async def test_the_rows_of_shared_work_stay_with_what_they_start(sql, mesh, rows, monkeypatch):
    monkeypatch.setattr(outbox_rows, "NO_AGENT_S", 0)
    agent = Agent("shop")

    @sql.transaction
    async def send(tx, name: str) -> None:
        await resolved(sql.db.outbox(tx).enqueue("forward", {"name": name}, id=f"{name}-row"))

    @agent.workflow("plan")
    async def plan(run: Run, name: str) -> None:
        await run.step(send, name)

    @agent.capability("forward")
    async def forward(context: TaskContext, name: str) -> None:
        await context.mesh.enqueue("work", {}, id=name)

    agent.capability("send")(send)
    await run_until_idle(mesh, sql.agent())
    for owner, headers in (("shared", ADA), ("shared", BOB), ("own", ADA)):
        await mesh.start("plan", {"name": f"{owner}-step"}, id=f"{owner}-run", headers=headers)
    await mesh.enqueue("send", {"name": "own-task"}, headers=ADA)

    @agent.capability("order")
    async def order(context: TaskContext) -> None:
        await context.mesh.enqueue("send", {"name": "shared-task"}, id="monday")

    for headers in (ADA, BOB):
        await mesh.enqueue("order", {}, headers=headers)
        await run_until_idle(mesh, agent)
    if rows != "waiting":
        await run_until_idle(mesh, sql.agent(), agent)
    if rows == "expired":
        await mesh.store.command("DEL", *map(mesh.keys.task, ("monday", "shared-task-row", "shared-step-row")))
    await mesh.erase(header=ADA)
    await run_until_idle(mesh, sql.agent(), agent)
    assert {task.id for task in await mesh.tasks(capability="work")} == {"shared-step", "shared-task"}
    if rows != "expired":
        assert stored(sql) == ["enqueue shared-step-row", "enqueue shared-task-row"]


@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
async def test_a_row_that_stays_because_its_writer_has_expired_is_named(sql, mesh):
    agent = Agent("shop")

    @agent.capability("send")
    @sql.transaction
    async def send(tx, name: str) -> None:
        await resolved(sql.db.outbox(tx).enqueue("work", {}, id=f"{name}-row"))

    @agent.capability("work")
    async def work() -> None: ...

    await run_until_idle(mesh, sql.agent())
    for name, headers in (("monday", ADA), ("monday", BOB), ("own", ADA)):
        await mesh.enqueue("send", {"name": name}, id=name, headers=headers)
    await run_until_idle(mesh, agent)
    await mesh.store.command("DEL", mesh.keys.task("monday"))
    erasure = Erasure(mesh.store, mesh.keys, Selection.of(ADA, None, None))
    erasing = asyncio.create_task(erasure.carry_out(await erasure.find()))
    await eventually(lambda: mesh.store.command("KEYS", mesh.keys.outbox_requests("*")))
    # Only the relay runs. If the kept row's task finished before the last search, it would be erased with its row.
    async with working(mesh, sql.agent()):
        erased = await erasing
    assert any(warning.startswith("outbox row monday-row and") for warning in erased.warnings)
    assert erased.outbox_rows == 1
    await run_until_idle(mesh, sql.agent(), agent)
    assert [(task.id, task.state) for task in await mesh.tasks(capability="work")] == [("monday-row", "succeeded")]
    assert stored(sql) == ["enqueue monday-row"]
