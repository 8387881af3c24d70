"""No process needs memory in proportion to a whole run: not to archive it, to read it or to wake many such runs."""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from streammesh import Mesh
from tests.support.driven_archive import waiting

pytestmark = pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="not applicable: needs Linux's /proc")

MIB = 1024 * 1024
APP = """
from streammesh import Agent, Run

agent = Agent("reader")

@agent.workflow("read")
async def read(run: Run, text: str) -> int:
    await run.signal("go")
    return len(text)
"""
#: Runs the command line, and prints the process's peak memory in KiB. `ru_maxrss` would include that of its parent.
MEASURED = """
import sys
from pathlib import Path
from streammesh.cli import run

code = run(sys.argv[1:])
print(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0], file=sys.stderr)
sys.exit(code)
"""


@pytest.fixture
async def mesh(url: str, namespace: str, storage_url: str, tmp_path: Path) -> AsyncIterator[Mesh]:
    (tmp_path / "reader.py").write_text(APP)
    async with Mesh.connect(url, namespace=namespace, storage=storage_url) as mesh:
        yield mesh
        for key in await mesh.store.command("KEYS", f"{{{namespace}}}:*"):
            await mesh.store.command("UNLINK", key)
        for path in tmp_path.glob("storage/**/*.jsonl"):
            path.unlink()


async def peak_mb(mesh: Mesh, folder: Path, *words: str) -> int:
    """Run a command in a new process, and return its peak memory."""
    settings = {"REDIS_URL": mesh.url, "NAMESPACE": mesh.namespace, "STORAGE_URL": mesh.store.external.url}
    done = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-c", MEASURED, *words],
        env=os.environ | {f"STREAMMESH_{name}": value for name, value in settings.items()},
        cwd=folder,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-2000:]
    return int(done.stderr.split()[-1]) * 1024 // 10**6


async def finish_run(mesh: Mesh, id: str, count: int, size: int) -> None:
    """Finish a run whose journal has ``count`` values of ``size`` bytes. No agent has to hold them."""
    run = await mesh.start("unserved", id=id, retention=600)
    if size > MIB:
        for n in range(count):
            await run.signal("page", f"page {n:04} " * (size // 10))
    else:
        # A run accepts only a few megabytes of signals.
        for n in range(1, count + 1):
            record = f'{{"what":"signal","name":"page","payload":"{"x" * size}"}}'
            if len(record) > 16384:
                await mesh.store.command("HSET", mesh.keys.large(id), n, record)
                record = f'{{"what":"signal","name":"page","large":{n},"bytes":{len(record)}}}'
            await mesh.store.command("RPUSH", mesh.keys.journal(id), record)
    await run.terminate()
    await mesh.store.command("HSET", mesh.keys.run(id), "state", "succeeded", "result", count)
    await mesh.store.command("ZADD", mesh.keys.archive_queue(), 1, id)
    await mesh.store.command("HSET", mesh.keys.run(id), "archive", 0)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("storage_url", ["directory", "s3", "postgres"], indirect=True)
@pytest.mark.parametrize(
    ("runs", "count", "size", "limit"),
    [
        pytest.param(1, 70, 2 * MIB, 140, id="140 MiB"),
        pytest.param(1, 103, 10 * MIB, 256, id="1 GiB"),
        pytest.param(1, 400, MIB - 10, 256, id="records of 1 MiB"),
        pytest.param(16, 1500, 16_000, 256, id="a batch of long journals"),
    ],
)
async def test_a_large_run_is_archived_and_read_in_bounded_memory(
    mesh: Mesh, tmp_path: Path, runs: int, count: int, size: int, limit: int
) -> None:
    for n in range(runs):
        await finish_run(mesh, f"big-{n}", count, size)
    peaks = {"agent": await peak_mb(mesh, tmp_path, "agent", "--app", "reader:agent", "--burst")}
    assert (await waiting(mesh), (await mesh.run("big-0").head()).from_archive) == (0, True)
    assert sum([found.size async for found in mesh.store.external.list("runs")]) > runs * count * size * 0.99
    for view in ("wait", "show", "export", *(("history", "history --json") if limit == 256 else ())):
        peaks[view] = await peak_mb(mesh, tmp_path, "run", *view.split(), "big-0")
    logging.getLogger(__name__).warning("peak memory in MB: %s", peaks)
    assert max(peaks.values()) < limit, peaks


@pytest.mark.slow
@pytest.mark.timeout(1800)
async def test_sixty_runs_with_large_inputs_wake_in_bounded_memory(mesh: Mesh, tmp_path: Path) -> None:
    runs = [await mesh.start("read", text=f"text {n:04} " * MIB) for n in range(60)]
    peaks = [await peak_mb(mesh, tmp_path, "agent", "--app", "reader:agent", "--burst")]
    for run in runs:
        await run.signal("go")
    peaks.append(await peak_mb(mesh, tmp_path, "agent", "--app", "reader:agent", "--burst"))
    assert await mesh.results(runs, timeout=0) == [10 * MIB] * 60
    logging.getLogger(__name__).warning("peak memory in MB: %s", peaks)
    assert max(peaks) < 256, peaks
