"""Errors that callers catch have attributes for the reason, error type, attempts and location.

An error that a retry resolved is not part of the outcome.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from itertools import count
from typing import Any

import pytest
import redis
import tenacity

from streammesh import Agent, Mesh, Reject, Run, RunHandle
from streammesh.errors import (
    AuctionFailed,
    InvalidPayload,
    RemoteError,
    ResultTimeout,
    RunFailed,
    StepFailed,
    TaskDead,
    TaskFailed,
)
from streammesh.store import reply_listener
from streammesh.testing.until_idle import run_until_idle, working
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def boom(**_: Any) -> Any:
    raise ValueError("the disk is full")


async def test_task_dead_exception_has_the_reason_the_error_type_and_the_attempt_count(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("shop")
    agent.capability("boom")(boom)
    agent.capability("again", retries=1)(boom)

    @agent.capability("picky", retry=tenacity.Retrying(retry=tenacity.retry_if_exception_type(OSError)))
    def picky() -> None:
        boom()

    @agent.capability("grouped")
    async def grouped() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.to_thread(boom))

    @agent.capability("slow", timeout=0.05)
    async def slow() -> None:
        await asyncio.sleep(600)

    await serve(agent)
    cases: list[tuple[str, dict[str, Any], str, str, int]] = [
        ("boom", {}, "failed", "ValueError", 1),
        ("again", {}, "attempts", "ValueError", 2),
        ("picky", {}, "failed", "ValueError", 1),
        ("grouped", {}, "failed", "ExceptionGroup", 1),
        ("slow", {}, "failed", "TimeoutError", 1),
        ("slow", {"unknown": 1}, "invalid_payload", "", 1),
    ]
    for capability, payload, reason, kind, attempts in cases:
        task = await mesh.enqueue(capability, payload)
        for wait in (task.result, mesh.task(task.id).result):
            with pytest.raises(TaskDead) as dead:
                await wait(10)
            error = dead.value
            assert (error.id, error.reason, error.error_type, error.attempts) == (task.id, reason, kind, attempts)
            assert ("test_error_attributes.py" in error.detail) == (kind != ""), capability
        failures = (await task.record()).fields.get("failures", "0")
        assert failures == str(attempts if kind else 0), capability


async def test_task_failed_exception_has_the_reason_passed_to_reject(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")

    @agent.capability("refuse")
    async def refuse() -> None:
        raise Reject("we are closed")

    await serve(agent)
    with pytest.raises(TaskFailed) as failed:
        await mesh.call("refuse", timeout=30)
    error = failed.value
    assert (str(error), error.reason, error.error_type, error.attempts) == ("we are closed", "we are closed", "", 1)


@pytest.mark.parametrize(
    ("reason", "said"),
    [
        (None, "no reason was given"),
        (ValueError("why"), "ValueError: why"),
        (17, "17"),
        ("\ud800", "\\ud800"),
        (["a", "b"], "['a', 'b']"),
    ],
)
async def test_non_string_reason_is_converted_to_a_string(mesh: Mesh, reason: Any, said: str) -> None:
    agent = Agent("shop")

    @agent.capability("refuse")
    async def refuse() -> None:
        raise Reject(reason)

    task = await mesh.enqueue("refuse")
    await run_until_idle(mesh, agent, timeout=30)
    with pytest.raises(TaskFailed) as failed:
        await task.result(30)
    assert str(failed.value) == said


async def test_error_type_comes_from_the_exception_and_not_the_reason_text(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")

    Disturbance = type("Störung", (Exception,), {})

    @agent.capability("fails")
    async def fails(how: str) -> None:
        if how == "own":
            raise Disturbance("it rains")
        if how == "noted":
            error = KeyError()
            error.add_note("in the cellar")
            raise error
        raise Reject(how)

    @agent.workflow("fail")
    async def fail(run: Run, how: str) -> list[str]:
        if how == "child":
            raise LookupError("lost")
        try:
            await (run.call("fails", how=how) if how != "of a child" else run.child("fail", how="child"))
        except StepFailed as error:
            return [error.reason, error.error_type]
        return []

    await serve(agent)
    for how, said in {
        "own": ["Störung: it rains", "Störung"],
        "noted": ["KeyError (note: in the cellar)", "KeyError"],
        "closed": ["closed", ""],
        "fraud: a stolen card": ["fraud: a stolen card", ""],
        "of a child": ["LookupError: lost", "LookupError"],
    }.items():
        assert await (await mesh.start("fail", how=how)).result(10) == said


async def test_run_failed_and_step_failed_exceptions_have_the_error_type_and_traceback(
    mesh: Mesh, serve: Serve
) -> None:
    agent, seen = Agent("shop"), []
    agent.capability("boom")(boom)

    @agent.workflow("calls")
    async def calls(run: Run, how: str) -> None:
        try:
            await (run.step(boom) if how == "step" else run.call("boom") if how == "task" else run.auction("boom"))
        except StepFailed as error:
            seen.append((error.reason, error.error_type, error.path, error.attempts, "in boom" in error.detail))
            raise

    await serve(agent)
    for how in ("task", "step", "auction"):
        run = await mesh.start("calls", how=how)
        with pytest.raises(RunFailed) as failed:
            await run.result(10)
        error = failed.value
        assert (error.id, error.error_type) == (run.id, "StepFailed")
        assert error.reason == str(error)
        assert "in calls" in error.detail
        assert "in boom" in error.detail
    assert set(seen) == {("ValueError: the disk is full", "ValueError", "boom.0", 1, True)}


async def test_remote_error_and_auction_failed_exceptions_name_the_error_type_raised_by_the_handler(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("shop")
    agent.capability("boom")(boom)
    agent.on("boom")(lambda message: boom())
    id = await serve(agent)
    with pytest.raises(RemoteError) as remote:
        await mesh.request("boom", to=id, timeout=30)
    error = remote.value
    assert (error.agent, error.error_type, error.reason) == (id, "ValueError", "ValueError: the disk is full")
    auction = await mesh.auction("boom", window=0.2)
    with pytest.raises(AuctionFailed) as failed:
        await auction.result(30)
    assert (failed.value.id, failed.value.error_type) == (auction.id, "ValueError")


@pytest.mark.leaves_work
async def test_result_timeout_reports_the_task_state(mesh: Mesh, serve: Serve) -> None:
    with pytest.raises(
        ResultTimeout, match=r"within 0.3 s: it is queued, and no live agent offers nothing; it was not"
    ):
        await mesh.call("nothing", timeout=0.3)
    agent, gate = Agent("shop", slots=1), asyncio.Event()

    @agent.capability("wait")
    async def wait() -> None:
        await gate.wait()

    await serve(agent)
    tasks = [await mesh.enqueue("wait") for _ in range(2)]

    async def both() -> bool:
        states = set()
        for task in tasks:
            with pytest.raises(ResultTimeout, match=r"within 0.02 s: it is \w+; it was not cancelled") as late:
                await task.result(0.02)
            states.add(str(late.value).partition(": it is ")[2].partition(";")[0])
        return states == {"running", "queued"}

    # An agent that has read one task too many holds it for a moment, and hands it back.
    await eventually(both)
    gate.set()


@pytest.mark.leaves_work
async def test_waiting_on_a_misspelled_capability_suggests_the_right_name(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(reply_listener, "FIRST_POLL_DELAY_S", 0.02)
    agent = Agent("shop")
    agent.capability("summarize")(boom)
    await serve(agent)
    calls = [asyncio.create_task(mesh.call("sumarize")) for _ in range(3)]
    await eventually(lambda: caplog.messages)
    task = await mesh.enqueue("sumarize")
    with pytest.raises(ResultTimeout, match="no live agent offers sumarize; did you mean summarize"):
        await task.result(0.05)
    for call in calls:
        call.cancel()
    assert [text.partition(" is waiting: ")[2] for text in caplog.messages] == [
        "no live agent offers sumarize; did you mean summarize?"
    ]


async def test_client_side_error_says_that_nothing_was_sent(mesh: Mesh) -> None:
    with pytest.raises(InvalidPayload, match="Nothing was sent"):
        await mesh.store.command("GET", None)


@pytest.mark.parametrize("how", ["fail", "again"])
async def test_task_that_succeeds_on_retry_has_no_error(mesh: Mesh, serve: Serve, how: str) -> None:
    from streammesh import Retry, TaskContext

    agent = Agent("shop")

    @agent.capability("flaky", retry=_at_once())
    async def flaky(ctx: TaskContext) -> int:
        if ctx.attempt == 1:
            raise ValueError("not yet") if how == "fail" else Retry(reason="not yet")
        return ctx.attempt

    await serve(agent)
    task = await mesh.enqueue("flaky")
    assert await task.result(30) == 2
    record = await task.record()
    assert (record.error, "error_detail" in record.fields, record.fields.get("failures")) == (
        "",
        False,
        "1" if how == "fail" else None,
    )


def _at_once() -> Any:
    import tenacity

    return tenacity.Retrying(stop=tenacity.stop_after_attempt(3), wait=tenacity.wait_none())


async def test_exception_raised_by_a_handler_while_it_is_cancelled_is_not_counted_as_a_failure(
    mesh: Mesh, serve: Serve
) -> None:
    agent, begun = Agent("shop", grace=0.05), []

    def declared(agent: Agent) -> Callable[..., Any]:
        @agent.capability("holds")
        async def holds() -> None:
            begun.append(1)
            try:
                await asyncio.sleep(600)
            except asyncio.CancelledError:
                raise RuntimeError("rolled back") from None

        return holds

    declared(agent)
    await serve(agent)
    cancelled, held = await mesh.enqueue("holds"), await mesh.enqueue("holds")
    await eventually(lambda: len(begun) == 2)
    await cancelled.cancel()

    async def state(task: Any, wanted: str) -> bool:
        return bool((await task.record()).state == wanted)

    await eventually(lambda: state(cancelled, "cancelled"))
    agent.stop()
    await eventually(lambda: state(held, "queued"))
    assert "failures" not in (await held.record()).fields
    await held.cancel()


@pytest.mark.leaves_work
@pytest.mark.full
async def test_result_timeout_explains_why_a_run_is_stuck(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")

    @agent.workflow("spins")
    async def spins(run: Run) -> None:
        for _ in count():
            await asyncio.sleep(0)

    await serve(agent)
    run = await mesh.start("spins")
    await eventually(lambda: _is_stuck(run))
    hint = f"run explain {run.id} -N {mesh.namespace}`"
    with pytest.raises(ResultTimeout, match=rf"it is stuck and needs an operator: the workflow ran for \d+ .*{hint}"):
        await run.result(0.05)


async def _is_stuck(run: RunHandle[Any]) -> bool:
    return (await run.head()).state == "stuck"


async def test_step_failed_detail_names_the_step_function_even_if_the_error_message_is_long(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("a")

    def verbose() -> None:
        raise ValueError("x" * 3000)

    @agent.workflow("w")
    async def w(run: Run) -> str:
        try:
            await run.step(verbose)
        except StepFailed as error:
            return error.detail
        return ""

    await serve(agent)
    assert "in verbose" in await (await mesh.start("w")).result(10)


async def test_step_failed_detail_names_the_task_handler_even_if_the_error_message_is_long(mesh: Mesh) -> None:
    agent = Agent("ann")

    @agent.capability("fails")
    async def fails_here() -> None:
        raise ValueError("é" * 1500)

    @agent.workflow("asks")
    async def asks(run: Run) -> str:
        with pytest.raises(StepFailed) as caught:
            await run.call("fails")
        return caught.value.detail

    async with working(mesh, agent):
        assert "in fails_here" in await (await mesh.start("asks")).result(10)


async def test_truncated_step_traceback_keeps_the_user_frame_despite_many_library_frames(mesh: Mesh) -> None:
    agent = Agent("shop")

    def fetch() -> None:
        redis.Redis.from_url("unix:///nowhere").ping()

    @agent.workflow("order")
    async def order(run: Run) -> str:
        with pytest.raises(StepFailed) as raised:
            await run.step(fetch)
        return raised.value.detail

    async with working(mesh, agent):
        detail = await (await mesh.start("order")).result(20)
    assert re.match(r'  File ".*attributes.py", line \d+, in fetch\n  ...\n.*ConnectionError', detail, re.DOTALL)
    assert len(detail) <= 1000
