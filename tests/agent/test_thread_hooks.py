"""`Agent.around_thread` hooks run in the thread of each def handler, batch and step."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, Work
from streammesh.errors import ConfigError, TaskDead
from streammesh.testing import working

local = threading.local()


def remember_work(work: Work) -> Iterator[None]:
    local.work = f"{work.kind} {work.name} {work.attempt}"
    yield


def read_work() -> list[Any]:
    return [local.work, os.getpid()]


async def test_thread_hooks_run_before_and_after_sync_handlers_batches_and_steps(mesh: Mesh) -> None:
    agent, hooks = Agent("shop"), Agent("hooks")
    events: list[tuple[str, int]] = []

    @hooks.around_thread
    def record(work: Work) -> Iterator[None]:
        events.append((f"before {work.kind}", threading.get_ident()))
        yield
        events.append(("after", threading.get_ident()))

    def body() -> None:
        events.append(("body", threading.get_ident()))

    @agent.batch("batch", wait=0)
    def batch(items: list[dict[str, Any]]) -> None:
        body()

    @agent.capability("coroutine")
    async def coroutine() -> None: ...

    @agent.workflow("flow")
    async def flow(run: Run) -> None:
        await run.call("coroutine")
        await run.step(body)

    agent.capability("plain")(body)
    agent.include(hooks)
    async with working(mesh, agent):
        await mesh.call("plain", timeout=20)
        await mesh.call("batch", timeout=20)
        await (await mesh.start("flow")).result(20)
    expected = [name for kind in ("task", "task", "step") for name in (f"before {kind}", "body", "after")]
    assert [name for name, _ in events] == expected
    threads = [thread for _, thread in events]
    assert threads[0::3] == threads[1::3] == threads[2::3]
    assert threading.get_ident() not in threads


async def test_task_is_dead_lettered_if_a_thread_hook_raises_or_swallows_the_handler_error(mesh: Mesh) -> None:
    agent, seen = Agent("shop"), []

    @agent.around_thread
    def swallow(work: Work) -> Iterator[None]:
        try:
            yield
        except LookupError as error:
            seen.append(error.args)
        else:
            raise OSError("commit failed")

    @agent.capability("charge")
    def charge(fail: bool) -> None:
        if fail:
            raise LookupError("no card")

    async with working(mesh, agent):
        for fail, error_type in ((True, "LookupError"), (False, "OSError")):
            with pytest.raises(TaskDead) as dead:
                await mesh.call("charge", fail=fail, timeout=20)
            assert dead.value.error_type == error_type
    assert seen == [("no card",)]


@pytest.mark.full
@pytest.mark.parametrize("isolation", ["process", "rq"])
async def test_hook_runs_in_the_worker_process(mesh: Mesh, isolation: Any) -> None:
    agent = Agent("shop")
    agent.capability("read", isolation=isolation)(read_work)
    agent.around_thread(remember_work)
    async with working(mesh, agent):
        work, pid = await mesh.call("read", timeout=60)
    assert work == "task read 1"
    assert pid != os.getpid()


async def test_thread_hook_that_is_not_an_importable_sync_generator_raises_config_error(mesh: Mesh) -> None:
    agent = Agent("shop")

    async def asynchronous(work: Work) -> Any:
        yield

    def nested(work: Work) -> Iterator[None]:
        yield

    for function in (asynchronous, lambda work: None):
        with pytest.raises(ConfigError, match="plain def that yields once"):
            agent.around_thread(function)
    agent.around_thread(nested)
    agent.capability("read", isolation="process")(read_work)
    with pytest.raises(ConfigError, match="top level of a module"):
        await agent.serve(mesh)
