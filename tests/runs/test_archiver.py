"""Finished runs reach the external storage exactly once, before they leave Redis."""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from streammesh import Mesh
from streammesh.client.storage_url import open_storage
from streammesh.errors import InvalidPayload, StorageUnavailable
from streammesh.inspection.doctor import archive_check
from streammesh.inspection.index_sweep import sweep_indexes
from streammesh.runs.archive.queue import ArchiveQueue
from streammesh.runs.engine.journal_records import read_record
from streammesh.testing.leaks import leaked_keys
from tests.releases.release_code import release_python, unpack_release
from tests.support.acl_users import Users
from tests.support.archived_runs import fetch_run
from tests.support.driven_archive import Archive, archive, archived, finding, make_agent, ttl, waiting
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.run_lines import parse_runs
from tests.support.serving import Serve, seen_ready, serving
from tests.support.topologies import Cluster

__all__ = ["archive"]

APP = """
import sys
from streammesh import Agent

agent = Agent("doubler")

def twice(n):
    return 2 * n

@agent.workflow("double")
async def double(run, n: int) -> int:
    return await run.step(twice, n)

agent.run(sys.argv[1], namespace=sys.argv[2])
"""


@pytest.mark.sharded
async def test_succeeded_failed_and_cancelled_runs_are_archived_before_they_expire(
    mesh: Mesh, serve: Serve, archive: Archive
) -> None:
    await serve(make_agent())
    await (await mesh.start("echo", id="succeeded", value="é\n", retention=0)).result(10)
    await reaches(await mesh.start("pay", id="failed", retention=0), "failed")
    await (await mesh.start("echo", id="cancelled", delay=3600, retention=0)).cancel()
    await (await mesh.start("unserved", id="terminated", retention=0)).terminate()
    ids = ["cancelled", "failed", "succeeded", "terminated"]
    assert [await ttl(mesh, id) for id in ids] == [-1] * 4
    histories = [(await mesh.journal.whole(id))[1] for id in ids]
    runs = await archive.write()
    assert [run.head.state for run in runs] == ["cancelled", "failed", "succeeded", "cancelled"]
    assert [[read_record(text) for text in run.texts] for run in runs] == histories
    assert [await ttl(mesh, id) for id in ids] == [-2] * 4
    for shard in range(mesh.keys.shards):
        await sweep_indexes(mesh.store, mesh.keys, shard, 0)
        assert not await mesh.store.command("EXISTS", mesh.keys.started("~run:ids", shard))


@pytest.mark.sharded
async def test_child_runs_and_the_journal_after_the_last_continue_as_new_are_archived(
    mesh: Mesh, serve: Serve, archive: Archive
) -> None:
    await serve(make_agent())
    assert await (await mesh.start("count", id="parent", n=0, retention=600)).result(10) == 2
    runs = {run.head.workflow: run for run in await archive.write()}
    assert read_record(runs["count"].texts[0])["input"] == {"n": 2}
    assert await fetch_run(archive.storage, runs["echo"].head.id) == runs["echo"]
    assert 0 < await ttl(mesh, "parent") <= 600_000


@pytest.mark.sharded
async def test_each_run_of_a_reused_id_is_archived(mesh: Mesh, serve: Serve, archive: Archive) -> None:
    values = ["replaced while open", "x" * 20_000, "y" * 2_000_000, "last"]
    await mesh.start("echo", id="report:7", value=values[0], delay=3600)
    await serve(make_agent())
    for value in values[1:]:
        await (await mesh.start("echo", id="report:7", value=value, on_conflict="replace")).result(10)
    for shard in range(mesh.keys.shards):
        for id in await mesh.store.command("ZRANGE", mesh.keys.values(shard), 0, -1):
            await mesh.store.command("ZADD", mesh.keys.values(shard), 0, id)
        await mesh.journal.values.sweep(shard)
    runs = await archive.write()
    assert [read_record(run.texts[0])["input"]["value"] for run in runs] == values
    assert [run.head.fields.get("result", "")[1:-1] for run in runs] == ["", *values[1:]]
    assert await fetch_run(archive.storage, "report:7") == runs[-1]


@pytest.mark.sharded
@pytest.mark.parametrize("archived_first", [False, True])
async def test_archive_keeps_only_the_successful_copy_of_a_run_that_failed_and_was_retried(
    mesh: Mesh, serve: Serve, archive: Archive, archived_first: bool
) -> None:
    await serve(make_agent())
    run = await mesh.start("pay")
    await reaches(run, "failed")
    if archived_first:
        assert [copy.head.state for copy in await archive.write()] == ["failed"]
    await run.retry()
    assert await run.result(10) == "paid"
    assert [copy.head.state for copy in await archive.write()] == ["succeeded"]


