"""A handle opens a run that is only in the archive."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from streammesh import Mesh, sync
from streammesh.errors import (
    InvalidPayload,
    ResultTimeout,
    RunCancelled,
    RunConflict,
    RunFailed,
    RunNotFound,
    StorageUnavailable,
)
from streammesh.inspection import large_value_sizes
from streammesh.inspection.large_value_sizes import ArchivedValue, fetched, sized_run
from tests.support.archived_runs import LARGE, make_agent, move_to_archive
from tests.support.serving import Serve


@pytest.fixture
async def mesh(url: str, namespace: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Mesh]:
    (tmp_path / "storage").mkdir()
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", (tmp_path / "storage").as_uri())
    async with Mesh.connect(url, namespace=namespace) as client:
        yield client


@pytest.mark.parametrize("size", [3, LARGE])
async def test_archived_run_keeps_its_result_and_history_and_can_be_forked(mesh: Mesh, serve: Serve, size: int) -> None:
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


async def test_getting_the_result_of_an_archived_run_raises_if_the_run_failed_or_was_cancelled(
    mesh: Mesh, serve: Serve
) -> None:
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


async def test_run_lookup_tries_redis_first_and_raises_storage_unavailable_if_the_archive_is_down(
    mesh: Mesh, tmp_path: Path
) -> None:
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
        await mesh.run("old").history()

    (tmp_path / "storage").rename(tmp_path / "unmounted")
    assert (await mesh.run("reused").history())[0]["input"] == {"text": "second"}
    old = mesh.run("old")
    for read in (old.result, old.head, old.history, lambda: old.fork("echo.0")):
        with pytest.raises(StorageUnavailable):
            await read()


async def test_archived_run_needs_only_its_header_line_for_result_status_signal_and_stream_calls(
    mesh: Mesh, serve: Serve, tmp_path: Path
) -> None:
    await serve(make_agent())
    await (await mesh.start("report", {"text": "x"}, id="old")).result(20)
    await move_to_archive(mesh, "old")
    (file,) = tmp_path.glob("storage/*/runs/old/*.jsonl")
    file.write_bytes(file.read_bytes().partition(b"\n")[0] + b"\ndamaged")
    run = mesh.run("old")
    assert (await run.result(0), await run.status(), await run.signal("more")) == ("x!", {}, "closed")
    assert [part async for part in run.stream()] == []
    with pytest.raises(RunNotFound):
        await anext(mesh.run("unknown").stream())


async def test_waiting_for_a_run_result_or_update_times_out_if_the_archive_storage_hangs(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def silent(folder: str) -> AsyncIterator[Any]:
        yield await asyncio.Event().wait()

    monkeypatch.setattr(mesh.store.external, "list", silent)
    monkeypatch.setattr("streammesh.runs.handle.LOOKUP_TIMEOUT_S", 0.01)
    for read in (mesh.run("old").result(0.1), mesh.run("old").update("approve", timeout=0.1)):
        with pytest.raises(ResultTimeout, match="the archive did not answer"):
            await asyncio.wait_for(read, 30)


@pytest.mark.parametrize("archived", [True, False])
async def test_history_is_complete_or_empty_if_the_run_expires_from_redis_during_the_read(
    mesh: Mesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, archived: bool
) -> None:
    run = await mesh.start("report", {"text": "x" * LARGE}, id="old")
    await run.terminate()
    history, fill = await run.history(), mesh.journal.values.fill

    async def expire_first(records: Any) -> None:
        monkeypatch.setattr(mesh.journal.values, "fill", fill)
        await move_to_archive(mesh, "old")
        for path in tmp_path.glob("storage/*/values/*" if archived else "storage/*/[rv]*/**/*.json*"):
            path.unlink()
        await fill(records)

    monkeypatch.setattr(mesh.journal.values, "fill", expire_first)
    assert await run.history() == (history if archived else [])


async def test_archived_journal_values_beyond_the_size_limit_are_loaded_on_demand(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_value_sizes, "KEPT_BYTES", 5000)
    payloads = [f"é{n}" * 1000 for n in range(5)]
    await (await mesh.start("unserved", id="old", signals=[("page", text) for text in payloads])).terminate()
    await move_to_archive(mesh, "old")
    shown = [record["payload"] for record in (await sized_run(mesh.journal, "old"))[1][1:-1]]
    assert [isinstance(value, ArchivedValue) for value in shown] == [False, False, True, True, True]
    assert [await fetched(mesh.journal.values, value) for value in shown] == payloads
