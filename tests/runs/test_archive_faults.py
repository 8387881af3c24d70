"""The archiver survives runs that crash it, a storage that fails in part, and races with an erase."""

from __future__ import annotations

import asyncio
import gzip
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from streammesh import Mesh
from streammesh.client.storage_url import open_storage
from streammesh.errors import MeshError, StorageUnavailable
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.inspection.metrics.prometheus_text import read_metrics
from streammesh.runs.archive.queue import ArchiveQueue
from streammesh.serialization.large_reference import MARK
from tests.support.archived_runs import LARGE
from tests.support.driven_archive import Archive, archive, archived, make_agent, ttl, waiting
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import Serve

__all__ = ["archive"]

#: Archives until the queue is empty, and kills itself when it writes the run `poison`. Other writes are slower.
CRASHING = """
import asyncio, os, signal, sys
from streammesh import Mesh
from streammesh.runs.archive.archiver import Archiver
from streammesh.client.storage_url import open_storage

async def main(url, namespace, storage_url):
    storage = open_storage(storage_url, namespace)
    put = storage.put

    async def crashing_put(key, pieces, replace):
        if "/poison/" in key:
            os.kill(os.getpid(), signal.SIGKILL)
        await asyncio.sleep(0.2)
        await put(key, pieces)

    storage.put = crashing_put
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await Archiver(mesh.store, mesh.keys, mesh.journal, storage, lease=600).archive(0)

asyncio.run(main(*sys.argv[1:]))
"""


async def finish(mesh: Mesh, *ids: str, **input: Any) -> None:
    for id in ids:
        await (await mesh.start("unserved", input, id=id, retention=0)).terminate()


async def end_leases(mesh: Mesh) -> None:
    queue = mesh.keys.archive_queue()
    for member in await mesh.store.command("ZRANGE", queue, 0, "+inf", "BYSCORE"):
        await mesh.store.command("ZADD", queue, 1, member)


async def faults(mesh: Mesh) -> list[str]:
    findings = await examine_mesh(mesh.store, mesh.keys, brief=True)
    return [f"{one.text}; {one.cure}" for one in findings if one.subject == "archive" and one.verdict == "fault"]


async def gauges(mesh: Mesh) -> list[float]:
    metrics = await read_metrics(mesh.store, mesh.keys, await mesh.status.overview(), await mesh.runlist.numbers())
    values = {metric.name: metric.samples[0][2] for metric in metrics if "archive" in metric.name}
    return [values[f"streammesh_archive_{name}"] for name in ("waiting", "oldest_age_seconds", "set_aside")]


async def state(mesh: Mesh) -> set[str]:
    fields = await mesh.store.command("HKEYS", mesh.keys.archive_state())
    return set(fields) - {"where", "seen", "pruned", "needs_marker", "last", "watched"}


def before_the_commit(archive: Archive, action: Callable[[], Awaitable[object]]) -> None:
    """Perform ``action`` when a write has read its whole run, but the object does not exist yet."""
    put = archive.storage.put

    async def late_put(key: str, pieces: AsyncIterator[bytes], replace: bool) -> None:
        data = [piece async for piece in pieces]
        await action()
        await put(key, data)

    archive.storage.put = late_put


async def unavailable(*_: object, **__: object) -> None:
    raise StorageUnavailable("the server replied AccessDenied")


async def test_archiver_skips_only_the_run_that_keeps_crashing_it_and_archives_the_others(
    mesh: Mesh, archive: Archive, url: str
) -> None:
    await finish(mesh, "innocent", "poison", "unlucky")
    codes = []
    for _ in range(5):
        command = [sys.executable, "-c", CRASHING, url, mesh.namespace, archive.storage.url]
        codes.append((await asyncio.to_thread(subprocess.run, command, check=False, timeout=120)).returncode)
        await end_leases(mesh)
    assert codes == [-9, -9, -9, -9, 0]
    await finish(mesh, "later")
    await archive.archiver.archive(0)
    assert [run.head.id for run in await archived(archive.storage)] == ["innocent", "later", "unlucky"]
    assert (await ttl(mesh, "poison"), await gauges(mesh)) == (-1, [0, 0, 1])
    (fault,) = await faults(mesh)
    assert "run poison is set aside" in fault
    assert "streammesh archive retry" in fault

    assert await ArchiveQueue(mesh.store, mesh.keys).retry() == ["poison"]
    assert len(await archive.write()) == 4
    assert (await faults(mesh), await state(mesh)) == ([], set())


