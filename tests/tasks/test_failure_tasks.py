"""`on_failure`: each end of a task as dead or expired starts exactly one failure task, and no other end does."""

from __future__ import annotations

import asyncio
import os
import signal
import threading

import pytest

from streammesh import Agent, Reject, Run, TaskContext
from streammesh.errors import ConfigError, StepFailed, TaskNotFound
from streammesh.testing import MeshClock, run_until_idle, working
from streammesh.wire.keys import Keys
from tests.support.eventually import eventually

pytestmark = [pytest.mark.sharded, pytest.mark.leaves_work]


def exporter(seen, *, hook="export-failed", limits=(), hook_limits=()):
    agent = Agent("exports")
    agent.limit("one", concurrency=1)
    agent.limit("other", concurrency=1)

    @agent.capability("export-failed", limits=hook_limits)
    async def export_failed(ctx: TaskContext, **payload) -> None:
        seen.append((dict(ctx.headers), payload, ctx))

    @agent.capability("export", retries=1, on_failure=hook, limits=limits)
    async def export(export: int, how: str = "raise", padding: str = "") -> None:
        if how == "raise":
            raise OSError("the disk is full")
        if how == "reject":
            raise Reject("no")

    return agent


def reasons(seen):
    return sorted((headers["failure.task"], headers["failure.reason"]) for headers, *_ in seen)


@pytest.mark.parametrize("limited", [{}, {"limits": ["one"], "hook_limits": ["other"]}], ids=["plain", "limited"])
async def test_only_dead_and_expired_tasks_start_a_failure_task(mesh, limited):
    seen, clock = [], await MeshClock.take(mesh)
    agent = exporter(seen, **limited)
    await run_until_idle(mesh, agent)
    expected = []
    for n in range(4):
        await mesh.enqueue("export", {"export": n}, id=f"raises-{n}")
        await mesh.enqueue("export", {"export": "seven"}, id=f"invalid-{n}")
        await mesh.enqueue("export", {"export": n}, id=f"late-{n}", deadline=3600)
        await mesh.enqueue("export", {"export": n}, id=f"delayed-{n}", delay=1800, deadline=3600)
        await mesh.enqueue("export", {"export": n, "how": "reject"})
        await mesh.enqueue("export", {"export": n, "how": "succeed"})
        await (await mesh.enqueue("export", {"export": n})).cancel()
        expected += [(f"raises-{n}", "attempts"), (f"invalid-{n}", "invalid_payload")]
        expected += [(f"late-{n}", "expired"), (f"delayed-{n}", "expired")]
    # Without their timers, a claim ends these two.
    for id in ("late-0", "late-1"):
        await mesh.store.command("ZREM", mesh.keys.due(mesh.keys.shard_of(id)), f"deadline {id}")
    await clock.jump(hours=2)
    async with working(mesh, agent):

        async def all_ended():
            await clock.jump(seconds=2)
            return len(seen) >= len(expected) and not await mesh.tasks(state=["queued", "delayed", "running"])

        await eventually(all_ended)
    assert reasons(seen) == sorted(expected)


async def test_the_failure_task_has_the_payload_headers_key_and_flow_but_no_deadline(mesh):
    seen, payload, id = [], {"export": 7, "padding": "x" * 2**21}, "e" * 128
    await mesh.enqueue("export", payload, id=id, headers={"tenant": "acme"}, key="acme", deadline=3600)
    await run_until_idle(mesh, exporter(seen))
    ((headers, received, context),) = seen
    assert headers == {
        "tenant": "acme",
        "failure.task": id,
        "failure.capability": "export",
        "failure.reason": "attempts",
        "failure.error": "OSError: the disk is full",
    }
    assert (received, context.key, context.correlation, context.deadline) == (payload, "acme", id, None)
    assert (await mesh.task(context.id).record()).state == "succeeded"


async def test_a_payload_that_is_not_json_starts_a_failure_task_with_an_empty_payload(mesh):
    seen = []
    await mesh.store.command("XADD", mesh.keys.tasks("export"), "*", "payload", "{broken")
    await run_until_idle(mesh, exporter(seen))
    assert [(headers["failure.reason"], payload) for headers, payload, _ in seen] == [("invalid_payload", {})]


async def test_a_replayed_task_that_fails_again_starts_another_failure_task(mesh):
    seen = []
    task = await mesh.enqueue("export", export=7)
    await run_until_idle(mesh, exporter(seen))
    await mesh.queue.retry([task.id])
    await run_until_idle(mesh, exporter(seen))
    assert reasons(seen) == [(task.id, "attempts")] * 2


