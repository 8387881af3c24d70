"""Values over 1 MiB: every path they take, their lifetime, and lost, corrupt or unreachable values."""

from __future__ import annotations

import asyncio
import gzip
import json
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, sync
from streammesh.errors import InvalidPayload, PayloadConflict, PayloadTooLarge, TaskDead
from streammesh.serialization import codec
from streammesh.serialization.large_reference import LargeValue
from streammesh.store.storage import large_values
from streammesh.testing import working
from tests.support.eventually import eventually
from tests.support.large_values_app import text_of
from tests.support.serving import Serve
from tests.support.value_lifetimes import expire, keys_of, reaches, remaining

TEXT = text_of(1.1)


@contextmanager
def press(mesh: Mesh) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "tests.support.large_values_app", mesh.url, mesh.namespace]
    with subprocess.Popen(command) as process:
        try:
            yield process
        finally:
            process.kill()


SLOW = pytest.mark.slow
MATRIX = [
    pytest.param("server", "redis", 1.1, marks=pytest.mark.full),
    *(
        pytest.param(topology, store, 20, marks=SLOW)
        for topology in ("server", "cluster")
        for store in ("redis", "directory", "s3")
    ),
]


@pytest.fixture
def store(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param != "redis":
        monkeypatch.setenv("STREAMMESH_STORAGE_URL", request.getfixturevalue(f"{request.param}_url"))


@pytest.mark.costly
@pytest.mark.parametrize(("topology", "store", "mib"), MATRIX, indirect=["store"])
async def test_large_value_stays_intact_across_tasks_signals_an_agent_crash_and_a_run_fork(
    request: pytest.FixtureRequest, namespace: str, tmp_path: Path, topology: str, store: None, mib: float
) -> None:
    text = text_of(mib)
    async with Mesh.connect(request.getfixturevalue(topology).url, namespace=namespace, shards=3) as mesh:
        run = await mesh.start("book", {"text": text, "marker": str(tmp_path / "crashed")}, id="book")
        await run.signal("note", text + "!")
        await run.signal("go")
        with press(mesh) as first:
            assert await asyncio.to_thread(first.wait, 120) == -signal.SIGKILL
        with press(mesh):
            assert await run.result(timeout=120) == text + "ntcs!"
            for name in ("on-loop", "in-thread", "in-process"):
                assert await mesh.call(name, text=text, timeout=120) == text + name[3]
            assert (await run.history())[0]["input"]["text"] == text + "n"
            ids = {mesh.keys.shard_of(id) == mesh.keys.shard_of("book"): id for id in map(str, range(20))}
            forks = [await run.fork("len.0", id=id) for id in ids.values()]
            # The forks must not depend on the original.
            await expire(mesh, "run:book*", "journal:book*", "large:book*", "task:*")
            assert await remaining(mesh)
            for fork in forks:
                assert await fork.result(timeout=120) == text + "ntcs!"
                assert (await fork.history())[0]["input"]["text"] == text + "n"
            await expire(mesh, "run:*", "journal:*", "large:[^~]*")
        assert await remaining(mesh) == []


async def test_dead_letter_keeps_its_large_payload_after_the_task_record_expires(mesh: Mesh, serve: Serve) -> None:
    agent, broken = Agent("press"), True

    @agent.capability("measure", retries=0)
    async def measure(text: str) -> int:
        assert not broken
        return len(text)

    await serve(agent)
    task = await mesh.enqueue("measure", text=TEXT)
    with pytest.raises(TaskDead):
        await task.result(timeout=30)
    assert (await task.record()).payload == {"text": TEXT}
    await expire(mesh, "task:*")
    assert await remaining(mesh)
    broken = False
    letter = await anext(mesh.dead.letters())
    assert json.loads(await mesh.dead.payload(letter)) == {"text": TEXT}
    await mesh.dead.replay(letter)
    assert await task.result(timeout=30) == len(TEXT)
    assert await remaining(mesh)
    await expire(mesh, "task:*")

    async def swept_by_the_agent() -> bool:
        return not await keys_of(mesh, 0, "large:~*")

    await eventually(swept_by_the_agent)


async def test_retried_run_can_still_read_its_large_step_result(mesh: Mesh, serve: Serve) -> None:
    agent, errors = Agent("press"), [ValueError("once")]

    def flaky() -> None:
        if errors:
            raise errors.pop()

    @agent.workflow("book")
    async def book(run: Run) -> str:
        text = await run.library_step("model", lambda: asyncio.sleep(0, TEXT))
        await run.step(flaky)
        return str(text)

    await serve(agent)
    run = await mesh.start("book")
    await reaches(run, "failed")
    await remaining(mesh)
    await run.retry()
    assert await run.result(timeout=30) == TEXT


async def test_duplicate_enqueues_and_abandoned_uploads_leave_no_extra_large_values(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mesh.enqueue("measure", {"text": TEXT, "n": 1}, id="a")
    kept = sorted(await remaining(mesh))
    assert not (await mesh.enqueue("measure", {"n": 1, "text": TEXT}, id="a")).created
    with pytest.raises(PayloadConflict):
        await mesh.enqueue("measure", {"text": TEXT, "n": 2}, id="a")
    assert sorted(await remaining(mesh)) == kept
    # As if the writer had crashed before it wrote the reference.
    await mesh.queue.values.put(codec.encode(TEXT, limit=2**21), 0)
    assert len(await remaining(mesh)) > len(kept)
    monkeypatch.setattr(large_values, "ABANDONED_AFTER_S", 0.0)
    assert sorted(await remaining(mesh)) == kept


async def test_large_values_work_in_batches_and_the_sync_client(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("press")

    @agent.batch("echo")
    async def echo(items: list[dict[str, str]]) -> list[str]:
        return [item["text"] for item in items]

    def call() -> Any:
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            return [task.result(timeout=30) for task in client.enqueue_many("echo", [{"text": TEXT}, {"text": "a"}])]

    await serve(agent)
    assert await asyncio.to_thread(call) == [TEXT, "a"]


async def test_payload_too_large_error_states_the_limit(mesh: Mesh) -> None:
    with pytest.raises(PayloadTooLarge, match="the limit is 67108864"):
        await mesh.enqueue("measure", text="x" * codec.MAX_VALUE_BYTES)
    assert await remaining(mesh) == []


async def test_user_json_that_looks_like_a_large_value_reference_is_passed_unchanged(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("press")

    @agent.workflow("echo")
    async def echo(run: Run, value: Any) -> Any:
        return value

    await serve(agent)
    large = LargeValue.of("0" * 23, 5, "0" * 64, "redis")
    for value in (large.text, dict(large), json.loads(large.text)):
        assert await (await mesh.start("echo", value=value)).result(timeout=30) == value


@pytest.mark.parametrize(
    ("piece", "cause"),
    [(None, "is missing"), (b"junk", "is damaged"), (gzip.compress(bytes(2**24)), "is damaged")],
    ids=["missing", "corrupt", "larger"],
)
async def test_missing_or_corrupt_large_value_makes_the_task_dead_and_the_run_stuck(
    mesh: Mesh, serve: Serve, piece: bytes | None, cause: str
) -> None:
    agent = Agent("press")

    @agent.capability("measure")
    async def measure(text: str) -> None: ...

    @agent.workflow("book")
    async def book(run: Run, text: str) -> None: ...

    task, run = await mesh.enqueue("measure", text=TEXT), await mesh.start("book", text=TEXT)
    for key in await keys_of(mesh, 0, "large:~*:pieces"):
        await mesh.store.command(*(("DEL", key) if piece is None else ("HSET", key, 0, piece)))
    await serve(agent)
    with pytest.raises(TaskDead, match=cause):
        await task.result(timeout=30)
    assert cause in (await reaches(run, "stuck")).fields["error"]
    with pytest.raises(InvalidPayload, match=cause):
        await run.history()


@pytest.fixture
async def stored_mesh(url: str, namespace: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Mesh]:
    (tmp_path / "store").mkdir()
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", (tmp_path / "store").as_uri())
    async with Mesh.connect(url, namespace=namespace) as mesh:
        yield mesh


@pytest.mark.full
async def test_task_waits_out_external_storage_outages_and_runs_only_once(
    stored_mesh: Mesh, serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(large_values, "AGENT_READ_PATIENCE_S", 0.0)
    agent, store, away, calls = Agent("press"), tmp_path / "store", tmp_path / "away", []

    @agent.capability("echo", retries=0)
    async def echo(text: str) -> str:
        calls.append(store.rename(away))
        return text

    task = await stored_mesh.enqueue("echo", text=TEXT)
    store.rename(away)
    await serve(agent)

    async def deferred() -> bool:
        return "cannot be fetched" in (await stored_mesh.queue.record(task.id)).error

    await eventually(deferred)
    away.rename(store)
    await eventually(lambda: "a large value has to wait" in caplog.text)
    away.rename(store)
    assert await task.result(timeout=30) == TEXT
    assert len(calls) == 1


@pytest.mark.parametrize("kind", ["task", "step"])
async def test_agent_keeps_retrying_a_result_upload_even_if_its_client_has_retries_disabled(
    stored_mesh: Mesh, tmp_path: Path, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    agent, store, away, calls = Agent("press"), tmp_path / "store", tmp_path / "away", []

    @agent.capability("write", retries=0)
    async def write() -> str:
        calls.append(store.rename(away))
        return TEXT

    @agent.workflow("book")
    async def book(run: Run) -> str:
        return await run.step(write)

    async with (
        Mesh.connect(stored_mesh.url, namespace=stored_mesh.namespace, patience=0) as client,
        working(client, agent),
    ):
        handle = await (stored_mesh.enqueue("write") if kind == "task" else stored_mesh.start("book"))
        await eventually(lambda: "a large value has to wait" in caplog.text)
        away.rename(store)
        assert await handle.result(timeout=30) == TEXT
    assert len(calls) == 1


@pytest.mark.full
async def test_agent_without_external_storage_leaves_large_payloads_to_other_agents(
    stored_mesh: Mesh, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def press() -> Agent:
        agent = Agent("press")

        @agent.capability("measure", retries=0)
        async def measure(text: str) -> int:
            return len(text)

        @agent.workflow("book")
        async def book(run: Run, text: str) -> int:
            return len(text)

        return agent

    async def deferred() -> bool:
        return "STREAMMESH_STORAGE_URL" in (await stored_mesh.queue.record(task.id)).error

    task, run = await stored_mesh.enqueue("measure", text=TEXT), await stored_mesh.start("book", text=TEXT)
    monkeypatch.delenv("STREAMMESH_STORAGE_URL")
    async with Mesh.connect(stored_mesh.url, namespace=stored_mesh.namespace) as bare, working(bare, press()):
        await eventually(deferred)
        await eventually(lambda: any(run.id in line and "STORAGE_URL" in line for line in caplog.messages))
    async with working(stored_mesh, press()):
        assert [await task.result(timeout=30), await run.result(timeout=30)] == [len(TEXT)] * 2


async def test_large_payload_and_result_stay_intact_if_a_concurrency_limit_moves_the_task_to_another_shard(
    url: str, namespace: str
) -> None:
    agent = Agent("press")
    agent.limit("presses", concurrency=1)

    @agent.capability("echo", limits=["presses"])
    async def echo(text: str) -> str:
        return text

    async with Mesh.connect(url, namespace=namespace, shards=3) as mesh:
        async with working(mesh, agent):
            assert await mesh.call("echo", text=TEXT, id=mesh.keys.new_id(1), timeout=30) == TEXT
        await expire(mesh, "task:work*")
        assert {key.partition("}")[0] for key in await remaining(mesh)} == {mesh.keys.prefix(1).partition("}")[0]}