async def test_run_that_always_fails_to_archive_is_skipped_and_tried_again_after_a_day(
    mesh: Mesh, archive: Archive
) -> None:
    await finish(mesh, "damaged")
    await mesh.store.command("SET", mesh.keys.journal("damaged"), "not a list")
    for _ in range(4):
        with pytest.raises(MeshError, match="WRONGTYPE"):
            await archive.archiver.archive(0)
        await end_leases(mesh)
    await archive.archiver.archive(0)
    (fault,) = await faults(mesh)
    assert "run damaged is set aside" in fault
    assert "WRONGTYPE" in fault

    await mesh.store.command("DEL", mesh.keys.journal("damaged"))
    await archive.archiver.archive(0)
    assert await waiting(mesh) == 1
    await mesh.store.command("ZINCRBY", mesh.keys.archive_queue(), 86_400_001, "damaged")
    assert [run.head.id for run in await archive.write()] == ["damaged"]


@pytest.mark.parametrize("cause", ["outage", "drain"])
async def test_storage_outage_or_agent_drain_does_not_count_as_a_failed_attempt_to_archive_a_run(
    mesh: Mesh, archive: Archive, cause: str
) -> None:
    await finish(mesh, "kept")
    await mesh.store.command("ZINCRBY", mesh.keys.archive_queue(), -3_600_000, "kept")
    failing, writing = Archive(mesh, open_storage(archive.storage.url, mesh.namespace), lease=600), asyncio.Event()

    async def interrupt() -> None:
        writing.set()
        await (unavailable() if cause == "outage" else asyncio.Event().wait())

    before_the_commit(failing, interrupt)
    for _ in range(6):
        writing.clear()
        attempt = asyncio.create_task(failing.archiver.archive(0))
        await asyncio.wait_for(writing.wait(), 30)
        if cause == "drain":
            attempt.cancel()
        with suppress(StorageUnavailable, asyncio.CancelledError):
            await attempt
        count, age, aside = await gauges(mesh)
        assert (count, 3600 <= age < 4000, aside) == (1, True, 0)
        await end_leases(mesh)
    assert await state(mesh) <= {"error"}
    assert len(await archive.write()) == 1


async def test_archiver_renews_its_lease_on_a_run_during_a_slow_write(mesh: Mesh, archive: Archive) -> None:
    await finish(mesh, "slow")
    leases: set[str] = set()

    async def renewed_three_times() -> bool:
        leases.add(await mesh.store.command("ZSCORE", mesh.keys.archive_queue(), "slow"))
        return len(leases) > 3

    before_the_commit(archive, lambda: eventually(renewed_three_times, timeout=10))
    await archive.archiver.archive(0)
    assert await waiting(mesh) == 0


async def test_archiver_that_cannot_verify_its_storage_raises_and_claims_no_run(
    mesh: Mesh, archive: Archive, tmp_path: Path
) -> None:
    await finish(mesh, "kept")
    (tmp_path / "other").mkdir()
    wrong = Archive(mesh, open_storage((tmp_path / "other").as_uri(), mesh.namespace))
    wrong.storage.verify = unavailable
    reads = [("HGETALL", mesh.keys.archive_state()), ("ZSCORE", mesh.keys.archive_queue(), "kept")]
    before = await mesh.store.commands(reads)
    await wrong.archiver.turn_on()
    with pytest.raises(StorageUnavailable):
        await wrong.archiver.archive(0)
    assert await mesh.store.commands(reads) == before


async def test_archiving_can_be_enabled_while_the_storage_is_down_and_keeps_runs_in_redis(
    mesh: Mesh, directory_url: str
) -> None:
    down = Archive(mesh, open_storage(directory_url, mesh.namespace))
    down.storage.verify = unavailable
    await down.archiver.turn_on()
    await finish(mesh, "kept")
    with pytest.raises(StorageUnavailable):
        await down.archiver.archive(0)
    assert await ttl(mesh, "kept") == -1
    assert "AccessDenied" in (await faults(mesh))[0]


