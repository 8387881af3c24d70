"""When a handler ends in an unusual way, its attempt is settled, the agent survives and other tasks succeed."""

from __future__ import annotations

import asyncio
import concurrent.futures
import gc
import os
import sys
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

import pytest
from pydantic import BaseModel, field_serializer

from streammesh import Agent, Mesh, Message, Reject, Retry, TaskContext, TaskState
from streammesh.agent.tasks.attempt import Attempt
from streammesh.errors import ConfigError, RemoteError, TaskCancelled, TaskDead
from streammesh.testing.leaks import leaked_keys
from streammesh.testing.until_idle import run_until_idle
from tests.support.eventually import eventually
from tests.support.serving import serving


class Wordless(Exception):
    def __str__(self) -> str:
        raise ValueError("no words")


class Careless(BaseException):
    pass


def recurse() -> None:
    recurse()


def fail_with(error: BaseException) -> Callable[[], None]:
    def fail() -> None:
        raise error

    return fail


WAYS: dict[str, tuple[Callable[[], Any], str]] = {
    "it cancels itself": (fail_with(asyncio.CancelledError()), "cancelled itself"),
    "it was cancelled from a thread": (fail_with(concurrent.futures.CancelledError()), "[cC]ancelled"),
    "it leaves the program": (lambda: sys.exit(3), "SystemExit: 3"),
    "its iterator is at its end": (lambda: next(iter([])), "StopIteration"),
    "it never stops calling itself": (recurse, "RecursionError"),
    "its error cannot be told": (fail_with(Wordless()), "Wordless"),
    "its error is no text": (fail_with(ValueError("\ud800 and \udcff")), r"ValueError: \\ud800 and \\udcff"),
    "its error is endless": (fail_with(ValueError("x" * 10_000_000)), "ValueError: xxx"),
    "its error holds odd characters": (fail_with(ValueError("\x00\r\n\x1b[31m")), "ValueError: \x00\r\n\x1b"),
    "it comes again at the end of time": (lambda: Retry(float("inf")), "invalid after=inf"),
    "it is careless": (fail_with(Careless("oops")), "Careless: oops"),
}


@dataclass
class Slow:
    """Its objects take their time."""

    thread: int = 0

    def __post_init__(self) -> None:
        self.thread = threading.get_ident()


class Written(BaseModel):
    """It takes its time when it is written."""

    name: str = "pen"
    threads: ClassVar[set[int]] = set()

    @field_serializer("name")
    def _written(self, name: str) -> str:
        self.threads.add(threading.get_ident())
        return name


async def test_sync_handler_arguments_and_result_are_converted_in_its_thread(mesh: Mesh) -> None:
    """They may run the user's code, and on the loop all others would wait for it."""
    agent = Agent("builder")

    @agent.capability("build")
    def build(given: Slow) -> list[Any]:
        return [given.thread, Written()]

    task = await mesh.enqueue("build", given={})
    await run_until_idle(mesh, agent)
    built, _ = await task.result()
    assert Written.threads == {built}
    assert built != threading.get_ident()


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("isolation", ["inline", "thread"])
async def test_handler_that_calls_sys_exit_or_raises_an_unusual_error_fails_only_its_task(
    mesh: Mesh, way: str, isolation: str
) -> None:
    end, said = WAYS[way]
    agent = Agent("odd", slots=8)

    async def inline() -> Any:
        await asyncio.sleep(0)
        return end()

    agent.capability("end", isolation=isolation)(inline if isolation == "inline" else end)  # type: ignore[arg-type]

    @agent.capability("fine")
    async def fine(n: int) -> int:
        return n

    odd = await mesh.enqueue("end")
    beside = [await mesh.enqueue("fine", n=n) for n in range(5)]
    report = await run_until_idle(mesh, agent, timeout=30)
    assert (report.succeeded, report.dead) == (5, 1)
    assert [await task.result(30) for task in beside] == list(range(5))
    with pytest.raises(TaskDead, match=said):
        await odd.result(30)
    assert await leaked_keys(mesh) == []


async def test_rejection_with_an_unencodable_message_still_fails_the_task(mesh: Mesh) -> None:
    agent = Agent("odd")
    agent.capability("refuse")(fail_with(Reject("\ud800")))
    task = await mesh.enqueue("refuse")
    await run_until_idle(mesh, agent, timeout=30)
    assert ((await task.record()).state, (await task.record()).error) == (TaskState.FAILED, "\\ud800")


