"""Tests that run the code of a release. They need its commit, so a shallow clone skips them."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from streammesh import Mesh
from tests.cli.conftest import Cli
from tests.releases.release_code import PREVIOUS_RELEASE, release_python, unpack_release
from tests.releases.stored_checks import RUNS, finish, serving
from tests.releases.stored_meshes import (
    NAMESPACE,
    connect,
    wait_until_leases_expire,
    write_with_release,
)
from tests.support.eventually import eventually, eventually_sync

pytestmark = pytest.mark.full

SERVE = "import sys, stored_app; stored_app.make_agent('old').run(sys.argv[1], namespace='shop')"


@contextmanager
def released_agent(commit: str, folder: Path, url: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(release_python("-c", SERVE, url), env=unpack_release(commit, folder)) as process:
        try:
            yield process
        finally:
            process.kill()


def kill_migration_when(url: str, ready: Any) -> None:
    command = [sys.executable, "-m", "streammesh", "-u", url, "-N", NAMESPACE, "migrate", "--yes", "--quiet"]
    with subprocess.Popen(command) as process:
        while not ready():
            assert process.poll() is None, "the migration ended before it could be killed"
            time.sleep(0.001)
        process.kill()
    assert process.returncode == -signal.SIGKILL


@pytest.mark.slow
@pytest.mark.timeout(1200)
async def test_large_mesh_is_migrated_although_migrate_is_killed_three_times(url: str, tmp_path: Path) -> None:
    tasks, runs = 100_000, 1_000
    write_with_release("02012eb2", tmp_path / "release", url, 4, tasks, runs)
    wait_until_leases_expire(url)
    with connect(url) as client:
        ask = client.execute_command

        def converted() -> int:
            """How many of a sample of the task records in shard 1 have been renamed."""
            return before - int(ask("EXISTS", *sample))

        sample = [f"{{shop.1}}:task:bulk-{number}" for number in range(2000)]
        before = int(ask("EXISTS", *sample))
        kill_migration_when(url, lambda: ask("HGET", "{shop}:meta", "migration") == "queues")
        kill_migration_when(url, lambda: converted() > before / 4)
        kill_migration_when(url, lambda: converted() > before * 3 / 4)
    await asyncio.to_thread(Cli(url, NAMESPACE).ok, "migrate", "--yes")

    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        listed = await mesh.runs("parked", "parked", limit=2 * runs)
        assert {run.id for run in listed} >= {f"bulk-{number}" for number in range(runs)}
        await asyncio.gather(*(mesh.run(f"bulk-{number}").signal("go", number) for number in range(runs)))

    async def check_bulk(mesh: Mesh) -> None:
        for number in range(runs):
            assert await mesh.run(f"bulk-{number}").result(600) == 3 * number
        for first in range(0, tasks, 5000):
            numbers = range(first, first + 5000)
            reads = [("HMGET", mesh.keys.task(f"bulk-{number}"), "result", "attempt") for number in numbers]
            expected = [[str(2 * number), "1"] for number in numbers]

            async def finished_once(reads: Any = reads, expected: Any = expected) -> bool:
                return bool(await mesh.store.commands(reads) == expected)

            await eventually(finished_once, timeout=600)

    await finish(url, time.time() * 1000, check_bulk)


@pytest.mark.costly
def test_agent_using_the_old_key_layout_blocks_the_migration_and_cannot_rejoin_afterwards(
    url: str, tmp_path: Path
) -> None:
    cli = Cli(url, NAMESPACE)
    with released_agent("02012eb2", tmp_path / "release", url) as agent, connect(url) as client:
        eventually_sync(lambda: client.execute_command("ZCARD", "{shop}:agents"))
        assert cli("migrate", "--yes").code == 6
        agent.send_signal(signal.SIGSTOP)
        wait_until_leases_expire(url)
        cli.ok("migrate", "--yes")
        agent.send_signal(signal.SIGCONT)
        agent.wait(30)
        assert client.execute_command("ZCARD", "{shop}:agents") == 0


@pytest.mark.costly
async def test_doctor_reports_an_agent_that_is_too_old_to_report_its_version(url: str, tmp_path: Path) -> None:
    cli = Cli(url, NAMESPACE)
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        with released_agent("a1d1212c", tmp_path / "release", url):
            [old] = await eventually(mesh.agents)
            assert "<0.4" in (await asyncio.to_thread(cli.ok, "agents", "ls")).out
            assert (await asyncio.to_thread(cli.ok, "agents", "ls", "--json")).json["version"] is None
            assert f"{old.id} runs a release before 0.4.0" in (await asyncio.to_thread(cli, "doctor")).out


@pytest.mark.costly
async def test_agents_of_the_previous_and_the_current_release_serve_one_mesh(url: str, tmp_path: Path) -> None:
    waiting = ("steps", "concurrent", "failed-undo", "again", "parked-parent")
    workflows = (*waiting, "decisions", "saga", "parent", "busy")
    expected = RUNS | {"parked-parent": [1, 4]}

    async def agents(mesh: Mesh, count: int) -> None:
        async def alive() -> bool:
            return len(await mesh.agents()) == count

        await eventually(alive)

    async def start(mesh: Mesh, batch: str) -> None:
        for workflow in workflows:
            await mesh.start(workflow, id=f"{workflow}-{batch}")

        async def parked() -> bool:
            heads = [await mesh.run(f"{workflow}-{batch}").head() for workflow in waiting]
            return all(head.state == "parked" and head.fields.get("waits") == '["go"]' for head in heads)

        await eventually(parked)

    async def complete(mesh: Mesh, batch: str) -> None:
        for workflow in waiting:
            await mesh.run(f"{workflow}-{batch}").signal("go")
        results = {workflow: await mesh.run(f"{workflow}-{batch}").result(30) for workflow in workflows}
        assert results == {workflow: expected[workflow] for workflow in workflows}

    async with Mesh.connect(url, namespace=NAMESPACE, shards=3) as mesh:
        async with serving(mesh):
            await start(mesh, "main")
        with released_agent(PREVIOUS_RELEASE, tmp_path / "release", url) as old:
            await agents(mesh, 1)
            await complete(mesh, "main")
            await start(mesh, "old")
            async with serving(mesh):
                await agents(mesh, 2)
                for batch in "abcde":
                    await start(mesh, batch)
                for batch in "abcde":
                    await complete(mesh, batch)
                tasks = await asyncio.gather(*(mesh.enqueue("later", value=number) for number in range(2000)))
                assert [await task.result(60) for task in tasks] == list(range(0, 4000, 2))
                records = [await task.record() for task in tasks]
                assert {record.agent.partition(".")[0] for record in records} == {"old", "new"}
                assert (await mesh.vote("Which drink?", ["tea", "coffee"], quorum=2)).ballots == 2

                # Main takes over from an agent of the release that is killed in the middle of its work.
                tasks = await asyncio.gather(*(mesh.enqueue("later", value=number) for number in range(2000)))
                old.kill()
                assert [await task.result(60) for task in tasks] == list(range(0, 4000, 2))
                await agents(mesh, 1)
                await complete(mesh, "old")