@pytest.mark.parametrize("damage", ["unreachable", "missing", "corrupt"])
async def test_large_value_is_copied_into_the_archived_run_unless_it_is_missing_or_corrupt(
    mesh: Mesh, archive: Archive, url: str, tmp_path: Path, damage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Mesh.connect(url, namespace=mesh.namespace, storage=archive.storage.url) as client:
        await finish(client, "big", text="x" * LARGE)
    (value,) = tmp_path.glob("storage/*/values/*")
    if damage == "unreachable":
        with monkeypatch.context() as patch:
            patch.setattr(archive.storage, "read", unavailable)
            with pytest.raises(StorageUnavailable):
                await archive.write()
        assert await archived(archive.storage) == []
    elif damage == "missing":
        value.unlink()
    else:
        value.write_bytes(gzip.compress(gzip.decompress(value.read_bytes()).replace(b'x"', b'y"')))
    (run,) = await archive.write()
    assert (MARK in run.texts[0], "xxxx" in run.texts[0]) == (damage != "unreachable", damage == "unreachable")


async def test_failure_to_delete_an_outdated_archive_copy_is_reported_and_does_not_block_archiving(
    mesh: Mesh, serve: Serve, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    await serve(make_agent())
    run = await mesh.start("pay", id="retried")
    await reaches(run, "failed")
    await archive.write()
    await run.retry()
    await run.result(10)
    with monkeypatch.context() as patch:
        patch.setattr(archive.storage, "delete", unavailable)
        await archive.archiver.archive(0)
    assert (await waiting(mesh), len(await archived(archive.storage))) == (0, 2)
    (fault,) = await faults(mesh)
    assert "runs/retried: the server replied AccessDenied" in fault

    (cleanup,) = await mesh.store.command("ZRANGE", mesh.keys.archive_cleanups(), 0, -1)
    await mesh.store.command("ZADD", mesh.keys.archive_cleanups(), 0, cleanup)
    assert [copy.head.state for copy in await archive.write()] == ["succeeded"]
    assert await faults(mesh) == []


async def leave_redis(mesh: Mesh, id: str, *, erased: bool) -> None:
    life = json.loads(await mesh.store.command("LINDEX", mesh.keys.journal(id), 0))["life"]
    if erased:
        await mesh.store.command("HSET", mesh.keys.archive_state(), f"erased {id} {life}", await mesh.status.now_ms())
    await mesh.store.command("DEL", mesh.keys.run(id), mesh.keys.journal(id))
    await mesh.store.command("ZREM", mesh.keys.archive_queue(), id)


@pytest.mark.parametrize("erased", [True, False])
@pytest.mark.parametrize("reused", [True, False])
async def test_late_archive_write_is_discarded_for_an_erased_run_but_kept_for_an_expired_run(
    mesh: Mesh, archive: Archive, erased: bool, reused: bool
) -> None:
    await finish(mesh, "gone")
    slow = Archive(mesh, open_storage(archive.storage.url, mesh.namespace), lease=600)

    async def leave() -> None:
        await leave_redis(mesh, "gone", erased=erased)
        del slow.storage.put
        if reused:
            await asyncio.sleep(0.002)
            await finish(mesh, "gone")

    before_the_commit(slow, leave)
    assert len(await slow.write()) == (not erased) + reused


async def test_erasing_a_run_aborts_its_archive_write_and_the_erase_marker_is_removed_after_a_day(
    mesh: Mesh, archive: Archive
) -> None:
    await finish(mesh, "gone")

    async def erase_and_hang() -> None:
        await leave_redis(mesh, "gone", erased=True)
        await asyncio.Event().wait()

    before_the_commit(archive, erase_and_hang)
    assert await asyncio.wait_for(archive.write(), 30) == []
    (mark,) = await state(mesh)
    for age, left in ((86_000_000, {mark}), (400_001, set())):
        await mesh.store.command("HINCRBY", mesh.keys.archive_state(), mark, -age)
        await mesh.store.command("HDEL", mesh.keys.archive_state(), "pruned")
        await archive.write()
        assert await state(mesh) == left
