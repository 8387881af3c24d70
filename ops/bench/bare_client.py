"""The floors: the speed of redis-py on asyncio with hiredis when it does the minimum for a task.

- ``bare``: XREADGROUP COUNT 100, then one pipeline with SET EX for each result, and XACK and XDEL for the batch.
- ``bare-task``: the same reads, with one asyncio task and one pipeline (SET EX, XACK, XDEL) for each entry.

There are no records, fencing, leases or retries. A crash loses a batch, and a slow worker can overwrite a result.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import redis.asyncio as aio

from ops.bench.load import payloads

__all__ = ["QUEUE", "ROLES", "fill", "open_queue"]

QUEUE = "floor:queue"
GROUP = "floor"
RETENTION = 3600
BATCH = 100

Say = Callable[[Any], None]
Heard = Callable[[], Awaitable[str]]


async def open_queue(url: str) -> None:
    async with aio.Redis.from_url(url) as client:
        await client.xgroup_create(QUEUE, GROUP, "0", mkstream=True)


async def fill(url: str, count: int) -> None:
    """Add a backlog."""
    async with aio.Redis.from_url(url) as client:
        source = list(payloads(count))
        for at in range(0, count, 1000):
            pipe = client.pipeline(transaction=False)
            for payload in source[at : at + 1000]:
                pipe.xadd(QUEUE, {"payload": f'{{"n":"{payload["n"]}"}}'})
            await pipe.execute()


async def _read(client: aio.Redis, me: str) -> list[tuple[str, dict[str, str]]]:
    got: Any = await client.xreadgroup(GROUP, me, {QUEUE: ">"}, count=BATCH, block=2000)
    return got[0][1] if got else []


async def _batches(
    url: str, say: Say, heard: Heard, me: str
) -> AsyncIterator[tuple[aio.client.Pipeline, list[tuple[str, dict[str, str]]]]]:
    """Yield the entries of each batch, with the pipeline that stores their results and acknowledges them."""
    async with aio.Redis.from_url(url, decode_responses=True) as client:
        await client.ping()
        say("ready")
        await heard()
        while True:
            entries = await _read(client, me)
            if not entries:
                continue
            ids = [entry for entry, _ in entries]
            pipe = client.pipeline(transaction=False)
            yield pipe, entries
            pipe.xack(QUEUE, GROUP, *ids)
            pipe.xdel(QUEUE, *ids)
            await pipe.execute()


async def bare(url: str, say: Say, heard: Heard, *, me: str) -> None:
    async for pipe, entries in _batches(url, say, heard, me):
        for entry, fields in entries:
            pipe.set(f"floor:result:{entry}", fields["payload"], ex=RETENTION)


async def bare_task(url: str, say: Say, heard: Heard, *, me: str) -> None:
    async with aio.Redis.from_url(url, decode_responses=True) as client:
        await client.ping()

        async def work(entry: str, fields: dict[str, str]) -> None:
            pipe = client.pipeline(transaction=False)
            pipe.set(f"floor:result:{entry}", fields["payload"], ex=RETENTION)
            pipe.xack(QUEUE, GROUP, entry)
            pipe.xdel(QUEUE, entry)
            await pipe.execute()

        say("ready")
        await heard()
        while True:
            entries = await _read(client, me)
            await asyncio.gather(*(asyncio.create_task(work(entry, fields)) for entry, fields in entries))


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"bare": bare, "bare-task": bare_task}