@pytest.mark.parametrize("way", [way for way in WAYS if "end of time" not in way and "careless" not in way])
async def test_sys_exit_or_unusual_error_in_a_message_handler_raises_remote_error_in_the_caller(
    mesh: Mesh, way: str
) -> None:
    end, said = WAYS[way]
    agent = Agent("odd", slots=2)
    agent.on("plain")(lambda message: end())

    @agent.on("async")
    async def inline(message: Message) -> Any:
        await asyncio.sleep(0)
        return end()

    agent.on("echo")(lambda message: message.payload)
    serving = asyncio.create_task(agent.serve(mesh))
    await eventually(lambda: agent.serving and agent.serving.parts.counters.sweeps)
    for type in ("plain", "async"):
        with pytest.raises(RemoteError, match=said.replace("cancelled itself", "CancelledError")):
            await mesh.request(type, to="odd", timeout=30)
    assert await mesh.request("echo", 1, to="odd", timeout=30) == 1
    agent.stop()
    await serving


@pytest.mark.parametrize(
    "returned", [(n for n in [1]), lambda: 1, Exception("x")], ids=["generator", "function", "exception"]
)
async def test_non_json_result_dead_letters_the_task(mesh: Mesh, returned: Any) -> None:
    agent = Agent("odd")

    @agent.capability("give")
    async def give() -> Any:
        return returned

    task = await mesh.enqueue("give")
    await run_until_idle(mesh, agent, timeout=30)
    with pytest.raises(TaskDead, match="the result is not JSON"):
        await task.result(30)


async def test_finished_attempt_objects_are_freed_without_the_cyclic_garbage_collector(mesh: Mesh) -> None:
    agent, handler_tasks = Agent("store"), weakref.WeakSet()

    @agent.capability("noop")
    async def noop() -> None:
        handler_tasks.add(asyncio.current_task())

    gc.disable()
    try:
        async with serving(mesh, agent):
            await mesh.results(await mesh.enqueue_many("noop", [{}] * 50), timeout=30)
            assert not [one for one in gc.get_objects() if type(one) is Attempt and one._services.mesh is mesh]
            # A claim holds its asyncio task and its payload. The agent's loops may still refer to their last batch.
            await mesh.call("noop", timeout=30)
            await eventually(lambda: len(handler_tasks) < 50)
    finally:
        gc.enable()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_emit_raises_config_error_in_a_process_forked_by_a_handler(mesh: Mesh) -> None:
    agent = Agent("store")

    @agent.capability("forks")
    def forks(ctx: TaskContext) -> int:
        if child := os.fork():
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        try:
            ctx.emit("lost")
        except ConfigError:
            os._exit(7)
        os._exit(0)

    async with serving(mesh, agent):
        assert await mesh.call("forks", timeout=30) == 7


@pytest.mark.leaves_work
@pytest.mark.parametrize(("stop", "state"), [("drain", "queued"), ("cancel", "cancelled")])
async def test_reject_raised_in_response_to_cancellation_is_ignored(mesh: Mesh, stop: str, state: str) -> None:
    agent, begun = Agent("store", grace=0.01), asyncio.Event()

    @agent.capability("download")
    async def download() -> None:
        try:
            begun.set()
            await asyncio.Event().wait()
        except BaseException:
            raise Reject("the download failed") from None

    async with serving(mesh, agent):
        task = await mesh.enqueue("download")
        await begun.wait()
        if stop == "cancel":
            await task.cancel()
            with pytest.raises(TaskCancelled):
                await task.result(20)
    assert (await task.record()).state == state


async def test_batch_timeout_sets_cancel_requested_on_the_task_context(mesh: Mesh) -> None:
    agent, seen = Agent("store"), list[TaskContext]()

    @agent.batch("embed", size=1, timeout=0.05)
    async def embed(items: list[dict[str, int]], contexts: list[TaskContext]) -> list[int]:
        seen.extend(contexts)
        return [await asyncio.Event().wait()]

    async with serving(mesh, agent):
        with pytest.raises(TaskDead, match="took longer"):
            await mesh.call("embed", timeout=20)
    assert seen[0].cancel_requested
