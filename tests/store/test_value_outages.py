"""While the storage is unavailable, small work continues, callers keep their deadlines, and no work runs twice."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, sync
from streammesh.agent.claiming import storage_waits
from streammesh.agent.runs import run_executor
from streammesh.errors import (
    InvalidPayload,
    LargeValueMissing,
    MeshError,
    ResultTimeout,
    StorageNotConfigured,
    StorageUnavailable,
    TaskCancelled,
)
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.inspection.task_explain import TaskExplainer
from streammesh.store.storage import large_values
from streammesh.store.storage.external_storage import DirectoryStorage
from streammesh.testing import working
from tests.support.eventually import eventually
from tests.support.large_values_app import text_of
from tests.support.value_lifetimes import remaining

TEXT = text_of(1.1)
WAIT = 30


class Outage:
    """Breaks calls for values in every directory storage. ``modes`` maps a method to 'fail', 'hang' or 'slow'."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.modes: dict[str, str] = {}
        #: If set, only the keys that contain this text are broken.
        self.only = ""
        self.broken = Counter[str]()
        for name in ("put", "read", "delete"):
            monkeypatch.setattr(DirectoryStorage, name, self._breaking(name, getattr(DirectoryStorage, name)))

    def _breaking(self, name: str, method: Any) -> Any:
        async def call(storage: DirectoryStorage, key: str, *args: Any, **options: Any) -> Any:
            mode = self.modes.get(name) if "values/" in key and self.only in key else None
            self.broken[name] += bool(mode)
            if mode == "fail":
                raise StorageUnavailable("the storage is broken")
            if mode == "hang":
                await asyncio.Event().wait()
            found = await method(storage, key, *args, **options)
            return _slowly(found) if mode == "slow" else found

        return call


async def _slowly(blocks: AsyncGenerator[bytes, None]) -> AsyncGenerator[bytes, None]:
    async with aclosing(blocks):
        data = b"".join([block async for block in blocks])
    for at in range(0, len(data), 10_000):
        await asyncio.sleep(0.03)
        yield data[at : at + 10_000]


@pytest.fixture
def outage(directory_url: str, monkeypatch: pytest.MonkeyPatch) -> Outage:
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", directory_url)
    monkeypatch.setattr(storage_waits, "FREE_SLOT_AFTER_S", 0.05)
    monkeypatch.setattr(storage_waits, "MAX_WAITING_BYTES", 3 * 2**20)
    monkeypatch.setattr(run_executor, "STORAGE_RETRY_DELAY_S", (0.2, 0.3))
    monkeypatch.setattr("streammesh.agent.assembly.MAX_ACTIVE_RUNS", 2)
    return Outage(monkeypatch)


