"""With ``unconfirmed=wait``, a planned failover puts no at-most-once step in doubt that never began."""

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.testing import working
from tests.sql.relays import drained, signal, start
from tests.support.cutting_proxy import Line
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.topologies import ask

paid = []


async def transfer(id: str) -> None:
    paid.append(id)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["psycopg", "sqlalchemy-sqlite"])
async def test_rows_that_only_the_old_primary_got_are_paid_once(sql, tmp_path_factory, request, monkeypatch):
    monkeypatch.setattr("streammesh.sql.replica_wait.FAILOVER_S", 600)
    old, new = (Server("valkey", tmp_path_factory.mktemp("node"), {"repl-diskless-sync-delay": "0"}) for _ in range(2))
    for server in (old, new):
        server.start()
        request.addfinalizer(server.kill)
    ask(new, "REPLICAOF", "127.0.0.1", old.port)
    agent, ids = Agent("billing"), ["signalled", "started"]
    agent.lifespan(sql.db.relay)
    paid.clear()

    @agent.workflow("flow")
    async def flow(run: Run) -> None:
        if run.id == "signalled":
            await run.signal("go")
        await run.step(transfer, run.id, at_most_once=True)

    async with (
        Line(old.port) as line,
        Mesh.connect(f"{line.url}?durability=replica&unconfirmed=wait", patience=None) as mesh,
        working(mesh, agent),
    ):
        await sql.send(start("signalled"))
        await drained(mesh)
        await eventually(lambda: ask(new, "HGET", mesh.keys.run("signalled"), "state") == "parked")
        ask(new, "REPLICAOF", "NO", "ONE")
        await sql.send(signal("signalled", None), start("started"))
        await eventually(lambda: ask(old, "EXISTS", mesh.keys.run("started")))
        line.redirect(new.port)
        ask(old, "REPLICAOF", "127.0.0.1", new.port)
        ask(old, "CLIENT", "KILL", "TYPE", "normal")
        await drained(mesh)
        for id in ids:
            await mesh.run(id).result(60)
    assert sorted(paid) == ids
