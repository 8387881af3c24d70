"""Main sends the outbox rows that a release wrote, and its markers still prevent a second commit."""

import sqlite3
from contextlib import closing

import pytest

from streammesh import Mesh
from streammesh.testing import run_until_idle
from tests.releases.sql_app import engine_for, make_agent
from tests.releases.stored_meshes import NAMESPACE, load, recordings, restore
from tests.sql.libraries import query

OLD, NEW = "booked by old", "booked by new"


@pytest.fixture(params=recordings("tables"))
def database(request, url, tmp_path):
    """Restore a recorded database and its mesh. The tables stay as the release created them."""
    restore(request.param, url, folder="tables")
    script = "\n".join(load("tables", request.param)["sql"])
    if request.param.endswith("sqlite"):
        with closing(sqlite3.connect(database := str(tmp_path / "shop.db"))) as connection:
            connection.executescript(script)
    else:
        query(database := request.getfixturevalue("postgres").create_database(), script)
    return database


@pytest.mark.parametrize(
    "upgrades", [pytest.param(False, marks=pytest.mark.every_case), True], ids=["old tables", "added table"]
)
async def test_stored_rows_are_sent_once_and_stored_markers_prevent_a_second_commit(database, url, request, upgrades):
    engine = engine_for(database)
    request.addfinalizer(engine.dispose)
    agent, db = make_agent(engine, "new")
    agent.lifespan(db.relay)
    if upgrades:
        db.create_tables()
    with engine.begin() as connection:
        assert db.outbox(connection).pending("delayed") is not None
        db.outbox(connection).enqueue("book", entry="after the upgrade")

    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        await mesh.dead.replay(await mesh.dead.letter("dead"))
        assert await mesh.run("failed").retry() == "ok"
        await run_until_idle(mesh, agent, timeout=120)

        tasks = {"dead": OLD, "killed": OLD, "waiting": NEW, "delayed": NEW}
        runs = {"failed": [OLD, OLD], "acme:1": [NEW, NEW], "parked": [1, 2], "signalled": [{"cents": 5}, "Grüße"]}
        assert {id: await mesh.task(id).result(0) for id in tasks} == tasks
        assert {id: await mesh.run(id).result(0) for id in runs} == runs
        assert (await mesh.task("waiting").record()).headers["customer"] == "acme"

    old = ("dead", "killed", "failed first", "failed second")
    new = ("generated ID", "waiting", "delayed", "acme:1 first", "acme:1 second", "after the upgrade")
    booked = [(entry, "old") for entry in old] + [(entry, "new") for entry in new]
    assert sorted(query(database, "SELECT entry, agent FROM ledger")) == sorted(booked)
    [(error,)] = query(database, "SELECT error FROM streammesh_outbox")
    assert "RunNotFound" in error
