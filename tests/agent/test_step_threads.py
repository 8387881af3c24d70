"""The threads of users' functions: the runs of steps take turns, and nobody loses a place."""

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


async def test_a_run_with_many_steps_lets_others_pass(threads: Threads) -> None:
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


async def test_a_step_that_is_given_up_passes_its_turn_on(threads: Threads) -> None:
    did: list[int] = []
    steps = [asyncio.create_task(threads.call("run", partial(did.append, number))) for number in range(9)]
    await asyncio.sleep(0)
    for step in steps[1::2]:
        step.cancel()
    await asyncio.gather(*steps, return_exceptions=True)
    await threads.call("run", partial(did.append, 9))
    assert did == [0, 2, 4, 6, 8, 9]


async def test_where_no_thread_can_be_started_the_work_is_for_others_and_begins_at_no_later_time() -> None:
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


async def test_a_step_that_goes_on_after_it_was_given_up_takes_no_place(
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
async def test_an_answer_is_finished_where_its_function_runs(function: Any, on_loop: bool) -> None:
    def fails(answer: int) -> None:
        raise LookupError(answer, threading.current_thread() is threading.main_thread())

    with pytest.raises(Raised) as caught:
        await call_function(function, finish=fails)
    assert isinstance(caught.value.error, LookupError)
    assert caught.value.error.args == (1, on_loop)


async def test_a_run_that_holds_all_threads_leaves_one_to_each_other_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_steps, "SLOT_WAIT_S", 0.0)
    monkeypatch.setattr(local_steps, "THREADS", 2)
    threads, over, begun = Threads("a", 1), threading.Event(), list[int]()
    large = asyncio.gather(*(threads.call("large", over.wait, begins=partial(begun.append, n)) for n in range(5)))
    try:
        await eventually(lambda: len(begun) == 2)
        async with asyncio.timeout(20):
            assert await asyncio.gather(*(threads.call("small", int) for _ in range(3))) == [0, 0, 0]
        assert len(begun) == 2
    finally:
        over.set()
        await large
