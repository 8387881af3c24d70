"""The relay resends by itself only to the mesh that lost a row, and reports a database that has gone back."""

import json
import re

import pytest

from streammesh import Mesh
from streammesh.sql import relay
from tests.sql.relays import drained, findings, metric, reaches, recover, relaying, signal, start, task, task_ids
from tests.sql.time_travel import snapshot
from tests.support.eventually import eventually
from tests.support.servers import Server

pytestmark = pytest.mark.parametrize("kind", ["psycopg", "sqlalchemy-sqlite"])


@pytest.fixture(autouse=True)
def _frequent_reports(monkeypatch):
    monkeypatch.setattr(relay, "REPORT_S", 0.1)


@pytest.fixture
async def other(mesh, tmp_path):
    """A mesh with the same namespace on another server."""
    server = Server("valkey", tmp_path)
    server.start()
    try:
        async with Mesh.connect(server.url, namespace=mesh.namespace) as other:
            yield other
    finally:
        server.stop()


async def send(sql, mesh, *rows):
    await sql.send(*rows)
    async with relaying(sql.db, mesh):
        await drained(mesh)


def backup(sql):
    """Return a function that restores the kept rows."""
    sql.query("CREATE TABLE backup AS SELECT * FROM streammesh_sent")
    steps = "DELETE FROM streammesh_sent", "INSERT INTO streammesh_sent SELECT * FROM backup", "DROP TABLE backup"
    return lambda: [*map(sql.query, steps)]


async def faults(mesh, text):
    return [finding.text for finding in await findings(mesh) if finding.verdict == "fault" and text in finding.text]


async def test_two_meshes_repeat_no_row_of_each_other_and_are_a_fault(sql, mesh, other):
    for number, place in enumerate((mesh, other, mesh, other)):
        await send(sql, place, task(f"task-{number}"))
    for place, own, foreign in ((mesh, [0, 2], [1, 3]), (other, [1, 3], [0, 2])):
        async with relaying(sql.db, place):
            await drained(place)
            await eventually(lambda place=place: faults(place, "another live mesh"))
            items = json.loads((await recover(place, "--dry-run", "--json")).stdout)["items"]
        assert [(item["id"], item["reason"]) for item in items] == [(f"task-{n}", "foreign") for n in foreign]
        assert await task_ids(place) == [f"task-{n}" for n in own]
        assert not await faults(place, "gone back")


async def test_a_visit_by_another_mesh_leaves_the_rows_protected(sql, mesh, other):
    await send(sql, mesh)
    restore = await snapshot(mesh)
    await send(sql, mesh, task("lost"))
    async with relaying(sql.db, other):
        await reaches(other, "lost", 1)
    assert not await faults(other, "another live mesh")
    await restore()
    await send(sql, mesh)
    assert (await task_ids(mesh), await task_ids(other)) == (["lost"], [])


@pytest.mark.parametrize("release", ["0.5", "0.6"])
async def test_a_staging_copy_repeats_no_row_while_production_heals(sql, mesh, other, release):
    for id in ("first", "second"):
        restore = await snapshot(mesh)
        await send(sql, mesh, task(id))
        if release == "0.5":
            sql.query("UPDATE streammesh_sent SET headers = NULL")
        back_to_production = backup(sql)
        await send(sql, other)
        back_to_production()
    await restore()
    await send(sql, mesh)
    assert (await task_ids(mesh), await task_ids(other)) == (["first", "second"], [])


async def test_a_database_that_went_back_is_reported_once_with_its_time_span(sql, mesh, caplog):
    newest = "SELECT max(sent_at) FROM streammesh_sent"
    await send(sql, mesh, task("kept"))
    restore, ((has,),) = backup(sql), sql.query(newest)
    await send(sql, mesh, task("forgotten"))
    ((had,),) = sql.query(newest)
    restore()
    await send(sql, mesh)
    await send(sql, mesh, task("later"))
    (text,) = await faults(mesh, "gone back in time")
    assert re.search(r"from 20\S+Z to 20\S+Z", text)
    assert await metric(mesh, "rewound_seconds") == pytest.approx((had - has) / 1e6, abs=1e-4)
    assert caplog.text.count("gone back in time") == 1
    assert await task_ids(mesh) == ["forgotten", "kept", "later"]


async def test_erased_and_undeliverable_rows_do_not_look_like_a_restored_database(sql, mesh):
    async with relaying(sql.db, mesh):
        await sql.send(start("run", headers={"customer": "acme"}), signal("unknown", 0))
        await drained(mesh)
        await mesh.erase(header={"customer": "acme"})
        await drained(mesh)
    assert sql.query("SELECT count(message) FROM streammesh_sent") == [(0,)]
    assert await metric(mesh, "rewound_seconds") is None
