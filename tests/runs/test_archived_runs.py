"""A handle opens a run that is only in the archive."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from streammesh import Mesh, sync
from streammesh.errors import InvalidPayload, RunCancelled, RunConflict, RunFailed, RunNotFound, StorageUnavailable
from tests.support.archived_runs import LARGE, make_agent, move_to_archive
from tests.support.serving import Serve


@pytest.fixture
async def mesh(url: str, namespace: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Mesh]:
    (tmp_path / "storage").mkdir()
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", (tmp_path / "storage").as_uri())
    async with Mesh.connect(url, namespace=namespace) as client:
        yield client


@pytest.mark.parametrize("size", [3, LARGE])
async def test_archived_run_has_its_result_record_and_history_and_can_be_forked(
    mesh: Mesh, serve: Serve, size: int
) -> None:
    await serve(make_agent())
    live = await mesh.start("report", {"text": "x" * size}, id="r-1")
    result, history = await live.result(20), await live.history()
    await move_to_archive(mesh, "r-1")

    run = mesh.run("r-1")
    assert await run.result(0) == result
    assert await run.history() == history
    assert ((await run.head()).state, (await run.head()).from_archive) == ("succeeded", True)
    assert (await run.signal("more"), await run.terminate()) == ("closed", "closed succeeded")
    with pytest.raises(RunConflict, match="different ID"):
        await run.fork("echo.1", "r-1")
    fork = await run.fork("echo.1", "r-2")
    assert await fork.result(20) == result


async def test_failed_and_cancelled_runs_raise_their_errors(mesh: Mesh, serve: Serve) -> None:
    await serve(make_agent())
    with pytest.raises(RunFailed) as live:
        await (await mesh.start("report", {"text": "x", "fail": True}, id="failed")).result(20)
    await (await mesh.start("report", {"text": "x", "signal": True}, id="cancelled")).terminate()
    for id in ("failed", "cancelled"):
        await move_to_archive(mesh, id)

    with pytest.raises(RunFailed) as archived:
        await mesh.run("failed").result(0)
    assert (str(archived.value), vars(archived.value)) == (str(live.value), vars(live.value))
    with pytest.raises(RunCancelled):
        await mesh.run("cancelled").result(0)
    with pytest.raises(RunConflict, match="streammesh run fork failed"):
        await mesh.run("failed").retry()

    def read_blocking() -> str:
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            with pytest.raises(RunFailed):
                client.run("failed").result(0)
            return client.run("failed").history()[-1]["what"]

    assert await asyncio.to_thread(read_blocking) == "end"


async def test_redis_takes_precedence_and_a_storage_outage_is_not_run_not_found(mesh: Mesh, tmp_path: Path) -> None:
    for id in ("old", "reused"):
        await (await mesh.start("report", {"text": "first"}, id=id)).terminate()
        await move_to_archive(mesh, id)
    await mesh.start("report", {"text": "second"}, id="reused")
    with pytest.raises(RunNotFound, match="the archive in"):
        await mesh.run("unknown").head()
    assert await mesh.run("unknown").history() == []

    (file,) = tmp_path.glob("storage/*/runs/old*/*.jsonl")
    file.write_bytes(file.read_bytes()[:-20])
    with pytest.raises(InvalidPayload, match="damaged"):
        await mesh.run("old").head()

    (tmp_path / "storage").rename(tmp_path / "unmounted")
    assert (await mesh.run("reused").history())[0]["input"] == {"text": "second"}
    old = mesh.run("old")
    for read in (old.result, old.head, old.history, lambda: old.fork("echo.0")):
        with pytest.raises(StorageUnavailable):
            await read()
