"""Each ending of a run has one object in the archive, even if Redis goes back in time."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import StorageUnavailable
from streammesh.runs.archive.file_format import generation_key, read_head
from streammesh.testing import run_until_idle
from tests.cli.conftest import Cli
from tests.releases.release_code import PREVIOUS_RELEASE, release_python, unpack_release
from tests.runs.test_archiver import fleet
from tests.support.archived_runs import fetch_run
from tests.support.driven_archive import Archive, archived, waiting
from tests.support.eventually import eventually

pytestmark = [pytest.mark.parametrize("mesh", [4], indirect=True), pytest.mark.leaves_work]
in_a_directory = pytest.mark.parametrize("storage_url", ["directory"], indirect=True)

agent = Agent("shop", gossip=False)
CARRIER = {"truck": ""}
Restore = Callable[[], Awaitable[None]]


def book() -> str:
    if CARRIER["truck"].startswith("broken"):
        raise ValueError(CARRIER["truck"])
    return CARRIER["truck"]


@agent.workflow("ship")
async def ship(run: Run, how: str = "itself") -> str:
    if how == "child":
        return await run.child("ship")
    truck = "" if how == "done" else await run.step(book)
    if how == "generation":
        run.continue_as_new(how="done")
    return truck


@pytest.fixture
async def archive(mesh: Mesh, storage_url: str) -> AsyncIterator[Archive]:
    """Its client has the storage setting, and the client of the agent has none."""
    async with Mesh.connect(mesh.url, namespace=mesh.namespace, storage=storage_url) as own:
        await own.store.external.verify(owner=True)
        archive = Archive(own, own.store.external, lease=30)
        await archive.archiver.turn_on()
        yield archive


async def keys_with(mesh: Mesh, start: str) -> set[str]:
    found = set()
    for shard in range(mesh.keys.shards):
        prefix, cursor = mesh.keys.prefix(shard), None
        while cursor != "0":
            scan = ("SCAN", cursor or 0, "MATCH", f"{start}{prefix}*", "COUNT", 10_000)
            cursor, page = await mesh.store.command(*scan, server=mesh.store.servers.owner(prefix))
            found.update(page)
    return found


async def start_and_back_up(mesh: Mesh, how: str) -> Restore:
    await mesh.start("ship", how=how, id="order-1", headers={"customer": "ada"})
    return await back_up(mesh)


async def back_up(mesh: Mesh) -> Restore:
    saved = await keys_with(mesh, "")
    await mesh.store.commands([("COPY", key, f"backup{key}") for key in saved])

    async def restore() -> None:
        await mesh.store.commands([("DEL", key) for key in await keys_with(mesh, "")])
        await mesh.store.commands([("COPY", f"backup{key}", key) for key in saved])

    return restore


async def end_with(mesh: Mesh, truck: str) -> None:
    if (await mesh.run("order-1").head()).state == "failed":
        await mesh.run("order-1").retry()
    CARRIER["truck"] = truck
    await run_until_idle(mesh, agent)


async def outcomes(archive: Archive) -> list[str]:
    fields = [run.head.fields for run in await archived(archive.storage)]
    return sorted(json.loads(one["result"]) if "result" in one else one["error"].split()[-1] for one in fields)


@pytest.mark.parametrize(
    ("how", "objects", "selection"),
    [
        ("itself", 1, {"runs": ["order-1"]}),
        ("child", 2, {"runs": ["order-1"]}),
        ("generation", 2, {"header": {"customer": "ada"}}),
    ],
)
async def test_each_ending_stays_until_it_is_erased(
    mesh: Mesh, archive: Archive, how: str, objects: int, selection: dict[str, Any]
) -> None:
    restore, runs = await start_and_back_up(mesh, how), []
    for count, truck in enumerate(["first", "second", "third"], 1):
        await restore()
        await end_with(mesh, truck)
        before, runs = runs, await archive.write()
        assert len(runs) == count * objects
        assert all(run in runs for run in before)
        newest = await fetch_run(archive.storage, "order-1")
        assert newest.head.fields["finished_at"] == (await mesh.run("order-1").head()).fields["finished_at"]
        if how == "generation":
            assert truck.encode() in await archive.storage.get(await generation_key(archive.storage, "order-1", 0))
    assert (await archive.mesh.erase(**selection)).archived == 3 * objects
    assert await archived(archive.storage) == []


@in_a_directory
async def test_earlier_ending_is_listed_and_exported_with_its_large_value_after_a_prune(
    mesh: Mesh, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    restore, large = await start_and_back_up(mesh, "itself"), "x" * 1_100_000
    await end_with(mesh, large)
    await archive.write()
    await restore()
    await mesh.run("order-1").terminate()
    await archive.write()
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", archive.storage.url)
    cli = Cli(mesh.url, mesh.namespace)

    def check() -> None:
        assert [run["state"] for run in cli.ok("archive", "ls", "--json").objects] == ["cancelled", "succeeded"]
        lines = cli.ok("run", "export", "--prefix", "order-1", "--include-archive").objects
        assert [line["head"].get("result") for line in lines if "head" in line] == [None, f'"{large}"']

    await asyncio.to_thread(check)
    assert (await asyncio.to_thread(cli.ok, "prune", "--older-than", "0", "--yes", "--json")).json["runs"] == 1
    await asyncio.to_thread(check)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["broken-1", "broken-2", "first"], ["broken-3", "second"]),
        (["first"], ["broken-1", "second"]),
        (["broken-1"], ["broken-2", "broken-3"]),
    ],
)
@in_a_directory
async def test_retry_deletes_only_the_failures_that_its_journal_has(
    mesh: Mesh, archive: Archive, before: list[str], after: list[str]
) -> None:
    restore = await start_and_back_up(mesh, "itself")
    for trucks in (before, after):
        await restore()
        for truck in trucks:
            await end_with(mesh, truck)
            await archive.write()
    assert await outcomes(archive) == sorted([before[-1], after[-1]])
    assert after[-1] in (await fetch_run(archive.storage, "order-1")).texts[-1]


async def test_write_that_is_repeated_after_a_crash_makes_no_copy(mesh: Mesh, archive: Archive) -> None:
    async def crash(*_: object) -> str:
        raise StorageUnavailable("crashed")

    restore = await start_and_back_up(mesh, "itself")
    for trucks in (["first"], ["first", "second"]):
        await restore()
        await end_with(mesh, trucks[-1])
        crashing = Archive(archive.mesh, archive.storage)
        crashing.archiver._queue.release = crash
        with pytest.raises(StorageUnavailable, match="crashed"):
            await crashing.write()
        assert (await outcomes(archive), await waiting(mesh)) == (trucks, 1)
        await archive.write()
        assert await outcomes(archive) == trucks


@pytest.mark.slow
@pytest.mark.timeout(900)
@in_a_directory
async def test_each_ending_is_archived_once_while_agents_are_killed(
    mesh: Mesh, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    count, kills, folder = 1000, 4, Path(archive.storage.url.removeprefix("file://"), mesh.namespace, "runs")
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", archive.storage.url)
    await asyncio.gather(*(mesh.start("double", id=f"run-{n}", n=n) for n in range(count)))
    restore, earlier = await back_up(mesh), []

    def written() -> int:
        return len(list(folder.glob("*/*.jsonl"))) - len(earlier)

    async def finished() -> bool:
        return written() >= count and not await waiting(mesh)

    for endings in (1, 2):
        await restore()
        async with fleet(mesh.url, mesh.namespace) as replace_oldest:
            for kill in range(kills):
                await eventually(lambda kill=kill: written() > kill * count // kills, timeout=200)
                replace_oldest()
            await eventually(finished, timeout=200)
        runs = await archived(archive.storage)
        assert Counter(run.head.id for run in runs) == {f"run-{n}": endings for n in range(count)}
        assert all(run in runs for run in earlier)
        earlier = runs


@pytest.mark.parametrize("first_to_write", ["slow", "other"])
async def test_slow_archiver_neither_replaces_nor_releases_a_later_ending(
    mesh: Mesh, archive: Archive, first_to_write: str
) -> None:
    restore = await start_and_back_up(mesh, "itself")
    await end_with(mesh, "first")
    async with Mesh.connect(mesh.url, namespace=mesh.namespace, storage=archive.storage.url) as own:
        slow = Archive(own, own.store.external, lease=600)
        put = slow.storage.put

        async def late_put(key: str, pieces: Any, replace: bool) -> None:
            data, slow.storage.put = [piece async for piece in pieces], put
            await restore()
            await end_with(mesh, "second")
            if first_to_write == "other":
                await archive.write()
            await put(key, data, replace=replace)

        slow.storage.put = late_put
        with suppress(StorageUnavailable):
            await slow.write()
    await archive.write()
    assert await outcomes(archive) == (["first", "second"] if first_to_write == "slow" else ["second"])


@in_a_directory
async def test_damaged_object_is_not_replaced(mesh: Mesh, archive: Archive) -> None:
    restore = await start_and_back_up(mesh, "itself")
    await end_with(mesh, "first")
    await archive.write()
    (key,) = [found.key async for found in archive.storage.list("runs")]
    await archive.storage.put(key, b"damaged")
    await restore()
    await end_with(mesh, "second")
    await archive.archiver.archive(mesh.keys.shard_of("order-1"))
    (other,) = [found.key async for found in archive.storage.list("runs") if found.key != key]
    assert (await archive.storage.get(key), (await read_head(archive.storage, other)).head.id) == (
        b"damaged",
        "order-1",
    )


OLD_CLIENT = """
import sys
from streammesh.runs.archive.archiver import Archiver
from streammesh.sync import Mesh
with Mesh.connect(sys.argv[1], namespace=sys.argv[2], storage=sys.argv[3]) as mesh:
    mesh.wait(lambda m: Archiver(m.store, m.keys, m.journal, m.store.external, 30).archive(int(sys.argv[4])))
    mesh.wait(lambda m: m.store.command("DEL", m.keys.run("order-1")))
    print(mesh.run("order-1").result(5))
"""


@pytest.mark.costly
@pytest.mark.full
@in_a_directory
async def test_ending_of_the_previous_release_stays_and_that_release_reads_the_later_one(
    mesh: Mesh, archive: Archive, tmp_path: Path
) -> None:
    shard = str(mesh.keys.shard_of("order-1"))
    command = release_python("-c", OLD_CLIENT, mesh.url, mesh.namespace, archive.storage.url, shard)
    env = unpack_release(PREVIOUS_RELEASE, tmp_path / "code")
    restore = await start_and_back_up(mesh, "itself")
    await end_with(mesh, "first")
    assert await asyncio.to_thread(subprocess.check_output, command, env=env, cwd=tmp_path, timeout=60) == b"first\n"
    await restore()
    await end_with(mesh, "second")
    await archive.write()
    assert await asyncio.to_thread(subprocess.check_output, command, env=env, cwd=tmp_path, timeout=60) == b"second\n"
    assert await outcomes(archive) == ["first", "second"]
