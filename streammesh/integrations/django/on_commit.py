"""Holds the tasks of Django's backend until their transactions have committed."""

from __future__ import annotations

import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from typing import Any
from weakref import WeakValueDictionary

from django.db import connections

from streammesh.serialization import codec
from streammesh.wire.names import new_id

#: A transaction that has read a held result this often, and for this long, is waiting for the task.
WAITING_READS, WAITING_S = 3, 0.5

#: Task ID -> task. Only Django's commit hooks keep a task alive, so a rollback removes it.
held_tasks: WeakValueDictionary[str, HeldTask] = WeakValueDictionary()


def open_transactions(*, manual: bool) -> list[Any]:
    """Return this thread's connections that are inside ``atomic``. A ``TestCase`` never commits, so it is left out.

    Without ``manual``, so is a connection with autocommit off, whose commit hooks may never run.
    """
    return [
        connection
        for connection in connections.all(initialized_only=True)
        if connection.in_atomic_block
        and (manual or connection.commit_on_exit)
        and not any(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)
    ]


class HeldTask:
    """Calls ``send`` with the task's ID when all ``transactions`` have committed. Raises PayloadError."""

    def __init__(
        self, capability: str, payload: Mapping[str, Any], transactions: Sequence[Any], send: Callable[[str], object]
    ) -> None:
        # An invalid argument must fail while the transaction can still roll back.
        codec.encode(payload, limit=codec.MAX_VALUE_BYTES)
        self.id, self.capability, self.payload = new_id(), capability, payload
        self._uncommitted, self._send = len(transactions), send
        held_tasks[self.id] = self
        for connection in transactions:
            connection.on_commit(self._committed)

    def stays_held(self) -> bool:
        """Note a read of the result, and return whether the task still waits for the commit."""
        return True

    def _committed(self) -> None:
        self._uncommitted -= 1
        if self._uncommitted or self.id not in held_tasks:
            return
        try:
            self._send(self.id)
        except Exception as error:
            error.add_note(
                f"The transaction has committed, but {self.payload['task']} and the tasks after it may not be "
                "enqueued. The backend's DATABASE option prevents that."
            )
            raise
        finally:
            del held_tasks[self.id]


class GuardedTask(HeldTask):
    """A task that is held by default, so its caller may be written as if it were sent immediately."""

    def __init__(
        self, capability: str, payload: Mapping[str, Any], transactions: Sequence[Any], send: Callable[[str], object]
    ) -> None:
        super().__init__(capability, payload, transactions, send)
        self._thread, self._reads, self._first_read_at = threading.get_ident(), 0, 0.0
        for connection in transactions:
            # Django skips all hooks after one that raises, so tasks go first, in their own order.
            hooks = connection.run_on_commit
            own = hooks.pop()
            hooks.insert(bisect_left(hooks, True, key=lambda hook: not _sends_guarded_task(hook)), own)

    def stays_held(self) -> bool:
        """Send the task if its own transaction is polling it, and so would never commit."""
        if threading.get_ident() != self._thread:
            return True
        self._reads, self._first_read_at = self._reads + 1, self._first_read_at or time.monotonic()
        if self._reads < WAITING_READS or time.monotonic() - self._first_read_at < WAITING_S:
            return True
        self._send(self.id)
        del held_tasks[self.id]
        return False


def holds_guarded_task(connection: Any) -> bool:
    return any(map(_sends_guarded_task, connection.run_on_commit[:1]))


def _sends_guarded_task(hook: tuple[Any, ...]) -> bool:
    return isinstance(getattr(hook[1], "__self__", None), GuardedTask)
