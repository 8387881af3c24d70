"""Handlers that ignore cancellation.

The attempt is still settled, the slot stays taken until the handler returns, and the agent logs it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, Retry, Run, TaskContext, TaskState, Work
from streammesh.errors import NoBids, ResultTimeout, TaskCancelled, TaskDead, TaskExpired
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.inspection.runs import run_explain
from streammesh.inspection.task_explain import TaskExplainer
from tests.agent.near_deadline import near_deadline
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

MODES = pytest.mark.parametrize("mode", ["async", "thread"])


class Stubborn:
    """A capability ``hold`` that goes on until it is let go, whatever is asked of it."""

    def __init__(self, mode: str, **options: float) -> None:
        self.gate, self.begun = threading.Event(), 0
        self.agent = Agent("stubborn", slots=1, grace=0.1)

        async def inline() -> str:
            self.begun += 1
            while not self.gate.is_set():
                try:
                    await asyncio.sleep(0.01)
                except BaseException:
                    continue
            return "late"

        def thread() -> str:
            self.begun += 1
            self.gate.wait(120)
            return "late"

        self.agent.capability("hold", **options)(inline if mode == "async" else thread)  # type: ignore[arg-type]

        @self.agent.capability("fine")
        async def fine() -> str:
            return "fine"


@pytest.fixture
async def stubborn() -> AsyncIterator[Callable[..., Stubborn]]:
    made: list[Stubborn] = []

    def make(mode: str, **options: float) -> Stubborn:
        made.append(Stubborn(mode, **options))
        return made[-1]

    yield make
    for one in made:
        one.gate.set()


async def the_slot_is_taken(mesh: Mesh, one: Stubborn, id: str) -> None:
    """Nothing else runs on the agent until the code ends; and whoever asks is told."""
    waiting = await mesh.enqueue("fine")
    with pytest.raises(ResultTimeout):
        await waiting.result(0.3)

    async def said() -> bool:
        mine, its = (
            await TaskExplainer(mesh.store, mesh.keys).explain(id),
            await TaskExplainer(mesh.store, mesh.keys).explain(waiting.id),
        )
        assert "still running and holds a slot on stubborn." in mine.text
        return f"1 held by abandoned handlers: {id}" in its.text

    await eventually(said)
    (fault,) = [one for one in await examine_mesh(mesh.store, mesh.keys) if one.subject == "slots"]
    assert (fault.verdict, id in fault.text) == ("fault", True)
    one.gate.set()
    assert await waiting.result(30) == "fine"
    assert one.agent.serving is not None
    claims = one.agent.serving.parts.tasks.slots
    await eventually(lambda: (len(claims.behind), claims.running) == (0, 0))

    async def unsaid() -> bool:
        return "still running" not in (await TaskExplainer(mesh.store, mesh.keys).explain(id)).text

    await eventually(unsaid)


@MODES
async def test_timeout_settles_a_task_that_ignores_cancellation(
    mesh: Mesh, serve: Serve, stubborn: Callable[..., Stubborn], mode: str
) -> None:
    one = stubborn(mode, timeout=0.1)
    await serve(one.agent)
    task = await mesh.enqueue("hold")
    with pytest.raises(TaskDead, match=r"TimeoutError: hold took longer than 0.1 s"):
        await task.result(30)
    await the_slot_is_taken(mesh, one, task.id)
    assert (await task.record()).state is TaskState.DEAD


@MODES
async def test_deadline_expires_a_task_that_ignores_cancellation(
    mesh: Mesh, serve: Serve, stubborn: Callable[..., Stubborn], mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = stubborn(mode)
    await serve(one.agent)
    task = await mesh.enqueue("hold", deadline=near_deadline(monkeypatch, 0.3))
    with pytest.raises(TaskExpired):
        await task.result(30)
    await the_slot_is_taken(mesh, one, task.id)


@MODES
async def test_cancel_settles_a_task_that_ignores_cancellation(
    mesh: Mesh, serve: Serve, stubborn: Callable[..., Stubborn], mode: str
) -> None:
    one = stubborn(mode)
    await serve(one.agent)
    task = await mesh.enqueue("hold")
    await eventually(lambda: one.begun)
    await task.cancel()
    with pytest.raises(TaskCancelled):
        await task.result(30)
    await the_slot_is_taken(mesh, one, task.id)


@MODES
async def test_retry_does_not_wait_for_an_attempt_that_ignores_cancellation(
    mesh: Mesh, serve: Serve, stubborn: Callable[..., Stubborn], mode: str
) -> None:
    one = stubborn(mode, timeout=0.1, retries=1)
    one.agent.slots = 2
    await serve(one.agent)
    task = await mesh.enqueue("hold")
    with pytest.raises(TaskDead, match="TimeoutError"):
        await task.result(10)
    assert one.begun == 2
    assert (await task.record()).attempt == 2


@MODES
async def test_drain_requeues_a_task_that_ignores_cancellation(
    mesh: Mesh, serve: Serve, stubborn: Callable[..., Stubborn], mode: str
) -> None:
    one = stubborn(mode)
    await serve(one.agent)
    task = await mesh.enqueue("hold")
    await eventually(lambda: one.begun)
    one.agent.stop()

    async def queued() -> bool:
        return (await task.record()).state is TaskState.QUEUED

    await eventually(queued, timeout=30)
    await eventually(lambda: one.agent.serving is None, timeout=30)
    other = Agent("other")

    @other.capability("hold")
    async def hold(ctx: TaskContext) -> tuple[int, int]:
        return ctx.attempt, ctx.failures

    await serve(other)
    assert await task.result(30) == [2, 0]


@MODES
async def test_message_handler_that_ignores_cancellation_does_not_block_a_drain(
    mesh: Mesh, serve: Serve, mode: str
) -> None:
    agent, gate, begun = Agent("stubborn", grace=0.1), threading.Event(), []

    async def inline(_: object) -> None:
        begun.append(1)
        while not gate.is_set():
            try:
                await asyncio.sleep(0.01)
            except BaseException:
                continue

    def thread(_: object) -> None:
        begun.append(1)
        gate.wait(120)

    agent.on("hold")(inline if mode == "async" else thread)
    id = await serve(agent)
    await mesh.send(id, "hold")
    await eventually(lambda: begun)
    agent.stop()
    await eventually(lambda: agent.serving is None, timeout=30)
    gate.set()


class Forgetful:
    """Capabilities that catch their cancellation, and return in place of raising it."""

    def __init__(self, **options: float) -> None:
        self.begun: list[int] = []
        #: How each attempt ends for code around it.
        self.seen: list[str] = []
        self.agent = Agent("forgetful", grace=0.1)

        async def files(ctx: TaskContext) -> str:
            self.begun.append(ctx.attempt)
            try:
                await asyncio.sleep(600 if ctx.attempt == 1 else 0)
            except asyncio.CancelledError:
                return "3 of 10"
            return "10 of 10"

        async def parts(ctx: TaskContext) -> AsyncIterator[str]:
            yield await files(ctx)

        @self.agent.around
        async def noted(_: Work) -> AsyncIterator[None]:
            try:
                yield
            except BaseException as error:
                self.seen.append(type(error).__name__)
                raise
            self.seen.append("fine")

        self.agent.capability("async", **options)(files)  # type: ignore[arg-type]
        self.agent.capability("yields", **options)(parts)  # type: ignore[arg-type]


#: Their results, when nothing stops them.
WHOLE = {"async": "10 of 10", "yields": ["10 of 10"]}
KINDS = pytest.mark.parametrize("kind", WHOLE)


@KINDS
async def test_value_returned_after_a_timeout_is_discarded(mesh: Mesh, serve: Serve, kind: str) -> None:
    one = Forgetful(timeout=0.2, retries=1)
    await serve(one.agent)
    task = await mesh.enqueue(kind)
    assert await task.result(10) == WHOLE[kind]
    assert (one.begun, one.seen) == ([1, 2], ["CancelledError", "fine"])
    assert (await task.record()).attempt == 2


@KINDS
async def test_value_returned_after_a_cancel_is_discarded(mesh: Mesh, serve: Serve, kind: str) -> None:
    one = Forgetful()
    await serve(one.agent)
    task = await mesh.enqueue(kind)
    await eventually(lambda: one.begun)
    await task.cancel()
    with pytest.raises(TaskCancelled):
        await task.result(30)


@KINDS
async def test_value_returned_after_cancellation_by_a_drain_is_discarded(mesh: Mesh, serve: Serve, kind: str) -> None:
    one, other = Forgetful(), Forgetful()
    await serve(one.agent)
    task = await mesh.enqueue(kind)
    await eventually(lambda: one.begun)
    one.agent.stop()
    await eventually(lambda: one.agent.serving is None, timeout=30)
    await serve(other.agent)
    assert await task.result(30) == WHOLE[kind]
    assert (other.begun, (await task.record()).fields.get("failures", "0")) == ([2], "0")


async def test_retry_raised_during_a_drain_records_its_reason_and_does_not_count_as_a_failure(
    mesh: Mesh, serve: Serve
) -> None:
    def saving(name: str) -> tuple[Agent, list[int]]:
        agent, begun = Agent(name, grace=0.1), []

        @agent.capability("saves")
        async def saves(ctx: TaskContext) -> int:
            begun.append(ctx.attempt)
            try:
                await asyncio.sleep(600 if ctx.attempt == 1 else 0)
            except asyncio.CancelledError:
                raise Retry(after=0.3, reason="3 of 10 are saved") from None
            return ctx.failures

        return agent, begun

    (first, begun), (second, _) = saving("first"), saving("second")
    await serve(first)
    task = await mesh.enqueue("saves")
    await eventually(lambda: begun)
    first.stop()
    await eventually(lambda: first.serving is None, timeout=30)
    assert "3 of 10 are saved" in str((await task.record()).fields)
    await serve(second)
    assert await task.result(30) == 0


async def test_cancelled_task_is_not_retried(mesh: Mesh, serve: Serve) -> None:
    agent, begun = Agent("again"), []

    @agent.capability("again")
    async def again(ctx: TaskContext) -> None:
        begun.append(ctx.attempt)
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            raise Retry(after=0) from None

    await serve(agent)
    task = await mesh.enqueue("again")
    await eventually(lambda: begun)
    await task.cancel()
    with pytest.raises(TaskCancelled):
        await task.result(30)
    assert begun == [1]


async def test_result_is_kept_if_the_handler_finished_before_it_was_asked_to_stop(mesh: Mesh, serve: Serve) -> None:
    agent, stopped = Agent("complete"), []

    @agent.around
    async def tidies(_: Work) -> AsyncIterator[None]:
        yield
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            stopped.append(1)

    @agent.capability("quick", timeout=0.2)
    async def quick() -> str:
        return "all"

    await serve(agent)
    assert await mesh.call("quick", timeout=30) == "all"
    assert stopped


async def test_message_is_dead_lettered_if_its_handler_swallows_the_shutdown_cancellation(
    mesh: Mesh, serve: Serve
) -> None:
    agent, begun = Agent("listens", grace=0.1), []

    @agent.on("files")
    async def files(_: object) -> None:
        begun.append(1)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(600)

    id = await serve(agent)
    await mesh.send(id, "files")
    await eventually(lambda: begun)
    agent.stop()
    await eventually(lambda: agent.serving is None, timeout=30)
    assert [letter.reason async for letter in mesh.dead.letters("inbox")] == ["message_undelivered"]


async def test_handler_that_honors_a_timeout_can_clean_up_and_raise_its_own_error(mesh: Mesh, serve: Serve) -> None:
    agent, cleaned = Agent("polite"), []

    @agent.capability("cleans", timeout=0.1)
    async def cleans() -> None:
        try:
            await asyncio.sleep(600)
        finally:
            await asyncio.sleep(0.2)
            cleaned.append(time.monotonic())

    @agent.capability("fails", timeout=0.1)
    async def fails() -> None:
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            raise ValueError("cannot stop here") from None

    await serve(agent)
    task = await mesh.enqueue("cleans")
    with pytest.raises(TaskDead, match="TimeoutError"):
        await task.result(30)
    assert len(cleaned) == 1
    assert "await asyncio.sleep(600)" in (await task.record()).fields["error_detail"]
    with pytest.raises(TaskDead, match="ValueError: cannot stop here"):
        await mesh.call("fails", timeout=30)


@pytest.mark.full
async def test_explain_reports_that_a_task_waits_for_a_subtask_while_all_slots_are_busy(
    mesh: Mesh, serve: Serve
) -> None:
    agent, children = Agent("narrow", slots=1), asyncio.Queue()

    @agent.capability("child")
    async def child(ctx: TaskContext) -> str:
        children.put_nowait(ctx.id)
        return "done"

    @agent.capability("parent")
    async def parent(ctx: TaskContext) -> str:
        return str(await ctx.mesh.call("child", timeout=600))

    await serve(agent)
    task = await mesh.enqueue("parent")

    async def explained() -> bool:
        text = (await TaskExplainer(mesh.store, mesh.keys).explain(task.id)).text
        told = ("which it enqueued, is waiting", "narrow.1", "(1 of 1 slots)", "a workflow does not")
        return all(part in text for part in told)

    await eventually(explained)
    await task.cancel()
    with pytest.raises(TaskCancelled):
        await task.result(30)
    # The child gets the free slot, although its parent no longer waits for it.
    assert await mesh.task(await children.get()).result(30) == "done"


async def test_task_still_times_out_if_its_handler_calls_uncancel_and_reraises(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("anyio-like")

    @agent.capability("uncancels", timeout=0.05)
    async def uncancels() -> None:
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            assert task is not None
            task.uncancel()
            raise

    await serve(agent)
    with pytest.raises(TaskDead, match="TimeoutError: uncancels took longer"):
        await mesh.call("uncancels", timeout=30)


async def test_sync_handler_sees_cancel_requested_in_each_attempt_that_times_out(mesh: Mesh, serve: Serve) -> None:
    agent, ended = Agent("looks", slots=2), []

    @agent.capability("looks", timeout=0.05, retries=1)
    def looks(ctx: TaskContext) -> None:
        end = time.monotonic() + 20
        while not ctx.cancel_requested and time.monotonic() < end:
            time.sleep(0.005)
        ended.append((ctx.attempt, ctx.cancel_requested))

    await serve(agent)
    with pytest.raises(TaskDead, match="TimeoutError"):
        await mesh.call("looks", timeout=10)
    await eventually(lambda: len(ended) == 2)
    assert ended == [(1, True), (2, True)]


QUIET = """
import time
from streammesh import Agent

