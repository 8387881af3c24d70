"""The queue through which ``def`` handlers reach their threads."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from streammesh import Refuse
from streammesh.runtime.guarded_call import Raised
from streammesh.runtime.thread_queue import ThreadQueue


class Pool(ThreadPoolExecutor):
    """Starts nothing before `opened` is set, and accepts only ``room`` more submissions."""

    def __init__(self) -> None:
        super().__init__(8)
        self.opened, self.room = threading.Event(), 10**6

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        if self.room <= 0:
            raise RuntimeError("can't start new thread")
        self.room -= 1
        return super().submit(lambda: self.opened.wait(20) and function())


@pytest.fixture
def pool() -> Iterator[Pool]:
    with Pool() as threads:
        yield threads


def detach(_: object) -> bool:
    return False


async def queued(queue: ThreadQueue, *functions: Callable[[], Any]) -> list[asyncio.Task[Any]]:
    calls = [asyncio.create_task(queue.call(function, detach)) for function in functions]
    await asyncio.sleep(0)
    return calls


async def test_calls_that_arrive_together_all_get_a_thread(pool: Pool) -> None:
    queue = ThreadQueue(pool)
    pool.opened.set()
    for _ in range(30):
        quick = [partial(int, n) for n in range(8)]
        assert await asyncio.gather(*await queued(queue, *quick)) == [*range(8)]
        everyone = threading.Barrier(8, timeout=20)
        assert sorted(await asyncio.gather(*await queued(queue, *[everyone.wait] * 8))) == [*range(8)]


async def test_loop_callbacks_scheduled_by_a_threaded_call_run_before_its_caller_resumes(pool: Pool) -> None:
    queue, loop, chunks = ThreadQueue(pool), asyncio.get_running_loop(), set[int]()
    pool.opened.set()

    async def emits(n: int) -> bool:
        await queue.call(partial(loop.call_soon_threadsafe, chunks.add, n), detach)
        return n in chunks

    assert all(await asyncio.gather(*map(emits, range(200))))


async def test_a_call_that_is_cancelled_while_queued_never_starts(pool: Pool) -> None:
    ran = list[int]()
    first, second = await queued(ThreadQueue(pool), partial(ran.append, 1), partial(ran.append, 2))
    first.cancel()
    await asyncio.wait({first})
    pool.opened.set()
    await second
    assert first.cancelled()
    assert ran == [2]


async def test_cancelled_caller_can_wait_until_its_thread_has_finished(pool: Pool) -> None:
    loop, started, left, finish = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event(), threading.Event()
    pool.opened.set()

    def work() -> None:
        loop.call_soon_threadsafe(started.set)
        finish.wait(20)

    call = asyncio.create_task(ThreadQueue(pool).call(work, lambda _: left.set() or True))
    await started.wait()
    call.cancel()
    await left.wait()
    assert not call.done()
    finish.set()
    await asyncio.wait({call})
    assert call.cancelled()


@pytest.mark.parametrize("room", [0, 1])
async def test_calls_are_rejected_and_never_start_if_no_thread_is_available(pool: Pool, room: int) -> None:
    queue, ran = ThreadQueue(pool), list[int]()
    pool.room = room
    calls = await queued(queue, *(partial(ran.append, n) for n in range(3)))
    pool.opened.set()
    for refused in (await asyncio.gather(*calls, return_exceptions=True))[room:]:
        assert isinstance(refused, Raised)
        assert isinstance(refused.error, Refuse)
    pool.room = 1
    await queue.call(partial(ran.append, 9), detach)
    assert ran == [*range(room), 9]
