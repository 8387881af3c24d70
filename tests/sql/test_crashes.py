"""Real processes die between a SQL commit and the record in Redis, and no write is lost or repeated."""

import itertools

import pytest

from tests.sql import kill
from tests.sql.libraries import POSTGRES
from tests.support.eventually import eventually
from tests.support.postgres import find_program

pytestmark = [pytest.mark.full, pytest.mark.chaos]


@pytest.mark.parametrize("kind", POSTGRES)
async def test_a_crash_after_the_commit_writes_once_in_a_task_a_step_and_a_worker_process(sql, kind, mesh, tmp_path):
    await sql.send(
        lambda outbox: outbox.enqueue("credit", order=7, id="task"),
        lambda outbox: outbox.enqueue("isolated", order=7, id="process"),
        lambda outbox: outbox.start("fulfill", id="run"),
        lambda outbox: outbox.signal("run", "paid", 7),
    )
    settings = {"url": sql.url, "folder": str(tmp_path), "crash_every": 1, "isolated": True}
    address = {"STREAMMESH_REDIS_URL": mesh.url, "STREAMMESH_NAMESPACE": mesh.namespace}
    agent = kill.Supervised(kill.AGENT, itertools.repeat(kind), settings, **address)

    async def finished():
        agent.revive()
        return len(await mesh.tasks("succeeded")) >= 3 and await mesh.runs("succeeded") and not sql.waiting()

    try:
        await eventually(finished, timeout=120)
    finally:
        agent.kill()
    assert await mesh.results([mesh.task("task"), mesh.task("process"), mesh.run("run")]) == [7, 7, 7]
    assert {path.name.split("-")[1] for path in tmp_path.glob("crash-*")} == {"relay", "task", "process", "step"}
    assert [kind for kind, _ in sql.ledger() if kind != "plain"] == ["follow-up", "process", "step", "task"]
    assert sql.ledger().count(("plain", 7)) > 1


@pytest.mark.costly
def test_each_committed_order_is_booked_once_through_pgbouncer_and_outages(tmp_path, pytestconfig):
    if not (find_program("postgres") and find_program("pgbouncer")):
        pytest.skip("needs PostgreSQL and PgBouncer")
    counts = kill.run(tmp_path, seed=pytestconfig.option.chaos_seed, orders=150, faults=6, pgbouncer=True, tenant=True)
    assert counts["rows"]["task"] == counts["orders"] >= 150
