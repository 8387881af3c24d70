"""The thread pool for steps is shared fairly between runs, and never leaks capacity."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from streammesh import Refuse
from streammesh.agent.runs import local_steps
from streammesh.agent.runs.local_steps import Threads
from streammesh.runtime.guarded_call import Raised, call_function, in_thread
from tests.support.eventually import eventually

pytestmark = pytest.mark.anyio


@pytest.fixture
def threads(monkeypatch: pytest.MonkeyPatch) -> Threads:
    """One at a time."""
    monkeypatch.setattr(local_steps, "SLOT_WAIT_S", 600.0)
    return Threads("a", 1)


async def test_run_with_many_steps_does_not_starve_other_runs(threads: Threads) -> None:
    did: list[str] = []
    runs = ["large"] * 20 + ["small", "other"]
    asked = threading.Event()

    def step(run: str) -> None:
        # Else the first ones may end before the last ones have asked.
        asked.wait(30)
        did.append(run)

    steps = asyncio.gather(*(threads.call(run, partial(step, run)) for run in runs))
    asyncio.get_running_loop().call_soon(asked.set)
    await steps
    assert did[:4] == ["large", "large", "small", "other"]
    assert sorted(did) == sorted(runs)


async def test_cancelling_a_step_that_waits_for_a_thread_does_not_block_the_next_step(threads: Threads) -> None:
    did: list[int] = []
    steps = [asyncio.create_task(threads.call("run", partial(did.append, number))) for number in range(9)]
    await asyncio.sleep(0)
    for step in steps[1::2]:
        step.cancel()
    await asyncio.gather(*steps, return_exceptions=True)
    await threads.call("run", partial(did.append, 9))
    assert did == [0, 2, 4, 6, 8, 9]


async def test_in_thread_raises_refuse_and_skips_the_function_if_no_thread_can_start() -> None:
    class Full(ThreadPoolExecutor):
        queued: Callable[[], Any]

        def submit(self, function: Callable[..., Any], /, *args: Any, **_: Any) -> Any:
            self.queued = partial(function, *args)
            raise RuntimeError("can't start new thread")

    threads, did = Full(), list[int]()
    with pytest.raises(Raised) as caught:
        await in_thread(partial(did.append, 1), threads)
    assert isinstance(caught.value.error, Refuse)
    threads.queued()
    assert did == []


async def test_abandoned_step_thread_does_not_occupy_the_pool(
    threads: Threads, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(local_steps, "THREADS", 1)
    threads, over = Threads("a", 1), threading.Event()
    try:
        for _ in range(3):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await threads.call("hangs", over.wait)
        async with asyncio.timeout(10):
            assert await threads.call("other", lambda: "done") == "done"
    finally:
        over.set()
    assert caplog.text.count("its thread is abandoned") == 3


@pytest.mark.parametrize(
    ("function", "on_loop"),
    [(lambda: 1, False), (lambda: asyncio.sleep(0, 1), True), (partial(asyncio.sleep, 0, 1), True)],
)
async def test_finish_callback_runs_in_the_same_thread_as_the_function(function: Any, on_loop: bool) -> None:
    def fails(answer: int) -> None:
        raise LookupError(answer, threading.current_thread() is threading.main_thread())

    with pytest.raises(Raised) as caught:
        await call_function(function, finish=fails)
    assert isinstance(caught.value.error, LookupError)
    assert caught.value.error.args == (1, on_loop)


async def test_other_runs_still_get_a_thread_when_one_run_fills_the_step_thread_pool(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(local_steps, "SLOT_WAIT_S", 0.0)
    monkeypatch.setattr(local_steps, "THREADS", 2)
    threads, over, begun = Threads("a", 1), threading.Event(), list[int]()
    large = asyncio.gather(*(threads.call("large", over.wait, on_start=partial(begun.append, n)) for n in range(5)))
    try:
        await eventually(lambda: len(begun) == 2)
        async with asyncio.timeout(20):
            assert await asyncio.gather(*(threads.call("small", int) for _ in range(3))) == [0, 0, 0]
        assert len(begun) == 2
    finally:
        over.set()
        await large


@pytest.mark.parametrize(("function", "on_loop"), [(lambda: 1, False), (lambda: asyncio.sleep(0, 1), True)])
async def test_step_result_callback_runs_in_the_thread_that_computed_the_result(
    threads: Threads, function: Any, on_loop: bool
) -> None:
    def finish(answer: int) -> tuple[int, bool]:
        return answer, threading.current_thread() is threading.main_thread()

    assert await threads.call("run", function, finish) == (1, on_loop)


async def test_steps_that_wait_for_each_other_all_get_a_thread() -> None:
    threads, barrier = Threads("a", 20), threading.Barrier(20, timeout=30)
    assert sorted(await asyncio.gather(*(threads.call("run", barrier.wait) for _ in range(20)))) == [*range(20)]
