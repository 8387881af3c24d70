"""Concurrent callers share round trips, but one caller's failure does not affect the others."""

from __future__ import annotations

import asyncio

import pytest

from streammesh.errors import StoreUnavailable
from streammesh.store.batcher import SPLIT_THRESHOLD, Batch

pytestmark = pytest.mark.anyio


class Line:
    """A server that is as slow as the test wants: each call waits for `go`."""

    def __init__(self, broken: str = "") -> None:
        self.calls: list[list[str]] = []
        self.called, self.go = asyncio.Event(), asyncio.Event()
        self.broken = broken

    async def send(self, items: list[str]) -> list[str]:
        self.calls.append(items)
        self.called.set()
        await self.go.wait()
        if self.broken in items:
            raise ValueError(f"{self.broken} is refused")
        return [item.upper() for item in items]


async def test_concurrent_items_are_sent_in_order_in_one_batch() -> None:
    line = Line()
    batch = Batch(line.send)
    line.go.set()
    assert await asyncio.gather(*map(batch.put, "abcd")) == [*"ABCD"]
    assert line.calls == [[*"abcd"]]


async def test_items_added_while_a_batch_is_being_sent_go_together_in_the_next_batch() -> None:
    line = Line()
    batch = Batch(line.send)
    first = asyncio.create_task(batch.put("a"))
    await line.called.wait()
    others = asyncio.gather(*map(batch.put, "bcd"))
    await asyncio.sleep(0)
    line.go.set()
    assert [await first, *await others] == [*"ABCD"]
    assert line.calls == [["a"], [*"bcd"]]


async def test_cancelled_caller_sends_nothing_and_blocks_no_other_caller() -> None:
    line = Line()
    batch = Batch(line.send)
    line.go.set()
    gone, stays = asyncio.create_task(batch.put("a")), asyncio.create_task(batch.put("b"))
    await asyncio.sleep(0)
    gone.cancel()
    assert await stays == "B"
    assert await batch.put("c") == "C"
    assert line.calls == [["b"], ["c"]]


async def test_rejected_item_does_not_fail_the_rest_of_its_batch() -> None:
    line = Line(broken="c")
    batch = Batch(line.send)
    line.go.set()
    ends = await asyncio.gather(*map(batch.put, "abcd"), return_exceptions=True)
    assert [str(end) for end in ends] == ["A", "B", "c is refused", "D"]


async def test_batch_that_fails_with_store_unavailable_is_not_retried_item_by_item() -> None:
    calls = 0

    async def away(items: list[str]) -> list[str]:
        nonlocal calls
        calls += 1
        raise StoreUnavailable("away")

    ends = await asyncio.gather(*map(Batch(away).put, "abcd"), return_exceptions=True)
    assert [type(end) for end in ends] == [StoreUnavailable] * 4
    assert calls == 1


@pytest.mark.parametrize(
    ("halves", "callers", "sizes"),
    [
        (True, 4 * SPLIT_THRESHOLD, [2 * SPLIT_THRESHOLD, 2 * SPLIT_THRESHOLD]),
        (True, SPLIT_THRESHOLD - 1, [SPLIT_THRESHOLD - 1]),
        (False, SPLIT_THRESHOLD, [SPLIT_THRESHOLD]),
    ],
)
async def test_large_batch_is_split_into_two_calls(halves: bool, callers: int, sizes: list[int]) -> None:
    line, items = Line(), [*map(str, range(callers))]
    line.go.set()
    assert await asyncio.gather(*map(Batch(line.send, halves=halves).put, items)) == items
    assert [len(call) for call in line.calls] == sizes
