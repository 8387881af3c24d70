"""`storage copy` moves a mesh between any two storages, and brings back no erased run."""

import asyncio

import pytest

from streammesh import Mesh
from streammesh.client.storage_url import open_storage
from streammesh.testing import run_until_idle
from tests.cli.conftest import Cli
from tests.support.archived_runs import LARGE
from tests.support.driven_archive import Archive, make_agent


@pytest.fixture
async def old(url, namespace, tmp_path):
    """A mesh on a directory, with two archived runs and an open run that has a large input."""
    (tmp_path / "old").mkdir()
    async with Mesh.connect(url, namespace=namespace, storage=(tmp_path / "old").as_uri()) as mesh:
        archive = Archive(mesh, mesh.store.external, lease=30)
        await archive.archiver.turn_on()
        for id, value in (("ada", 1), ("bob", "b" * LARGE)):
            await mesh.start("echo", value=value, id=id, retention=0)
        await run_until_idle(mesh, make_agent())
        await archive.write()
        await mesh.start("echo", value="x" * LARGE, id="open")
        yield mesh


@pytest.fixture
def run_with(url, namespace, monkeypatch):
    async def run(storage, *words):
        monkeypatch.setenv("STREAMMESH_STORAGE_URL", storage)
        return await asyncio.to_thread(Cli(url, namespace), *words)

    return run


async def contents(storage):
    return {one.key: await storage.get(one.key) for folder in ("runs", "values") async for one in storage.list(folder)}


@pytest.mark.costly
async def test_a_repeated_copy_mirrors_the_source_until_the_target_is_adopted(old, storage_url, run_with):
    source, target = old.store.external, open_storage(storage_url, old.namespace)
    first = (await run_with(storage_url, "storage", "copy", source.url, "--json")).json
    assert (first["copied"], first["deleted"]) == (len(await contents(source)), 0)
    await old.erase(runs=["ada"])
    await source.put("runs/damaged/1-0000.jsonl", b"\xff{\n")
    second = (await run_with(storage_url, "storage", "copy", source.url, "--json")).json
    assert (second["copied"], await contents(target)) == (1, await contents(source))

    assert (await run_with(storage_url, "storage", "adopt", "--yes")).code == 0
    listed = await run_with(storage_url, "archive", "ls", "-q")
    assert (listed.out.split(), listed.code, "runs/damaged" in listed.err) == (["bob"], 1, True)
    async with Mesh.connect(old.url, namespace=old.namespace, storage=storage_url) as mesh:
        await run_until_idle(mesh, make_agent())
        assert await mesh.results([mesh.run("open"), mesh.run("bob")], timeout=30) == ["x" * LARGE, "b" * LARGE]
    await target.put("runs/new/1-0000.jsonl", b"")
    assert (await run_with(storage_url, "storage", "copy", source.url, "--json")).json["deleted"] == 0
    assert await target.exists("runs/new/1-0000.jsonl")


async def test_a_wrong_source_is_rejected_and_deletes_nothing(old, directory_url, tmp_path, run_with):
    await run_with(directory_url, "storage", "copy", old.store.external.url)
    copied = await contents(target := open_storage(directory_url, old.namespace))
    (tmp_path / "empty").mkdir()
    for source, cause in {
        (tmp_path / "empty").as_uri(): "has no data of the mesh",
        (tmp_path / "absent").as_uri(): "create or mount it",
        directory_url: "both source and target",
        str(tmp_path / "old"): "file:///absolute/directory",
    }.items():
        done = await run_with(directory_url, "storage", "copy", source)
        assert (done.code > 0, cause in " ".join(done.err.split())) == (True, True), done.err
    assert await contents(target) == copied != {}
