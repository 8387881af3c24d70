"""Signals for a failed run wait in the outbox, in order, and block no other run."""

import random

import pytest

from streammesh import Run
from streammesh.inspection.outbox_reports import read_outboxes
from streammesh.sql import waiting_signals
from streammesh.testing import run_until_idle
from tests.sql.libraries import POSTGRES, SQLITE
from tests.sql.relays import drained, relaying, signal, signals_of, start


@pytest.fixture
def shop(sql):
    """An agent whose runs fail at each signal in ``outages``, until that is removed."""
    agent, outages, applied = sql.agent(), set(), {}

    def apply(run: str, value: int) -> None:
        if (run, value) in outages:
            raise ConnectionError("the provider is down")
        applied.setdefault(run, []).append(value)

    @agent.workflow("flow")
    async def flow(run: Run) -> None:
        while True:
            await run.step(apply, run.id, await run.signal("go"))

    return agent, outages, applied


@pytest.mark.parametrize("kind", [*POSTGRES[:3], *SQLITE[-1:]])
async def test_signals_arrive_in_order_after_each_retry(sql, mesh, shop, kind):
    (agent, outages, applied), chance = shop, random.Random(kind)
    sent = {id: [] for id in ("a", "b", "with:colon")}
    await sql.send(*map(start, sent))
    outages |= {("a", 0), ("b", 1), ("b", 3)}
    for _ in range(2):
        for _ in range(2):
            rows = []
            for id in chance.sample([*sent] * 2, 6):
                rows.append(signal(id, len(sent[id])))
                sent[id].append(len(sent[id]))
            await sql.send(*rows)
            await run_until_idle(mesh, agent)
        assert applied["with:colon"] == sent["with:colon"]
        for failed in await mesh.runs("failed"):
            outages.remove((failed.id, len(applied.get(failed.id, []))))
            await mesh.run(failed.id).retry()
    await run_until_idle(mesh, agent)
    assert (applied, sql.query("SELECT error FROM streammesh_outbox")) == (sent, [])


async def test_waiting_signals_are_not_undeliverable_until_their_run_has_gone(sql, mesh, shop, monkeypatch):
    agent, outages, _ = shop
    sql.query("DROP TABLE streammesh_sent")
    outages.add(("run", 0))
    await sql.send(start("run"), signal("run", 0))
    await run_until_idle(mesh, agent)
    assert await mesh.run("run").signal("go", "direct") == "closed"
    await sql.send(signal("run", 1), signal("run", 2))
    for expected in ((2, 0), (0, 2)):
        await run_until_idle(mesh, agent)
        await run_until_idle(mesh, agent)
        (outbox,) = await read_outboxes(mesh.store, mesh.keys, 1000 * int((await mesh.store.command("TIME"))[0]))
        assert (outbox.report.held, outbox.report.undeliverable) == expected
        await mesh.store.command("DEL", mesh.keys.run("run"), mesh.keys.journal("run"))


@pytest.mark.parametrize("kind", ["sqlalchemy-async", "django-sqlite"])
async def test_signals_wait_for_a_missing_run_for_a_limited_time(sql, mesh):
    await sql.send(signal("late", 0), signal("never", 0), signal("late", 1))
    sql.query("UPDATE streammesh_outbox SET created_at = 0")
    async with relaying(sql.db, mesh):
        await drained(mesh)
        await mesh.start("flow", id="late")
        await drained(mesh)
    sql.query(f"UPDATE streammesh_outbox SET created_at = created_at - {waiting_signals.MISSING_WAIT_S + 1}")
    async with relaying(sql.db, mesh):
        await drained(mesh)
        await mesh.start("flow", id="never")
        await drained(mesh)
    assert (await signals_of(mesh, "late"), await signals_of(mesh, "never")) == ([0, 1], [])
    assert sql.query("SELECT error FROM streammesh_outbox") == [("RunNotFound: no run has the ID never",)]
