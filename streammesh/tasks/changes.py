"""Implements `Task.watch`.

Scripts that change a task notify the clients that watch it. Unwatched tasks cause no notifications.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

from streammesh.store.reply_listener import Replies
from streammesh.tasks.record import TaskRecord
from streammesh.tasks.result_stream import POLL_INTERVAL_S
from streammesh.tasks.results import Results


async def changes(
    id: str, read: Callable[[str], Awaitable[TaskRecord]], results: Results, replies: Replies
) -> AsyncIterator[TaskRecord]:
    """Yield the task record now and after each change, until the task finishes. Raises TaskNotFound."""
    changed = asyncio.Event()

    def on_change(_: object) -> None:
        changed.set()

    ended = replies.expect(id)
    ended.add_done_callback(on_change)
    replies.watch(id, on_change)
    seen: tuple[str | None, ...] = ()
    try:
        await results.watch(id)
        while True:
            changed.clear()
            record = await read(id)
            current = tuple(record.fields.get(name) for name in ("state", "attempt", "progress"))
            if current != seen:
                seen = current
                yield record
            if record.state.final:
                return
            try:
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await changed.wait()
            except TimeoutError:
                # Register again, in case Redis lost its list of watchers.
                await results.watch(id)
    finally:
        replies.forget(id, ended)
        replies.unwatch(id, on_change)
