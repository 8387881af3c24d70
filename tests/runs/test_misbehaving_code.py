"""However user code ends a step or an activation, the run gets an outcome and other runs are unaffected."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
from collections.abc import Callable
from decimal import Decimal, getcontext
from types import FunctionType
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import RunFailed, StepFailed
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


class Abort(BaseException):
    """Of nobody's family."""


class Mute(Exception):
    def __str__(self) -> str:
        raise ValueError("no text")


class Truthless(Exception):
    def __bool__(self) -> bool:
        raise ValueError("the truth of this is ambiguous")


def from_elsewhere() -> BaseException:
    """Raises in a folder whose name is no UTF-8."""
    FunctionType(compile("raise ValueError('here')", "caf\udce9/app.py", "exec"), {"__name__": "app"})()
    raise AssertionError


WORST: dict[str, Callable[[], BaseException]] = {
    "SystemExit": lambda: SystemExit(3),
    "KeyboardInterrupt": KeyboardInterrupt,
    "GeneratorExit": GeneratorExit,
    "CancelledError": asyncio.CancelledError,
    "concurrent": concurrent.futures.CancelledError,
    "StopIteration": StopIteration,
    "StopAsyncIteration": StopAsyncIteration,
    "Abort": lambda: Abort("no"),
    "Mute": Mute,
    "Truthless": Truthless,
    "BaseExceptionGroup": lambda: BaseExceptionGroup("many", [asyncio.CancelledError(), Abort()]),
    "from elsewhere": from_elsewhere,
    "half an emoji": lambda: ValueError("\ud83d"),
    "no UTF-8": lambda: FileNotFoundError("caf\udce9"),
}


def worst_agent() -> Agent:
    agent = Agent("worst")

    @agent.workflow("step")
    async def step(run: Run, name: str, kind: str, retries: int = 0) -> str:
        def plain() -> None:
            raise WORST[name]()

        async def on_loop() -> None:
            raise WORST[name]()

        try:
            await run.step(plain if kind == "def" else on_loop, retries=retries)
        except StepFailed as error:
            return str(error)
        return "no error"

    @agent.workflow("itself")
    async def itself(run: Run, name: str) -> None:
        raise WORST[name]()

    @agent.workflow("parent")
    async def parent(run: Run, name: str) -> str:
        try:
            await run.child("itself", name=name)
        except StepFailed as error:
            return str(error)
        return "no error"

    return agent


@pytest.mark.parametrize("kind", ["def", "async def"])
async def test_any_exception_in_a_step_reaches_the_workflow(mesh: Mesh, serve: Serve, kind: str) -> None:
    await serve(worst_agent())
    runs = [await mesh.start("step", name=name, kind=kind, retries=n % 2) for n, name in enumerate(WORST)]
    said = await asyncio.gather(*(run.result(15) for run in runs))
    assert all(said)
    assert "no error" not in said


