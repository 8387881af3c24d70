"""While a relay is behind, only the timers that a signal could beat wait. A late result never beats its timeout."""

import asyncio
from contextlib import suppress

import pytest

from streammesh import Agent, Run
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.sql import relay
from streammesh.testing import working
from tests.sql.relays import drained, now_ms, relaying, signal, task
from tests.support.eventually import eventually

DAY = 86400
each_work = pytest.mark.parametrize("work", ["task", "map", "step", "second step", "child"])
slow_work = {}


@pytest.fixture
def kind():
    return "sqlalchemy-sqlite"


async def quote() -> str:
    slow_work["began"].set()
    await slow_work["may end"].wait()
    return "late"


async def perform(run, work):
    if work == "second step":
        await run.step(str, "first")
    if "step" in work:
        return await run.step(quote)
    if "child" in work:
        return await run.child("quoting", listens=work != "child")
    return await (run.map("quote", [{}]) if work == "map" else run.call("quote"))


async def first_of(*waits):
    done, _ = await asyncio.wait([*map(asyncio.ensure_future, waits)], return_when=asyncio.FIRST_COMPLETED)
    return done.pop().result()


async def timeout(run, work):
    async with asyncio.timeout(DAY):
        return await work


async def after_a_signal(run, work):
    await run.signal("approved")
    return await asyncio.wait_for(work, DAY)


async def race(run, work):
    return await first_of(work, run.sleep(DAY)) or "timed out"


async def beside_a_detached_listener(run, work):
    await run.child("listener", wait=False)
    return await timeout(run, work)


async def listening(run, work):
    return await timeout(run, first_of(work, run.signal("go")))


async def signal_beside_work(run, work):
    _background = asyncio.create_task(work)  # noqa: RUF006
    return await asyncio.wait_for(run.signal("go"), DAY)


async def sleep_beside_work(run, work):
    _background = asyncio.create_task(work)  # noqa: RUF006
    await run.sleep(DAY)
    return await run.signal("go", timeout=0)


async def gathered_sleep(run, work):
    await asyncio.gather(run.sleep(DAY), work)
    return await run.signal("go", timeout=0)


async def listening_parent(run, work):
    work.close()
    return await first_of(run.child("checkout", shape="timeout", work="task"), run.signal("go"))


async def signal_after_a_task(run, work):
    _background = asyncio.create_task(work)  # noqa: RUF006
    async with asyncio.timeout(DAY):
        await run.call("ping")
        return await run.signal("go")


async def signal_after_a_step(run, work):
    async with asyncio.timeout(DAY):
        await run.step(str, "first")
        await run.step(str, "second")
        return await first_of(work, run.signal("go"))


@pytest.fixture
def agent():
    agent = Agent("shop", grace=0)
    slow_work.update({"began": asyncio.Event(), "may end": asyncio.Event()})
    agent.capability("quote")(quote)
    agent.capability("ping")(lambda: None)

    @agent.workflow("quoting")
    async def quoting(run: Run, listens: bool) -> str:
        return await (first_of(run.call("quote"), run.signal("go")) if listens else run.call("quote"))

    @agent.workflow("checkout")
    async def checkout(run: Run, shape: str, work: str):
        @run.update("ping")
        async def ping() -> None: ...

        with suppress(TimeoutError):
            return await globals()[shape](run, perform(run, work))
        return "timed out"

    @agent.workflow("listener")
    async def listener(run: Run) -> None:
        await run.signal("go")

    @agent.workflow("nap")
    async def nap(run: Run) -> None:
        await run.sleep(DAY)

    return agent


async def all_parked(mesh):
    return {run.state for run in await mesh.runs("open")} == {"parked"}


async def fall_behind(sql, mesh, run, left_ms=600_000):
    """Make the watermark an hour old, and the run's timer a minute overdue."""
    async with relaying(sql.db, mesh):
        await drained(mesh)
    now, key = await now_ms(mesh), mesh.keys.outbox_watermarks(0)
    name, _ = await mesh.store.command("HGETALL", key)
    await mesh.store.command("HSET", key, name, f"{now - 3600_000} 3000 {left_ms} {now} 0")
    (member,) = await eventually(lambda: mesh.store.command("ZRANGE", mesh.keys.due(), 0, -1))
    field = f"open {member.split()[2]}"
    rest = (await run.head()).fields[field].split(" ", 2)[2]
    await mesh.store.command("HSET", mesh.keys.run(run.id), field, f"timer {now - 60_000} {rest}")
    await mesh.store.command("ZADD", mesh.keys.due(), now - 60_000, member)
    await mesh.timers.fire()


async def overdue(sql, mesh, shape, work):
    run = await mesh.start("checkout", shape=shape.__name__, work=work)
    if shape is after_a_signal:
        await eventually(lambda: all_parked(mesh))
        await run.signal("approved")
    await slow_work["began"].wait()
    if "step" not in work:
        await eventually(lambda: all_parked(mesh))
    await fall_behind(sql, mesh, run)
    return run


