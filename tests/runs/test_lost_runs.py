"""Whatever a storage loses, it gets back each run that Redis still has, and no other."""

import asyncio
import random

import pytest

from streammesh.runs.archive.queue import ArchiveQueue
from streammesh.testing import MeshClock, run_until_idle
from tests.cli.conftest import Cli
from tests.runs import test_archive_opt_out as opt_outs
from tests.sql_storage.conftest import archive
from tests.support.archived_runs import LARGE
from tests.support.driven_archive import Archive, archived, make_agent, ttl
from tests.support.packed_runs import form_of, sweep_after
from tests.support.seeds import seeds

__all__ = ["archive"]
in_a_directory = pytest.mark.parametrize("storage_url", ["directory"], indirect=True)


@pytest.fixture(autouse=True)
async def _movable_clock(mesh):
    """A client follows the clock only if it connects afterwards."""
    await MeshClock.take(mesh)


async def finish(mesh, *ids, **options):
    await asyncio.gather(*(mesh.start("pay" if "bad" in id else "echo", id=id, **options) for id in ids))
    await run_until_idle(mesh, make_agent())


async def back_up(archive):
    """Return a function that takes the storage back to this moment."""
    kept = {found.key async for found in archive.storage.list("runs")}

    async def restore():
        for key in {found.key async for found in archive.storage.list("runs")} - kept:
            await archive.storage.delete(key)

    return restore


async def pass_of(archive):
    await (await MeshClock.take(archive.mesh)).jump(seconds=6)
    return sorted(run.head.id for run in await archive.write())


@pytest.mark.costly
@pytest.mark.parametrize("mesh", [2], indirect=True)
@pytest.mark.parametrize("seed", seeds(1))
async def test_a_restored_storage_gets_its_runs_again_without_a_command(mesh, archive, seed):
    chance, ids = random.Random(seed), []
    for round in range(3):
        restores = []
        for part in range(2):
            restores.append(await back_up(archive))
            new = [f"{chance.choice(['ok', 'bad'])}-{round}-{part}-{n}" for n in range(chance.randint(1, 8))]
            await finish(mesh, *new, retention=3600)
            before, ids = await archive.write(), ids + new
        await chance.choice(restores)()
        # An agent that has just started notices it too, even if it has new runs to write.
        if round == 1:
            await finish(mesh, "new")
            ids.append("new")
        assert await pass_of(Archive(archive.mesh, archive.storage, lease=30) if round else archive) == sorted(ids)
        after = await archived(archive.storage)
        assert [run for run in before if run not in after] == []
    assert all([0 < await ttl(mesh, id) <= 3_600_000 for id in ids if id != "new"])


@pytest.mark.costly
@in_a_directory
async def test_a_restore_in_the_middle_of_a_batch_is_noticed(mesh, archive):
    restore = await back_up(archive)
    await finish(mesh, *(lost := [f"lost-{n:03}" for n in range(210)]))
    await pass_of(archive)
    await finish(mesh, "next")
    put = archive.storage.put

    async def after_a_restore(*args, **options):
        archive.storage.put = put
        await restore()
        await put(*args, **options)

    archive.storage.put = after_a_restore
    await archive.write()
    assert await pass_of(archive) == [*lost, "next"]


@pytest.mark.costly
@in_a_directory
async def test_a_restore_is_noticed_after_the_newest_run_was_erased(mesh, archive):
    # The old runs fill the first page of a search.
    await finish(mesh, *(old := [f"a-{n:03}" for n in range(100)]))
    await archive.write()
    restore = await back_up(archive)
    for id in ("lost", "erased"):
        await finish(mesh, id)
        await archive.write()
    await archive.mesh.erase(runs=["erased"])
    await pass_of(archive)
    await restore()
    assert await pass_of(Archive(archive.mesh, archive.storage, lease=30)) == [*old, "lost"]


async def test_a_repeated_erasure_deletes_the_large_values_that_a_restore_has_brought_back(archive):
    async def values():
        return {found.key: await archive.storage.get(found.key) async for found in archive.storage.list("values")}

    await archive.mesh.start("echo", value="b" * LARGE, headers={"customer": "bob"})
    kept = await values()
    await archive.mesh.start("echo", value="a" * LARGE, headers={"customer": "ada"})
    backup = await values()
    await archive.mesh.erase(header={"customer": "ada"})
    for key, data in backup.items():
        await archive.storage.put(key, data)
    await archive.mesh.erase(header={"customer": "ada"})
    assert await values() == kept != backup


@in_a_directory
async def test_an_adoption_starts_a_search_for_any_missing_run(mesh, archive, monkeypatch):
    for id in ("first", "second"):
        await finish(mesh, id)
        await archive.write()
    await archive.storage.delete((await anext(archive.storage.list("runs/first"))).key)
    archive = Archive(archive.mesh, archive.storage, lease=30)
    assert await pass_of(archive) == ["second"]
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", archive.storage.url)
    await asyncio.to_thread(Cli(mesh.url, mesh.namespace).ok, "storage", "adopt", "--yes")
    assert await pass_of(archive) == ["first", "second"]


@in_a_directory
async def test_a_search_archives_no_run_that_had_opted_out_or_was_erased(mesh, archive):
    clock = await MeshClock.take(mesh)
    await mesh.start("private", id="private")
    await run_until_idle(mesh, opt_outs.make_agent())
    await finish(mesh, "erased")
    await archive.write()
    await archive.mesh.erase(runs=["erased"])
    assert await pass_of(archive) == []

    await clock.jump(seconds=600)
    await run_until_idle(mesh, opt_outs.make_agent(archived=True))
    await clock.jump(seconds=1)
    restore = await back_up(archive)
    await mesh.start("private", id="public")
    await run_until_idle(mesh, opt_outs.make_agent(archived=True))
    await archive.write()
    await restore()
    assert await pass_of(archive) == ["public"]


@in_a_directory
async def test_a_history_that_only_the_storage_had_is_reported_and_a_compressed_one_is_written(mesh, archive, caplog):
    restore = await back_up(archive)
    for id, client in (("stub", archive.mesh), ("compressed", mesh)):
        await finish(mesh, id, value="text " * 100)
        await archive.write()
        await sweep_after(client, hours=1.1)
        assert await form_of(mesh, id) == id
    await restore()
    await ArchiveQueue(mesh.store, mesh.keys).search_lost_runs()
    assert await pass_of(archive) == ["compressed"]
    assert "the only copy of the histories of these runs: stub" in caplog.text