async def test_a_thread_that_outlives_its_timeout_or_deadline_starts_a_failure_task(mesh):
    seen, release, clock = [], threading.Event(), await MeshClock.take(mesh)
    agent = exporter(seen)

    @agent.capability("hang", timeout=0.01, on_failure="export-failed")
    def hang() -> None:
        release.wait(60)

    @agent.capability("overrun", on_failure="export-failed")
    async def overrun(ctx: TaskContext) -> None:
        await clock.jump(seconds=40)
        await eventually(lambda: agent.serving.parts.clock.now() > ctx.deadline)
        raise OSError("too late")

    async with working(mesh, agent):
        await mesh.enqueue("hang", id="hangs")
        await mesh.enqueue("overrun", id="overruns", deadline=30)
        try:
            await eventually(lambda: len(seen) == 2)
        finally:
            release.set()
    assert reasons(seen) == [("hangs", "failed"), ("overruns", "expired")]


async def test_a_dead_step_starts_a_failure_task_and_erasing_its_run_or_task_erases_that_too(mesh):
    seen = []
    agent = exporter(seen)

    @agent.workflow("monthly")
    async def monthly(run: Run) -> str:
        try:
            await run.call("export", export=1)
        except StepFailed:
            return "caught"
        return "exported"

    handle = await mesh.start("monthly", id="run-1")
    await mesh.enqueue("export", export=2, id="task-1")
    await mesh.enqueue("export", export=3, headers={"customer": "ada"})
    await mesh.enqueue("export", export=4, id="task-2")
    await run_until_idle(mesh, agent)
    assert await handle.result() == "caught"
    ids = {payload["export"]: context.id for _, payload, context in seen}
    await mesh.erase(runs=["run-1"], tasks=["task-1"])
    await mesh.erase(header={"customer": "ada"})
    for export in (1, 2, 3):
        with pytest.raises(TaskNotFound):
            await mesh.task(ids[export]).record()
    assert (await mesh.task(ids[4]).record()).state == "succeeded"


async def test_hooks_that_name_each_other_do_not_loop(mesh):
    agent = Agent("loop")

    async def fail() -> None:
        raise OSError("again")

    agent.capability("ping", on_failure="pong")(fail)
    agent.capability("pong", on_failure="ping")(fail)
    await mesh.enqueue("ping")
    assert (await run_until_idle(mesh, agent)).dead == 2


async def test_the_agents_that_remain_restore_a_hook_that_another_release_has_removed(mesh, serve):
    seen = []
    old, new = exporter(seen), exporter(seen, hook=None)
    key = Keys(mesh.namespace).failure_hooks
    await serve(old)
    await serve(new)
    await mesh.store.command("DEL", key)
    new.stop()
    await eventually(lambda: mesh.store.command("HGET", key, "export"))
    for n in range(6):
        await mesh.enqueue("export", export="invalid", id=f"after-{n}")
    await eventually(lambda: len(seen) == 6)


CRASHING = """
import os, signal
from streammesh import Agent

agent = Agent("crashing")
agent.capability("export-failed")(lambda **payload: None)

@agent.capability("export", on_failure="export-failed")
async def export(export: int) -> None:
    os.kill(os.getpid(), signal.SIGKILL)

agent.run(URL, namespace=SPACE)
"""


@pytest.mark.full
async def test_a_task_that_kills_its_agents_starts_one_failure_task(mesh, script):
    task = await mesh.enqueue("export", export=7)
    process = script(CRASHING)

    async def handled():
        nonlocal process
        if process.poll() is not None:
            process = script(CRASHING)
        return list(await mesh.tasks(state="succeeded"))

    (hook,) = await eventually(handled, timeout=120)
    os.killpg(process.pid, signal.SIGKILL)
    await asyncio.to_thread(process.wait)
    record = await mesh.task(hook.id).record()
    assert (record.payload, record.headers["failure.task"]) == ({"export": 7}, task.id)
    assert record.headers["failure.reason"] == "poison"
    assert len(await mesh.tasks(capability="export-failed")) == 1


@pytest.mark.parametrize(
    ("hook", "error"),
    [
        ("export-faild", "no such capability"),
        ("no-fields", "does not take export"),
        ("more-fields", "needs error"),
    ],
)
async def test_an_agent_does_not_start_if_its_hook_is_missing_or_cannot_take_the_payload(mesh, hook, error):
    agent = Agent("exports")
    agent.capability("export", on_failure=hook)(lambda export: None)
    agent.capability("no-fields")(lambda: None)
    agent.capability("more-fields")(lambda export, error: None)
    with pytest.raises(ConfigError, match=error):
        await agent.serve(mesh)


@pytest.mark.parametrize(("hook", "error"), [("export", "itself"), (print, "declared with"), ("", "invalid")])
def test_an_invalid_hook_is_rejected_at_the_declaration(hook, error):
    with pytest.raises(ConfigError, match=error):
        Agent("exports").capability("export", on_failure=hook)(lambda: None)