async def send_timely_signal(mesh, id):
    """Deliver the signal while the timers still wait, as they do during a backlog."""
    await mesh.journal.deliver(id, "signal", "go", "cancelled", written_ms=await now_ms(mesh) - 600_000)


@each_work
@pytest.mark.parametrize("shape", [timeout, after_a_signal, race, beside_a_detached_listener])
async def test_a_timeout_around_work_fires_while_the_relay_is_behind(sql, mesh, agent, shape, work):
    async with working(mesh, agent):
        assert await (await overdue(sql, mesh, shape, work)).result(30) == "timed out"


@pytest.mark.parametrize("first", ["signal", "result"])
@pytest.mark.parametrize("work", ["task", "map", "step", "child", "listening child"])
async def test_a_held_timeout_loses_to_a_timely_signal_and_beats_a_late_result(sql, mesh, agent, work, first):
    async with working(mesh, agent):
        run = await overdue(sql, mesh, timeout if work == "listening child" else listening, work)
        assert "timer.0 is held, because the outbox" in (await RunExplainer(mesh.store, mesh.keys).explain(run.id)).text
        if first == "signal":
            ids = [one.id for one in await mesh.runs("open")]
            await send_timely_signal(mesh, max(ids, key=len) if work == "listening child" else run.id)
        else:
            slow_work["may end"].set()
        assert await run.result(30) == ("cancelled" if first == "signal" else "timed out")


@pytest.mark.parametrize("work", ["task", "step", "child"])
@pytest.mark.parametrize("shape", [signal_beside_work, sleep_beside_work, gathered_sleep])
async def test_unrelated_work_does_not_make_a_timely_cancellation_lose(sql, mesh, agent, shape, work):
    async def has_result():
        return any("result" in record for record in await run.history())

    async with working(mesh, agent):
        run = await overdue(sql, mesh, shape, work)
        slow_work["may end"].set()
        await eventually(has_result)
        await sql.send(signal(run.id, "cancelled"))
        sql.query("UPDATE streammesh_outbox SET created_at = created_at - 600")
        async with relaying(sql.db, mesh):
            assert await run.result(30) == "cancelled"


async def test_a_timeout_in_a_child_waits_for_a_signal_to_its_parent(sql, mesh, agent):
    async with working(mesh, agent):
        run = await mesh.start("checkout", shape="listening_parent", work="task")
        await slow_work["began"].wait()
        await eventually(lambda: all_parked(mesh))
        child = mesh.run(max((one.id for one in await mesh.runs("open")), key=len))
        await fall_behind(sql, mesh, child)
        assert (await child.head()).fields["held"].split() == ["timer.0"]
        await send_timely_signal(mesh, run.id)
        assert await run.result(30) == "cancelled"


@pytest.mark.parametrize("shape", [signal_after_a_task, signal_after_a_step])
async def test_a_wait_for_a_signal_that_begins_during_a_step_holds_its_timeout(sql, mesh, agent, shape):
    async def is_listening():
        return "working" not in (await run.head()).fields

    async with working(mesh, agent):
        run = await mesh.start("checkout", shape=shape.__name__, work="step")
        await slow_work["began"].wait()
        await eventually(lambda: mesh.store.command("ZCARD", mesh.keys.due()))
        await eventually(is_listening)
        await fall_behind(sql, mesh, run)
        await send_timely_signal(mesh, run.id)
        assert await run.result(30) == "cancelled"


async def test_a_search_for_signals_that_fails_does_not_stop_the_relay(sql, mesh, monkeypatch):
    monkeypatch.setattr(sql.db._statements, "oldest_signal", "SELECT too_slow FROM streammesh_outbox")
    await sql.send(task("newsletter"))
    sql.query("UPDATE streammesh_outbox SET created_at = created_at - 600")
    async with relaying(sql.db, mesh):
        await eventually(lambda: not sql.query("SELECT 1 FROM streammesh_outbox"))


async def test_a_burst_agent_without_a_relay_finishes_an_overdue_sleep(sql, mesh, agent):
    run = await mesh.start("nap")
    await agent.serve(mesh, burst=True)
    await fall_behind(sql, mesh, run, left_ms=3000)
    await agent.serve(mesh, burst=True)
    assert (await run.head()).state == "succeeded"


@pytest.mark.parametrize("kind", ["psycopg", "sqlalchemy-sqlite"])
@pytest.mark.parametrize("has_signal", [False, True])
async def test_a_backlog_holds_timers_only_if_it_has_a_signal(sql, mesh, agent, monkeypatch, has_signal):
    run, sending = await mesh.start("nap"), asyncio.Event()
    await agent.serve(mesh, burst=True)
    await fall_behind(sql, mesh, run)
    await sql.send(task("newsletter"), *[signal(run.id, None)] * has_signal)
    sql.query("UPDATE streammesh_outbox SET created_at = created_at - 600")

    async def fail(*_):
        sending.set()
        raise ConnectionError

    monkeypatch.setattr(relay, "deliver", fail)
    async with relaying(sql.db, mesh):
        await sending.wait()
        assert (await mesh.timers.fire()).count == (not has_signal)