async def test_decimal_context_does_not_leak_between_runs_and_tasks(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("bank")
    # Now this thread has a context of decimals, which all that begins here would share.
    exact = str(Decimal("1234567.89") * 2)

    def roughly() -> str:
        getcontext().prec = 3
        return str(Decimal("1234567.89") * 2)

    @agent.capability("rough")
    async def rough() -> str:
        return roughly()

    agent.capability("rough-thread")(roughly)

    @agent.capability("exact")
    async def double() -> str:
        return str(Decimal("1234567.89") * 2)

    @agent.workflow("sum")
    async def total(run: Run) -> list[str]:
        first = await run.step(roughly)
        then = str(Decimal("1234567.89") * 2)
        return [first, then, roughly()]

    @agent.workflow("asked")
    async def asked(run: Run) -> None:
        @run.update("third")
        async def third() -> str:
            found = str(Decimal(1) / 3)
            getcontext().prec = 3
            return found

        await run.signal("end")

    await serve(agent)
    run = await mesh.start("asked")
    assert len({await run.update("third", timeout=20) for _ in range(3)}) == 1
    await run.signal("end")
    for _ in range(2):
        assert await mesh.call("exact") == exact
        assert await (await mesh.start("sum")).result(20) == ["2.47E+6", exact, "2.47E+6"]
        assert await mesh.call("rough") == await mesh.call("rough-thread") == "2.47E+6"


async def test_any_exception_in_a_child_workflow_reaches_its_parent(mesh: Mesh, serve: Serve) -> None:
    await serve(worst_agent())
    runs = [await mesh.start("parent", name=name) for name in WORST]
    said = await asyncio.gather(*(run.result(15) for run in runs))
    assert "no error" not in said


async def test_uncaught_cancelled_error_fails_a_run_that_was_never_cancelled(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("leaking")

    @agent.workflow("leak")
    async def leak(run: Run) -> None:
        task = asyncio.ensure_future(asyncio.sleep(100))
        task.cancel()
        await task

    await serve(agent)
    run = await mesh.start("leak")
    with pytest.raises(RunFailed, match=r"CancelledError.*the code cancelled itself"):
        await run.result(10)
    (line,) = [one for one in caplog.records if one.levelno >= logging.ERROR and run.id in one.getMessage()]
    assert line.exc_info


async def test_timed_out_step_is_cancelled_and_its_run_can_park(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("late")
    stopped = asyncio.Event()

    async def endless() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            stopped.set()
            raise

    @agent.workflow("impatient")
    async def impatient(run: Run) -> str:
        try:
            async with asyncio.timeout(0.05):
                await run.step(endless)
        except TimeoutError:
            await run.signal("go")
        return "late"

    await serve(agent)
    run = await mesh.start("impatient")
    await asyncio.wait_for(stopped.wait(), 10)
    await reaches(run, "parked")
    await run.signal("go")
    assert await run.result(10) == "late"


def _cancel_me() -> asyncio.Task[Any]:
    me = asyncio.current_task()
    assert me is not None
    me.cancel()
    return me


async def _waits() -> None:
    _cancel_me()
    await asyncio.sleep(60)


async def _raises() -> None:
    _cancel_me()
    raise ValueError("as well")


async def _returns() -> int:
    _cancel_me()
    return 5


async def _takes_back() -> int:
    _cancel_me().uncancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    return 5


async def _in_a_group() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(60))
        _cancel_me()


async def _under_a_timeout() -> None:
    async with asyncio.timeout(60):
        _cancel_me()
        await asyncio.sleep(60)


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("worst", [_waits, _raises, _returns, _takes_back, _in_a_group, _under_a_timeout])
async def test_step_that_cancels_its_own_asyncio_task_returns_or_fails_instead_of_hanging(
    mesh: Mesh, serve: Serve, worst: Callable[[], Any], retries: int
) -> None:
    agent = Agent("selfish")

    @agent.workflow("selfish")
    async def selfish(run: Run) -> Any:
        try:
            return await run.step(worst, retries=retries)
        except StepFailed as error:
            return str(error)

    await serve(agent)
    result = await (await mesh.start("selfish")).result(10)
    if worst in (_returns, _takes_back):
        assert result == 5
    else:
        assert result.startswith(
            ("CancelledError (note: nobody asked for it: the code cancelled itself", "ValueError: as well")
        )


async def test_step_fails_if_other_code_cancels_its_asyncio_task_before_it_starts(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("hostile")

    async def cancels_the_next() -> None:
        known = asyncio.all_tasks()
        for _ in range(10):
            await asyncio.sleep(0)
            for task in asyncio.all_tasks() - known:
                task.cancel()

    @agent.workflow("both")
    async def both(run: Run) -> list[Any]:
        steps = [asyncio.create_task(run.step(one)) for one in (cancels_the_next, _waits)]
        return [repr(one) for one in await asyncio.gather(*steps, return_exceptions=True)]

    await serve(agent)
    said = await (await mesh.start("both")).result(10)
    assert "the code cancelled itself" in said[1]


async def test_cancelled_step_is_not_retried(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("late")
    begun: list[int] = []

    async def stubborn() -> None:
        begun.append(1)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise ValueError("not now") from None

    @agent.workflow("impatient")
    async def impatient(run: Run) -> str:
        try:
            async with asyncio.timeout(0.05):
                await run.step(stubborn, retries=5)
        except TimeoutError:
            await run.sleep(0.5)
        return "late"

    await serve(agent)
    assert await (await mesh.start("impatient")).result(10) == "late"
    assert begun == [1]


@pytest.mark.parametrize("method", ["close", "stop", "run_forever"])
async def test_workflow_cannot_run_stop_or_close_its_loop(mesh: Mesh, serve: Serve, method: str) -> None:
    agent = Agent("closer")

    @agent.workflow("closer")
    async def closer(run: Run) -> str:
        try:
            getattr(asyncio.get_running_loop(), method)()
        except RuntimeError as error:
            await run.sleep(0.01)
            return str(error)
        return "ended"

    await serve(agent)
    assert "a workflow cannot run, stop or close its event loop" in await (await mesh.start("closer")).result(10)


@pytest.mark.full
async def test_step_survives_over_a_thousand_retries(mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("streammesh.agent.runs.step_backoffs.MAX_RETRY_DELAY_S", 0.0)
    agent = Agent("stubborn")
    tries: list[int] = []

    async def flaky() -> int:
        tries.append(1)
        if len(tries) < 1100:
            raise OSError("not yet")
        return len(tries)

    @agent.workflow("stubborn")
    async def stubborn(run: Run) -> int:
        return int(await run.step(flaky, retries=2000))

    await serve(agent)
    assert await (await mesh.start("stubborn")).result(15) == 1100


async def test_failed_run_records_the_error_location_and_traceback(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("buggy")

    async def deeper() -> None:
        raise KeyError("missing")

    @agent.workflow("buggy")
    async def buggy(run: Run) -> None:
        await run.sleep(0)
        await deeper()

    await serve(agent)
    run = await mesh.start("buggy")
    with caplog.at_level(logging.ERROR, "streammesh.agent"), pytest.raises(RunFailed):
        await run.result(10)
    end = (await run.history())[-1]
    assert end["what"] == "end"
    assert end["where"].startswith(__file__ + ":")
    assert "in deeper" in end["detail"]
    head = await run.head()
    assert head.fields["error_at"] == end["where"]
    assert head.fields["error_detail"] == end["detail"]
    lines = await eventually(lambda: [one for one in caplog.records if f"run={run.id} failed" in one.getMessage()])
    assert len(lines) == 1
    assert lines[0].exc_info


async def test_one_failing_item_does_not_fail_its_batch(mesh: Mesh) -> None:
    from streammesh.store.batcher import Batch

    sent: list[list[int]] = []

    async def send(items: list[int]) -> list[int]:
        sent.append(items)
        await asyncio.sleep(0)
        if 13 in items:
            raise ValueError("13")
        return items

    batch: Batch[int, int] = Batch(send)
    got: list[Any] = await asyncio.gather(*(batch.put(n) for n in range(100)), return_exceptions=True)
    assert [n for n in range(100) if got[n] != n] == [13]
    assert isinstance(got[13], ValueError)
    assert len(sent) < 20


async def test_sync_steps_that_wait_for_other_runs_do_not_deadlock_the_thread_pool(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("narrow", slots=1)
    loop = asyncio.get_running_loop()

    @agent.workflow("inner")
    async def inner(run: Run) -> int:
        return int(await run.step(lambda: 1))

    def start_and_wait(id: str) -> int:
        async def work() -> int:
            return int(await (await mesh.start("inner", id=id)).result(15))

        return asyncio.run_coroutine_threadsafe(work(), loop).result(15)

    @agent.workflow("outer")
    async def outer(run: Run) -> int:
        return int(await run.step(start_and_wait, f"inner-{run.id}"))

    await serve(agent)
    runs = [await mesh.start("outer") for _ in range(3)]
    assert await asyncio.gather(*(run.result(20) for run in runs)) == [1, 1, 1]