agent = Agent("quiet", grace=0.1)


@agent.capability("hold", timeout=0.05)
def hold(): time.sleep(1)


print("code", agent.run(burst=True))
time.sleep(1.2)
"""


@pytest.mark.full
async def test_thread_that_outlives_the_event_loop_prints_no_traceback(
    mesh: Mesh, url: str, namespace: str, tmp_path: Path
) -> None:
    task = await mesh.enqueue("hold")
    env = {**os.environ, "STREAMMESH_REDIS_URL": url, "STREAMMESH_NAMESPACE": namespace}
    command = [sys.executable, "-c", QUIET]
    done = await asyncio.to_thread(
        subprocess.run, command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=30
    )
    with pytest.raises(TaskDead, match="TimeoutError"):
        await task.result(30)
    assert (done.returncode, done.stdout) == (0, "code 0\n")
    assert [line for line in done.stderr.splitlines() if "Traceback" in line or "callback" in line] == []


@pytest.mark.full
async def test_agent_shuts_down_even_if_its_callbacks_ignore_cancellation(mesh: Mesh, serve: Serve) -> None:
    agent, gate, begun = Agent("stubborn", grace=0.1), threading.Event(), []

    def swallowing(name: str) -> Callable[..., Any]:
        async def swallow(*_: object) -> None:
            begun.append(name)
            while not gate.is_set():
                try:
                    await asyncio.sleep(0.01)
                except BaseException:
                    continue

        return swallow

    @agent.capability("fine")
    async def fine() -> str:
        return "fine"

    agent.capability("asked")(fine)
    agent.on_join(swallowing("watcher"))
    agent.votes("odd")(swallowing("voter"))
    agent.bids("fine")(swallowing("bidder"))
    agent.on("news")(swallowing("listener"))
    agent.can_handle("asked")(swallowing("predicate"))
    await serve(agent)
    other = Agent("other")
    other.capability("other")(fine)
    await serve(other)
    asked = await mesh.enqueue("asked")
    vote = asyncio.create_task(mesh.vote("?", ["a", "b"], topic="odd", deadline=0.3))
    auction = await mesh.auction("fine", window=0.2, fallback="none")
    await mesh.broadcast("news")
    with pytest.raises(NoBids):
        await auction.result(30)
    assert (await vote).outcome == "no_quorum"
    await eventually(lambda: {"watcher", "voter", "bidder", "listener", "predicate"} <= set(begun))
    assert await mesh.call("fine", timeout=30) == "fine"
    await asked.cancel()
    with pytest.raises(TaskCancelled):
        await asked.result(30)
    agent.stop()
    await eventually(lambda: agent.serving is None, timeout=30)
    gate.set()


@pytest.mark.anyio
async def test_run_that_ignores_cancellation_is_logged(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = Agent("stubborn")
    monkeypatch.setattr(run_explain, "COMPENSATION_GRACE_MS", 0)

    @agent.workflow("hold")
    async def hold(run: Run) -> None:
        for _ in range(2):
            with contextlib.suppress(BaseException):
                await run.signal("never")

    await serve(agent)
    run = await mesh.start("hold")
    await reaches(run, "parked")
    await run.cancel(by="joe")

    async def told() -> bool:
        return "; cancelled by joe" in (await run_explain.RunExplainer(mesh.store, mesh.keys).explain(run.id)).text

    await eventually(told)
    assert await run.terminate() == "ok"