@pytest.fixture
async def mesh(outage: Outage, url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        yield mesh


def press(calls: Counter[int], **options: Any) -> Agent:
    agent = Agent("press", slots=2, **options)

    @agent.capability("write", retries=0)
    async def write(number: int = 0) -> str:
        calls[number] += 1
        return TEXT

    @agent.capability("measure", retries=0)
    async def measure(text: str = "") -> int:
        return len(text)

    @agent.workflow("write")
    async def writing(run: Run, number: int = 0) -> str:
        return await run.step(write, number)

    @agent.workflow("measure")
    async def measuring(run: Run, text: str = "") -> int:
        return len(text)

    return agent


async def begin(mesh: Mesh, kind: str, name: str, **fields: Any) -> Any:
    return await (mesh.enqueue(name, fields) if kind == "task" else mesh.start(name, fields))


async def explained(mesh: Mesh, kind: str, id: str) -> str:
    explainer: Any = TaskExplainer if kind == "task" else RunExplainer
    return str((await explainer(mesh.store, mesh.keys).explain(id)).text)


def waiting(agent: Agent, kind: str) -> storage_waits.StorageWaits:
    assert agent.serving
    claimer = agent.serving.parts.tasks if kind == "task" else agent.serving.parts.runs
    assert claimer
    return claimer.settler.storage_waits


@pytest.mark.parametrize("kind", ["task", "run"])
async def test_work_with_small_results_continues_while_large_results_cannot_be_uploaded(
    mesh: Mesh, outage: Outage, kind: str
) -> None:
    agent = press(calls := Counter[int]())
    outage.modes["put"] = "fail"
    async with working(mesh, agent):
        large = [await begin(mesh, kind, "write", number=number) for number in range(10)]
        await eventually(lambda: waiting(agent, kind).withheld)
        for _ in range(5):
            assert await (await begin(mesh, kind, "measure")).result(timeout=WAIT) == 0

        async def is_explained() -> bool:
            return "check the storage" in await explained(mesh, kind, large[0].id)

        await eventually(is_explained)
        # Three results reach the limit, and the other slot may have been in use by then.
        assert 3 <= len(calls) <= 4
        outage.modes.clear()
        assert [await handle.result(timeout=WAIT) == TEXT for handle in large] == [True] * 10
        assert agent.serving
        slots = [claimer.slots for claimer in agent.serving.parts.claimers]
        await eventually(lambda: all(pool.open == pool.count for pool in slots))
    assert calls == Counter(range(10))


async def test_task_sent_to_a_specific_agent_is_deferred_while_too_many_results_await_upload(
    mesh: Mesh, outage: Outage
) -> None:
    agent = press(calls := Counter[int]())
    outage.modes["put"] = "fail"
    async with working(mesh, agent):
        assert agent.serving
        tasks = [await mesh.enqueue("write", number=number, to=agent.serving.id) for number in range(6)]

        async def deferred() -> bool:
            return "wait for the storage" in (await tasks[-1].record()).error

        await eventually(deferred)
        assert len(calls) <= 4
        outage.modes.clear()
        assert [await task.result(timeout=WAIT) == TEXT for task in tasks] == [True] * 6
    assert calls == Counter(range(6))


async def test_work_whose_result_awaits_upload_can_be_cancelled_and_is_requeued_by_a_drain(
    mesh: Mesh, outage: Outage
) -> None:
    agent = press(Counter(), grace=0.1)
    outage.modes["put"] = "fail"
    async with working(mesh, agent):
        tasks, runs = [[await begin(mesh, kind, "write") for _ in range(2)] for kind in ("task", "run")]
        await eventually(lambda: [len(waiting(agent, kind).claims) for kind in ("task", "run")] == [2, 2])
        await tasks[0].cancel()
        await runs[0].terminate()
        with pytest.raises(TaskCancelled):
            await tasks[0].result(timeout=WAIT)
        await eventually(lambda: [len(waiting(agent, kind).claims) for kind in ("task", "run")] == [1, 1])
    assert [(await tasks[1].record()).state, (await runs[1].head()).state] == ["queued", "queued"]


@pytest.mark.parametrize("kind", ["task", "run"])
async def test_large_inputs_that_cannot_be_downloaded_do_not_block_work_with_small_inputs(
    mesh: Mesh, outage: Outage, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(large_values, "AGENT_READ_PATIENCE_S", 1.0)
    text = "x" * 2**20
    large = [await begin(mesh, kind, "measure", text=text) for _ in range(20)]
    small = await begin(mesh, kind, "measure")
    outage.modes["read"] = "fail"
    async with working(mesh, press(Counter())):
        assert await small.result(timeout=WAIT) == 0
        # A read that waits for its whole patience makes five calls.
        assert 0 < outage.broken["read"] < 2 * len(large)
        outage.modes.clear()
        assert [await handle.result(timeout=WAIT) for handle in large] == [len(text)] * 20


async def test_running_step_is_not_repeated_if_a_large_signal_payload_cannot_be_downloaded(
    mesh: Mesh, outage: Outage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_values, "AGENT_READ_PATIENCE_S", 0.0)
    agent, calls, finish = Agent("press"), list[int](), asyncio.Event()

    async def charge() -> None:
        calls.append(1)
        await finish.wait()

    @agent.workflow("book")
    async def book(run: Run) -> bool:
        await run.step(charge)
        return bool(await run.signal("text") == TEXT)

    async with working(mesh, agent):
        run = await mesh.start("book")
        await eventually(lambda: calls)
        outage.modes["read"] = "fail"
        await run.signal("text", TEXT)
        await eventually(lambda: outage.broken["read"] >= 2)
        finish.set()
        outage.modes.clear()
        assert await run.result(timeout=WAIT)
    assert calls == [1]


async def test_failure_to_delete_one_large_value_does_not_stop_deletion_of_the_others(
    mesh: Mesh, outage: Outage
) -> None:
    for _ in range(3):
        await mesh.queue.values.release(await mesh.queue.values.stored(b'"%s"' % (b"x" * 2**20), 0))
    outage.only, outage.modes["delete"] = min(await mesh.store.command("ZRANGE", mesh.keys.values(0), 0, -1)), "fail"
    with pytest.raises(StorageUnavailable):
        await remaining(mesh)
    assert await mesh.store.command("ZRANGE", mesh.keys.values(0), 0, -1) == [outage.only]
    outage.modes.clear()
    assert await remaining(mesh) == []


async def test_result_and_call_raise_result_timeout_if_the_storage_hangs(
    mesh: Mesh, outage: Outage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_values, "STALLED_AFTER_S", 0.1)

    def blocking(id: str) -> None:
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace, patience=600) as client:
            with pytest.raises(ResultTimeout, match="has finished, but its result"):
                client.task(id).result(0.1)
            with pytest.raises(ResultTimeout, match="or the storage at"):
                client.call("measure", text=TEXT, timeout=0.3)
            assert client.task(id).record(large_values=False).state == "succeeded"

    async with working(mesh, press(Counter())):
        task, run = await mesh.enqueue("write"), await mesh.start("write")
        assert [await handle.result(timeout=WAIT) == TEXT for handle in (task, run)] == [True, True]
    outage.modes |= {"read": "hang", "put": "hang"}
    for handle in (task, run):
        with pytest.raises(ResultTimeout, match="has finished, but its result"):
            await handle.result(timeout=0.1)
    await asyncio.to_thread(blocking, task.id)


async def test_result_timeout_does_not_abort_a_download_that_is_making_progress(
    mesh: Mesh, outage: Outage, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with working(mesh, press(Counter())):
        task = await mesh.enqueue("write")
        await task.result(timeout=WAIT)
    monkeypatch.setattr(large_values, "STALLED_AFTER_S", 1.5)
    outage.modes["read"] = "slow"
    assert await task.result(timeout=0) == TEXT


async def test_reading_an_unloaded_large_payload_from_a_task_record_raises_an_error_that_suggests_a_fix(
    mesh: Mesh, outage: Outage, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = await mesh.enqueue("measure", text=TEXT)
    outage.modes["read"] = "fail"
    record = await task.record(large_values=False)
    assert (record.state, outage.broken["read"]) == ("queued", 0)
    with pytest.raises(MeshError, match=r"read it with Task.record\(\)"):
        _ = record.payload
    outage.modes.clear()
    monkeypatch.delenv("STREAMMESH_STORAGE_URL")
    async with Mesh.connect(mesh.url, namespace=mesh.namespace) as bare:
        record = await bare.task(task.id).record()
    with pytest.raises(StorageNotConfigured, match="set STREAMMESH_STORAGE_URL"):
        _ = record.payload
    assert mesh.store.external
    (found,) = [found async for found in mesh.store.external.list("values")]
    await mesh.store.external.delete(found.key)
    record = await task.record()
    with pytest.raises(LargeValueMissing, match="restore the value") as raised:
        _ = record.payload
    assert isinstance(raised.value, InvalidPayload)
