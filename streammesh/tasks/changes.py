"""Implements `Task.watch` and `RunHandle.watch`.

Scripts that change a task or run notify the clients that watch it. Unwatched work causes no notifications.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Protocol, TypeVar

from streammesh.store.reply_listener import Replies
from streammesh.tasks.record import TaskRecord
from streammesh.tasks.result_stream import POLL_INTERVAL_S
from streammesh.tasks.results import Results


class _Stateful(Protocol):
    @property
    def state(self) -> Any: ...


Record = TypeVar("Record", bound=_Stateful)


async def changes(
    id: str,
    read: Callable[[], Awaitable[Record]],
    reported: Callable[[Record], object],
    results: Results,
    replies: Replies,
) -> AsyncIterator[Record]:
    """Yield the record of a task or of 'run <id>' now and after each change of ``reported``, until it ends."""
    changed = asyncio.Event()

    def on_change(_: object) -> None:
        changed.set()

    # See lua/lib/progress_watchers.lua.
    channel = f"{id}/~changes" if id.startswith("run ") else id
    ended = replies.expect(id)
    ended.add_done_callback(on_change)
    replies.watch(channel, on_change)
    seen: object = None
    try:
        await results.watch(id)
        while True:
            changed.clear()
            had_ended, record = ended.done(), await read()
            if (current := reported(record)) != seen:
                seen = current
                yield record
            if record.state.final:
                return
            if had_ended:
                # New work has taken the ID, and its record lists no watchers.
                ended = replies.expect(id)
                ended.add_done_callback(on_change)
                await results.watch(id)
                continue
            try:
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await changed.wait()
            except TimeoutError:
                # Register again, in case Redis lost its list of watchers.
                await results.watch(id)
    finally:
        replies.forget(id, ended)
        replies.unwatch(channel, on_change)


def task_progress(record: TaskRecord) -> object:
    """Return the values whose change `Task.watch` reports."""
    return [record.fields.get(name) for name in ("state", "attempt", "progress")]