async def test_failed_run_that_is_retried_is_not_archived_and_does_not_expire_while_unfinished(
    mesh: Mesh, archive: Archive
) -> None:
    async with serving(mesh, make_agent()):
        run = await mesh.start("pay", retention=0)
        await reaches(run, "failed")
    await run.retry()
    assert await archive.write() == []
    assert await ttl(mesh, run.id) == -1


async def test_slow_archive_write_does_not_overwrite_a_retried_run(mesh: Mesh, serve: Serve, archive: Archive) -> None:
    await serve(make_agent())
    run = await mesh.start("pay")
    await reaches(run, "failed")
    # A renewal of this lease would keep the other archiver from taking the retried run.
    slow = Archive(mesh, open_storage(archive.storage.url, mesh.namespace), lease=600)

    async def late_put(key: str, pieces: Any, replace: bool) -> None:
        data = [piece async for piece in pieces]
        await run.retry()
        await run.result(10)
        await archive.write()
        await archive.storage.put(key, data)

    slow.storage.put = late_put
    assert [copy.head.state for copy in await slow.write()] == ["succeeded"]


@pytest.mark.sharded
async def test_manually_deleted_run_is_not_archived(mesh: Mesh, archive: Archive) -> None:
    await (await mesh.start("unserved", id="erased")).terminate()
    await mesh.store.command("DEL", mesh.keys.run("erased"))
    assert await archive.write() == []


@pytest.mark.sharded
async def test_runs_stay_in_redis_while_the_storage_is_down(mesh: Mesh, archive: Archive, tmp_path: Path) -> None:
    (tmp_path / "storage").rmdir()
    await (await mesh.start("unserved", id="kept", retention=0)).terminate()
    with pytest.raises(StorageUnavailable):
        await archive.write()
    assert await ttl(mesh, "kept") == -1
    fault = await finding(mesh)
    assert fault.verdict == "fault"
    assert "1 finished run stays in Redis" in fault.text
    assert "the directory does not exist" in fault.text
    (tmp_path / "storage").mkdir()
    assert len(await archive.write()) == 1
    assert (await finding(mesh)).verdict == "ok"


