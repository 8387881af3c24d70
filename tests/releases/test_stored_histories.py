"""Main reads the history that a release wrote to PostgreSQL, and adds to it."""

import asyncio

import pytest

from streammesh import Mesh
from streammesh.errors import RunCancelled
from tests.cli.conftest import Cli
from tests.releases.stored_meshes import NAMESPACE, load, recordings, restore
from tests.sql.libraries import query
from tests.support.archived_runs import LARGE, make_agent
from tests.support.eventually import eventually
from tests.support.serving import serving


@pytest.mark.every_case
@pytest.mark.full
@pytest.mark.parametrize("release", recordings("histories"))
async def test_a_stored_history_keeps_its_runs_rows_and_large_values(release, url, postgres_url, monkeypatch):
    from tests.releases.history_writer import FINISHED, rows

    recorded = load("histories", release)
    restore(release, url, folder="histories")
    query(postgres_url, "\n".join(recorded["sql"]))
    # The recording came from another Redis server.
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", postgres_url)
    await asyncio.to_thread(Cli(url, NAMESPACE).ok, "storage", "adopt", "--yes")
    async with Mesh.connect(url, namespace=NAMESPACE, storage=postgres_url) as mesh:
        assert {id: await mesh.run(id).result(0) for id in recorded["results"]} == recorded["results"]
        assert await mesh.run("large").result(0) == "x" * LARGE + "!"
        with pytest.raises(RunCancelled):
            await mesh.run("terminated").result(0)
        assert [run.id for run in await mesh.runs(header={"tenant": "acme"}, include_archive=True)] == ["support"]

        async with serving(mesh, make_agent()):
            await mesh.run("open").signal("more", "z")
            assert await mesh.run("open").result(60) == "y" * LARGE + "z!"
            assert await (await mesh.run("large").fork("echo.1", "fork")).result(60) == "x" * LARGE + "!"
            everything = {*FINISHED, "open", "fork"}
            await eventually(lambda: {row["run_id"] for row in rows(postgres_url, "streammesh_runs")} == everything, 60)

    for view, expected in recorded["views"].items():
        # A later release may add columns.
        found = [{name: row[name] for name in expected[0]} for row in rows(postgres_url, view)]
        assert sorted((row for row in found if row["run_id"] in FINISHED), key=str) == sorted(expected, key=str)
