"""An isolated handler's reports, requests and failures to load reach its agent."""

from __future__ import annotations

import errno
import os
import signal
import time
from pathlib import Path

import pytest

from streammesh import Agent, Defer, TaskContext, Throttled
from streammesh.errors import TaskDead
from streammesh.isolation import process_pool
from streammesh.testing import working
from tests.isolation.slow_handlers import where

pytestmark = pytest.mark.full
earlier = []


def spends(ctx: TaskContext):
    ctx.spend("tokens", 30)
    ctx.spend("tokens", 12)


def reports_an_object(ctx: TaskContext):
    ctx.progress(object())
    return "done"


def waits_once(throttled: bool, ctx: TaskContext):
    if ctx.attempt == 1:
        raise Throttled("tokens", 0.01) if throttled else Defer(0.01)
    return [ctx.attempt, ctx.failures]


def emits_for_earlier_tasks(ctx: TaskContext):
    for ended in earlier:
        ended.emit("late")
    ctx.emit("own")
    earlier.append(ctx)
    return len(earlier)


def emits_in_a_fork(path: str, ctx: TaskContext):
    if not (child := os.fork()):
        try:
            ctx.emit("from the child")
        except Exception as error:
            Path(path).write_text(str(error))
        finally:
            os._exit(0)
    os.waitpid(child, 0)


def isolated(function):
    agent = Agent("shop", slots=1)
    agent.limit("tokens", rate=(1000, 1))
    agent.capability("job", isolation="process", retries=0, limits=["tokens"])(function)
    return agent


async def test_spent_tokens_add_up(mesh):
    async with working(mesh, isolated(spends)):
        task = await mesh.enqueue("job")
        await task.result(30)
    assert (await task.record()).fields["spent tokens"] == "1 42"


async def test_progress_that_is_not_json_does_not_fail_the_task(mesh, capfd):
    async with working(mesh, isolated(reports_an_object)):
        assert await mesh.call("job", timeout=30) == "done"
    assert "progress not written" in capfd.readouterr().err


@pytest.mark.parametrize("throttled", [False, True])
async def test_a_request_to_wait_is_not_a_failure(mesh, throttled):
    async with working(mesh, isolated(waits_once)):
        assert await mesh.call("job", throttled=throttled, timeout=30) == [2, 0]


async def test_a_late_chunk_does_not_reach_the_next_task(mesh):
    async with working(mesh, isolated(emits_for_earlier_tasks)):
        await mesh.call("job", timeout=30)
        task = await mesh.enqueue("job")
        assert await task.result(30) == 2
        assert [chunk.value async for chunk in task.stream()] == ["own"]


async def test_a_forked_process_is_told_that_it_cannot_emit(mesh, tmp_path):
    async with working(mesh, isolated(emits_in_a_fork)):
        await mesh.call("job", path=str(tmp_path / "error"), timeout=30)
    assert "in the handler's own process" in (tmp_path / "error").read_text()


@pytest.mark.parametrize(
    ("script", "allowed", "message"),
    [
        ("exit 1", 30, "could not start .* restart the agent"),
        ("kill -KILL $$", 30, "SIGKILL .* while loading the handler.* when memory runs out"),
        ("kill -TERM $$", 30, "SIGTERM .* while loading the handler"),
        ("exec sleep 600", 0.1, "did not load .*where.* check what blocks the import"),
    ],
)
async def test_a_worker_that_cannot_load_fails_the_task_with_the_cause(mesh, monkeypatch, script, allowed, message):
    real = process_pool.command_for

    def command(module, *args):
        return real(module, *args) if module.endswith("orphan_killer") else ["sh", "-c", script]

    monkeypatch.setattr(process_pool, "command_for", command)
    monkeypatch.setattr(process_pool, "START_TIMEOUT_S", allowed)
    async with working(mesh, isolated(where)):
        with pytest.raises(TaskDead, match=message):
            await mesh.call("job", timeout=30)


def killed() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


async def test_the_cause_of_death_is_named_when_the_search_for_child_processes_is_slow(mesh, monkeypatch):
    monkeypatch.setattr(process_pool, "end_tree", lambda *_: time.sleep(2 * process_pool.EXIT_SETTLE_S))
    async with working(mesh, isolated(killed)):
        with pytest.raises(TaskDead, match=r"SIGKILL .* when memory runs out"):
            await mesh.call("job", timeout=30)


async def test_a_task_waits_while_the_system_allows_no_more_processes(mesh, monkeypatch):
    real = process_pool.Worker

    def exhausted(*args):
        monkeypatch.setattr(process_pool, "Worker", real)
        raise OSError(errno.EAGAIN, "Resource temporarily unavailable")

    monkeypatch.setattr(process_pool, "Worker", exhausted)
    monkeypatch.setattr(process_pool, "EXHAUSTED_RETRY_S", 0.01)
    async with working(mesh, isolated(where)):
        task = await mesh.enqueue("job")
        assert await task.result(30) != os.getpid()
    assert (await task.record()).attempt == 2
