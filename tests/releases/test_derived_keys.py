"""Tasks, children, failure tasks and resent outbox rows of a release keep its keys. Its votes and collections end."""

import sqlite3
from contextlib import closing

import pytest

from streammesh import Mesh
from tests.releases import derived_app
from tests.releases.sql_app import engine_for
from tests.releases.stored_meshes import NAMESPACE, load, recordings, restore


@pytest.mark.every_case
@pytest.mark.full
@pytest.mark.parametrize("release", recordings("derived"))
async def test_stored_and_resent_work_ends_as_it_did_on_its_release(release, url, tmp_path, request):
    restore(release, url, folder="derived")
    recorded, engine = load("derived", release), engine_for(str(tmp_path / "shop.db"))
    request.addfinalizer(engine.dispose)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.executescript("\n".join(recorded["sql"]))
        assert connection.execute("SELECT count(message) FROM streammesh_sent").fetchone() == (6,)
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        assert [fields["state"] for _, fields in await mesh.votes.listed()] == ["open", "open"]
        assert await derived_app.finish(mesh, engine) == recorded["finished"]