@pytest.mark.sharded
async def test_turning_the_archive_off_restores_run_expiry(
    mesh: Mesh, archive: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mesh.start("unserved", id="reused")
    await (await mesh.start("unserved", id="reused", on_conflict="replace")).terminate()
    monkeypatch.setattr(archive_check, "UNATTENDED_AFTER_MS", -1000)
    assert "no running agent has the storage" in (await finding(mesh)).text
    assert await ArchiveQueue(mesh.store, mesh.keys).turn_off() == 2
    await (await mesh.start("unserved", id="later")).terminate()
    assert min(await ttl(mesh, "reused"), await ttl(mesh, "later")) > 0
    assert await finding(mesh) is None


@pytest.mark.sharded
async def test_runs_that_finished_before_archiving_was_enabled_are_archived(mesh: Mesh, directory_url: str) -> None:
    await (await mesh.start("unserved", id="early", retention=600)).terminate()
    archive = Archive(mesh, open_storage(directory_url, mesh.namespace))
    await archive.archiver.turn_on()
    await sweep_indexes(mesh.store, mesh.keys, mesh.keys.shard_of("early"), 0)
    assert await ttl(mesh, "early") == -1
    assert [run.head.id for run in await archive.write()] == ["early"]
    assert 0 < await ttl(mesh, "early") <= 600_000


async def test_acl_roles_permit_archiving(mesh: Mesh, url: str, storage_url: str) -> None:
    if url.startswith("redis+cluster"):
        pytest.skip("not applicable: the test creates users on a single server")
    with closing(Users(url)) as users:
        async with (
            Mesh.connect(users.role("agent", mesh.namespace), namespace=mesh.namespace, storage=storage_url) as own,
            Mesh.connect(users.role("producer", mesh.namespace), namespace=mesh.namespace) as producer,
        ):
            await make_agent().serve(own, burst=True)
            for _ in range(2):
                await producer.start("echo", id="r", value="x" * 20_000, on_conflict="replace")
            await make_agent().serve(own, burst=True)
        assert users.refused() == []
    runs = await archived(open_storage(storage_url, mesh.namespace))
    assert [run.head.state for run in runs] == ["cancelled", "succeeded"]


@pytest.mark.costly
@pytest.mark.full
async def test_runs_that_an_earlier_release_finishes_are_archived(
    mesh: Mesh, url: str, directory_url: str, tmp_path: Path
) -> None:
    environment, storage = unpack_release("53baeb4f", tmp_path / "old"), open_storage(directory_url, mesh.namespace)
    agent = make_agent()
    async with Mesh.connect(url, namespace=mesh.namespace, storage=directory_url) as own, serving(own, agent):
        await seen_ready(mesh, agent)
        with subprocess.Popen(release_python("-c", APP, url, mesh.namespace), env=environment, cwd=tmp_path) as old:
            try:
                assert await (await mesh.start("double", id="old", n=4)).result(30) == 8
                assert (await eventually(lambda: fetch_run(storage, "old"))).head.fields["result"] == "8"
            finally:
                old.kill()


@pytest.mark.parametrize("damage", [lambda data: data[:-5], lambda data: data.partition(b"\n")[2], lambda _: b"[]"])
def test_a_damaged_file_is_reported(damage: Any) -> None:
    data = b'{"run":"r","life":"0","records":1,"head":{}}\n{"run":"r","life":"0","seq":0,"record":{"what":"start"}}\n'
    assert len(list(parse_runs(data.split(b"\n"), "the file"))) == 1
    with pytest.raises(InvalidPayload, match="the file is damaged"):
        list(parse_runs(damage(data).split(b"\n"), "the file"))


@asynccontextmanager
async def fleet(url: str, namespace: str) -> AsyncIterator[Any]:
    """Run two agent processes. Yield a function that kills one and starts a replacement."""

    def start() -> subprocess.Popen[bytes]:
        return subprocess.Popen([sys.executable, "-c", APP, url, namespace], stderr=subprocess.DEVNULL)

    def kill(process: subprocess.Popen[bytes]) -> None:
        process.kill()
        process.wait()

    def replace_oldest() -> None:
        kill(agents.pop(0))
        agents.append(start())

    agents = [start(), start()]
    try:
        yield replace_oldest
    finally:
        for agent in agents:
            kill(agent)


@pytest.fixture(params=["server", "cluster"])
def topology_url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "server":
        yield request.getfixturevalue("url")
        return
    # On a busy machine, the shared cluster can fail over and lose starts that it has not replicated.
    with Cluster("valkey", tmp_path / "nodes", replicas=0, timeout=15_000) as cluster:
        yield cluster.scratch


@pytest.mark.costly
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("count", "kills"), [pytest.param(300, 3, marks=pytest.mark.full), pytest.param(10_000, 20, marks=pytest.mark.slow)]
)
async def test_each_run_is_archived_once_while_agents_are_killed(
    monkeypatch: pytest.MonkeyPatch,
    topology_url: str,
    namespace: str,
    directory_url: str,
    count: int,
    kills: int,
) -> None:
    url, storage = topology_url, open_storage(directory_url, namespace)
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", directory_url)
    folder = Path(directory_url.removeprefix("file://"), namespace, "runs")

    def written() -> int:
        return len(os.listdir(folder)) if folder.exists() else 0

    async with Mesh.connect(url, namespace=namespace, shards=3) as mesh, fleet(url, namespace) as replace_oldest:
        await asyncio.gather(*(mesh.start("double", id=f"run-{n}", n=n, retention=0) for n in range(count)))
        for kill in range(kills):
            # Kill by progress, so that agents die while they write.
            least = kill * count // kills + random.randint(1, 16)
            await eventually(lambda least=least: written() >= least, timeout=200)
            replace_oldest()

        async def all_left_redis() -> bool:
            return written() == count and not await waiting(mesh)

        await eventually(all_left_redis, timeout=200)
        # Running agents have an inbox and a mail stream.
        assert [leak for leak in await leaked_keys(mesh) if ":doubler." not in leak] == []
        assert not any(await mesh.store.commands([("EXISTS", mesh.keys.run(f"run-{n}")) for n in range(count)]))
        assert len([found async for found in storage.list("runs")]) == count
        for n in range(count):
            run = await fetch_run(storage, f"run-{n}")
            records = [read_record(text) for text in run.texts]
            assert [record["what"] for record in records] == ["start", "step", "end"]
            assert records[-1]["result"] == 2 * n
