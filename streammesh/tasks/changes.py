"""Tells what happens to a task while it happens: its record after each change of its state or progress.

The scripts that change a task tell the clients that watch it; nothing is sent for tasks that nobody watches.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

from streammesh.store.reply_listener import Replies
from streammesh.tasks.record import TaskRecord
from streammesh.tasks.result_stream import LOOK
from streammesh.tasks.results import Results


async def changes(
    id: str, read: Callable[[str], Awaitable[TaskRecord]], results: Results, replies: Replies
) -> AsyncIterator[TaskRecord]:
    """The record of the task ``id`` now, and after each change, until it has ended. Raises TaskNotFound."""
    told = asyncio.Event()

    def hear(_: object) -> None:
        told.set()

    ended = replies.expect(id)
    ended.add_done_callback(hear)
    replies.watch(id, hear)
    seen: tuple[str | None, ...] = ()
    try:
        await results.watch(id)
        while True:
            told.clear()
            record = await read(id)
            now = tuple(record.fields.get(name) for name in ("state", "attempt", "progress"))
            if now != seen:
                seen = now
                yield record
            if record.state.final:
                return
            try:
                async with asyncio.timeout(LOOK):
                    await told.wait()
            except TimeoutError:
                # A server that lost data may not know any more who watches.
                await results.watch(id)
    finally:
        replies.forget(id, ended)
        replies.unwatch(id, hear)
