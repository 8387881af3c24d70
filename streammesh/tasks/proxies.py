"""Keeps a forwarded task open while its proxy runs. See agent/tasks/cross_shard_limits.py for the forwarding.

The field ``proxy`` of the task's record says that the proxy may be running. No script can see both shards, so
`due_fire` asks an agent to check that before it ends a cancelled or overdue task.

The field ``proxy_attempt`` counts the attempts of the handler, across all proxies of the task. A claim of a task with
that field only checks on the proxy, and counts no attempt.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streammesh.wire.durability import PRIMARY
from streammesh.wire.keys import Keys

if TYPE_CHECKING:
    from streammesh.store.store import Store

#: The ``error`` of a forwarded task. Stored tasks have it, and it is compared, so do not reword it.
MARKER = "task {} does its work, in the shard of its limits"
#: How often and how long `Proxies.has_started` waits for an agent to forward a task that it has claimed.
FORWARDING_CHECKS, FORWARDING_CHECK_S = 50, 0.01


class Proxies:
    """Sets and clears the field ``proxy``, and tells whether a forwarded task has started."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def note_start(self, id: str, proxy: str, agent: str, attempt: int, failures: int) -> list[str] | None:
        """Return the ``identity``, ``enqueued_at`` and ``step`` of the task ``id``, or None if it must not start."""
        prefix = self._keys.prefix(self._keys.shard_of(id))
        args = id, proxy, agent, attempt, failures
        while True:
            status, *fields = await self._store.run("task_note_proxy", [prefix], args, durability=PRIMARY)
            if status == "ok":
                return list(fields)
            # The task's shard can fail over alone, and lose the cancellation.
            read = "HMGET", self._keys.task(id), "state", "cancel"
            state, cancelled_by = await self._store.read_outcome(prefix, read, any)
            if cancelled_by is not None or state not in ("delayed", "queued", "running"):
                return None

    async def has_started(self, id: str) -> bool:
        """Return whether the handler of the task ``id`` has started, in its own shard or in a proxy.

        The field ``proxy`` is not enough: tasks that 0.6 forwarded lack it, and a task may predate its limits.
        """
        read = "HMGET", self._keys.task(id), "state", "attempt", "error", "retried"
        for _ in range(FORWARDING_CHECKS):
            state, attempt, error, retried = await self._store.command(*read)
            proxy = self._keys.work_of(id, retried or "")
            if error == MARKER.format(proxy):
                # A proxy may inherit a count, and may take back an attempt.
                return all(await self._store.command("HMGET", self._keys.task(proxy), "attempt", "started_at"))
            if state != "running":
                return attempt is not None
            await asyncio.sleep(FORWARDING_CHECK_S)
        return True

    async def check(self, id: str) -> None:
        """Pass a cancellation of the task ``id`` to its proxy, and let the task end unless the proxy still runs."""
        key = self._keys.task(id)
        note, by = await self._store.command("HMGET", key, "proxy", "cancel")
        if note is None:
            return
        proxy = note.partition(" ")[0]
        if by is not None:
            await self._store.run("task_cancel", [self._keys.prefix()], ["", by, proxy])
        if await self._store.command("HGET", self._keys.task(proxy), "state") != "running":
            await self._store.command("HDEL", key, "proxy")
            await self._store.command("ZADD", self._keys.due(self._keys.shard_of(id)), "XX", 0, f"task:{id}")
