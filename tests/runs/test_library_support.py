"""The API for framework adapters: library steps, sections, `current_run` and chunks from local steps."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import pytest

from streammesh import Agent, Chunk, Mesh, Restarted, Run, current_run
from streammesh.errors import RunFailed, StepFailed
from streammesh.testing import assert_replays
from tests.support.library import reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

tenant: ContextVar[str] = ContextVar("tenant", default="none")


def agent_with(workflow: Callable[..., Any]) -> Agent:
    agent = Agent("worker")
    agent.workflow("job")(workflow)
    return agent


def shown(item: Chunk | Restarted) -> tuple[str, Any]:
    return item.step, item.value if isinstance(item, Chunk) else Restarted


async def one() -> int:
    return 1


async def test_library_step_runs_once_and_does_not_copy_its_arguments(mesh: Mesh, serve: Serve) -> None:
    calls: list[Any] = []

    async def job(run: Run) -> Any:
        tenant.set("acme")
        history = ["hello"]

        async def request() -> Any:
            calls.append((history is expected, current_run()))
            return (tenant.get(), 2)

        expected = history
        assert current_run() is run
        results = [await run.library_step("request", request, inherit_context=inherit) for inherit in (True, False)]
        await run.signal("go")
        return results

    await serve(agent_with(job))
    handle = await mesh.start("job")
    await reaches(handle, "parked")
    await handle.signal("go")
    assert await handle.result(20) == [["acme", 2], ["none", 2]]
    assert calls == [(True, None)] * 2
    assert current_run() is None


@pytest.mark.parametrize(
    ("error_data", "data"), [(lambda error: {"status": error.args[0]}, {"status": 503}), (lambda _: object(), None)]
)
async def test_error_data_of_a_library_step_is_the_same_in_a_replay(
    mesh: Mesh, serve: Serve, error_data: Any, data: Any
) -> None:
    seen = []

    async def fail() -> None:
        raise OSError(503)

    async def job(run: Run) -> None:
        try:
            await run.library_step("request", fail, error_data=error_data)
        except StepFailed as error:
            seen.append((error.error_type, error.data))
        await run.signal("go")

    await serve(agent_with(job))
    handle = await mesh.start("job")
    await reaches(handle, "parked")
    await handle.signal("go")
    await handle.result(20)
    assert seen == [("OSError", data)] * 2


async def test_replay_of_a_section_block_tolerates_added_asyncio_tasks_but_detects_a_changed_fingerprint(
    mesh: Mesh, serve: Serve
) -> None:
    def version(extra_tasks: int, model: str) -> Agent:
        async def job(run: Run) -> None:
            with run.section("support"):
                for _ in range(extra_tasks):
                    await asyncio.create_task(asyncio.sleep(0))
                await asyncio.create_task(run.library_step("request", one, fingerprint=model))
            await run.step(one)
            with run.section("support"):
                await asyncio.gather(run.step(one), run.sleep(0.001))

        return agent_with(job)

    await serve(version(0, "small"))
    handle = await mesh.start("job")
    await handle.result(20)
    journal = await handle.history()
    paths = {record["path"] for record in journal if "path" in record}
    assert paths == {"support:request.0", "one.0", "support:one.0", "support:timer.0"}
    assert_replays(version(2, "small"), journal, id=handle.id)
    with pytest.raises(pytest.fail.Exception, match=r"support:request\.0"):
        assert_replays(version(0, "large"), journal, id=handle.id)


@pytest.mark.parametrize("name", ["", "0.1", "c2", "two words"])
async def test_invalid_section_name_fails_the_run(mesh: Mesh, serve: Serve, name: str) -> None:
    async def job(run: Run) -> None:
        with run.section(name):
            pass

    await serve(agent_with(job))
    with pytest.raises(RunFailed, match="invalid section name"):
        await (await mesh.start("job")).result(20)


async def test_compensation_starts_only_after_a_cancelled_call_in_a_run_section_block_has_ended(
    mesh: Mesh, serve: Serve
) -> None:
    events: list[str] = []
    started = asyncio.Event()

    async def job(run: Run) -> None:
        async def book() -> None:
            async with run.saga() as saga:
                saga.undo("refund")
                with run.section("support"):
                    await asyncio.gather(run.call("charge"))

        booking = asyncio.create_task(book())
        await run.signal("stop")
        booking.cancel()
        await asyncio.wait([booking])

    agent = agent_with(job)

    @agent.capability("charge")
    async def charge() -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            events.append("charge ended")

    @agent.capability("refund")
    async def refund() -> None:
        events.append("refund")

    await serve(agent)
    handle = await mesh.start("job")
    await started.wait()
    await handle.signal("stop")
    await handle.result(20)
    assert events == ["charge ended", "refund"]
    assert "patched/undo-after-calls" in [record.get("path") for record in await handle.history()]


async def test_to_thread_in_a_run_section_block_raises_unless_inline_threads_is_set(mesh: Mesh, serve: Serve) -> None:
    async def job(run: Run) -> bool:
        with run.section("graph"), pytest.raises(RuntimeError, match="cannot use threads or executors"):
            await asyncio.to_thread(int)
        with run.section("graph", inline_threads=True):
            with pytest.raises(ZeroDivisionError):
                await asyncio.to_thread(divmod, 1, 0)
            return await asyncio.create_task(asyncio.to_thread(threading.get_ident)) == threading.get_ident()

    await serve(agent_with(job))
    assert await (await mesh.start("job")).result(20)


async def test_asyncio_wait_in_a_section_orders_eager_tasks_deterministically(mesh: Mesh, serve: Serve) -> None:
    eager = {"eager_start": True} if sys.version_info >= (3, 12) else {}

    async def job(run: Run) -> list[int]:
        async def node(number: int) -> int:
            await run.library_step("node", one)
            await run.signal("go")
            return number

        with run.section("graph"):
            loop = asyncio.get_running_loop()
            done, _ = await asyncio.wait([asyncio.Task(node(number), loop=loop, **eager) for number in range(12)])
        return [task.result() for task in done]

    await serve(agent_with(job))
    handle = await mesh.start("job")
    await reaches(handle, "parked")
    for _ in range(12):
        await handle.signal("go")
    assert await handle.result(20) == list(range(12))


async def test_step_output_streams_while_the_step_runs_and_a_failed_attempt_adds_a_restart_marker(
    mesh: Mesh, serve: Serve
) -> None:
    read, attempts = threading.Event(), iter([False, True])

    def first_attempt_fails() -> None:
        assert read.wait(30)
        if not next(attempts):
            raise OSError("the connection was reset")

    async def job(run: Run) -> None:
        def write() -> None:
            run.emit("Hel")
            first_attempt_fails()
            run.emit("lo")

        async def fail() -> None:
            run.emit("void")
            raise OSError

        await run.step(write, retries=1)
        with pytest.raises(StepFailed):
            await run.library_step("request", fail)
        await run.signal("go")
        run.emit("end")

    await serve(agent_with(job))
    handle = await mesh.start("job")
    items = []
    async for item in handle.stream():
        items.append(shown(item))
        read.set()
        if items[-1] == ("request.0", Restarted):
            await reaches(handle, "parked")
            await handle.signal("go")
    assert items == [
        *[("write.0", value) for value in ("Hel", Restarted, "Hel", "lo")],
        *[("request.0", "void"), ("request.0", Restarted), ("", "end")],
    ]


async def test_step_after_continue_as_new_emits_no_stream_restart_marker(mesh: Mesh, serve: Serve) -> None:
    async def job(run: Run, left: int) -> None:
        async def write() -> None:
            run.emit(left)

        await run.library_step("write", write)
        if left:
            run.continue_as_new(left=left - 1)

    await serve(agent_with(job))
    handle = await mesh.start("job", left=1)
    assert [shown(item) async for item in handle.stream()] == [("write.0", 1), ("write.0", 0)]
