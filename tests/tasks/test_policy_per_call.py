"""`attempt_timeout` and `retry_limit` replace a handler's policy for one task. tests/contract has each kind of work."""

from __future__ import annotations

import asyncio

import pytest
import tenacity

from streammesh import Agent, TaskContext
from streammesh.errors import ConfigError, InvalidPayload, TaskDead
from streammesh.testing import run_until_idle
from tests.support.eventually import eventually

PATIENT = tenacity.Retrying(stop=tenacity.stop_after_attempt(2), retry=tenacity.retry_if_exception_type(OSError))


def fails(error: str) -> None:
    raise {"down": OSError, "bug": KeyError}[error](error)


async def death_of(task) -> TaskDead:
    with pytest.raises(TaskDead) as dead:
        await task.result(30)
    return dead.value


@pytest.mark.parametrize("isolation", ["thread", "process"])
async def test_the_limit_replaces_only_the_stop_of_a_declared_policy(mesh, serve, isolation):
    agent = Agent("shop")
    agent.capability("fails", retry=PATIENT, isolation=isolation)(fails)
    await serve(agent)
    for error, limit, expected in [
        ("down", 3, (4, "attempts")),
        ("down", 0, (1, "attempts")),
        ("bug", 3, (1, "failed")),
        ("down", None, (2, "attempts")),
    ]:
        dead = await death_of(await mesh.enqueue("fails", {"error": error}, retry_limit=limit))
        assert (dead.attempts, dead.reason) == expected


async def test_a_handler_without_retries_gets_them_and_its_failure_task_does_not(mesh, serve):
    agent, hooks = Agent("shop"), []
    agent.capability("fails", on_failure="report")(fails)

    @agent.capability("report")
    async def report(ctx: TaskContext, error: str) -> None:
        hooks.append(ctx.id)
        raise OSError("also down")

    await serve(agent)
    assert (await death_of(await mesh.enqueue("fails", {"error": "down"}, retry_limit=1))).attempts == 2
    assert (await death_of(mesh.task((await eventually(lambda: hooks))[0]))).attempts == 1


async def test_a_longer_timeout_outlasts_the_declared_one(mesh, serve):
    agent, released = Agent("shop"), asyncio.Event()

    @agent.capability("export", timeout=0.05)
    async def export() -> str:
        await released.wait()
        return "exported"

    await serve(agent)
    large = await mesh.enqueue(export.with_options(attempt_timeout=3600))
    assert "longer than 0.05 s" in str(await death_of(await mesh.enqueue(export)))
    released.set()
    assert await large.result(30) == "exported"


async def test_each_task_of_a_batch_has_its_own_timeout(mesh, serve):
    agent, released, sizes = Agent("shop"), asyncio.Event(), []

    @agent.batch("embed", size=3, wait=60, timeout=0.1)
    async def embed(payloads: list[dict]) -> list[str]:
        sizes.append(len(payloads))
        await released.wait()
        return ["done"] * len(payloads)

    await serve(agent)
    short, usual, long = [await mesh.enqueue("embed", {}, attempt_timeout=seconds) for seconds in (0.05, None, 3600)]
    assert "longer than 0.05 s" in str(await death_of(short))
    assert "longer than 0.1 s" in str(await death_of(usual))
    released.set()
    assert (await long.result(30), sizes) == ("done", [3])


async def test_fields_and_headers_with_the_names_of_the_options_stay_what_they_are(mesh):
    agent, seen = Agent("shop"), []
    names = {"attempt_timeout": "soon", "retry_limit": "9"}

    @agent.capability("work")
    async def work(ctx: TaskContext, attempt_timeout: str, retry_limit: str) -> None:
        seen.append([{"attempt_timeout": attempt_timeout, "retry_limit": retry_limit}, dict(ctx.headers)])
        raise OSError("down")

    @agent.workflow("flow")
    async def flow(run) -> None:
        await run.call("work", **names)

    await mesh.enqueue("work", headers=names, **names)
    await mesh.enqueue(work.with_options(headers=names), **names)
    await mesh.enqueue("work", names, headers=names, attempt_timeout=60, retry_limit=0)
    await mesh.start(flow.with_options(headers=names))
    await run_until_idle(mesh, agent)
    assert seen == [[names, names]] * 4


@pytest.mark.parametrize(
    "options", [{"attempt_timeout": 0}, {"attempt_timeout": "5"}, {"retry_limit": -1}, {"retry_limit": 1.5}]
)
async def test_an_invalid_value_is_rejected_before_anything_is_sent(mesh, options):
    with pytest.raises((ConfigError, InvalidPayload), match=next(iter(options))):
        await mesh.enqueue("fails", {}, **options)
    assert await mesh.tasks() == []


@pytest.mark.parametrize("field", ["~attempt_timeout", "~retry_limit"])
async def test_a_raw_entry_with_an_invalid_value_becomes_a_dead_letter(mesh, serve, field):
    agent = Agent("shop")
    agent.capability("fails")(fails)
    await serve(agent)
    await mesh.store.command("XADD", mesh.keys.tasks("fails"), "*", "payload", '{"error":"down"}', field, "nan")

    async def letters() -> list:
        return [letter async for letter in mesh.dead.letters("fails")]

    (letter,) = await eventually(letters)
    assert (letter.reason, field in letter.error) == ("invalid_payload", True)
