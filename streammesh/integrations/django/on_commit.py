"""Holds the tasks of Django's backend until their transactions have committed."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any
from weakref import WeakValueDictionary

from django.db import connections

from streammesh.serialization import codec
from streammesh.wire.names import new_id

#: Task ID -> task. Only Django's commit hooks keep a task alive, so a rollback removes it.
held_tasks: WeakValueDictionary[str, HeldTask] = WeakValueDictionary()


def open_transactions() -> list[Any]:
    """Return this thread's connections that are inside ``atomic``. A ``TestCase`` never commits, so it is left out."""
    return [
        connection
        for connection in connections.all(initialized_only=True)
        if connection.in_atomic_block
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

    def _committed(self) -> None:
        self._uncommitted -= 1
        if self._uncommitted:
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
