"""Keeps the executions of parked runs that have long journals, so that a wake-up feeds only the new records.

Wake-ups are not routed. If other agents have executed the run in between, the cached execution catches up with their
records. That requires that the journal has only grown. As proof, the commit that parks the run stores a random token in
the run's record, so the token is lost with any data that Redis loses. See `Journal.has_only_grown`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from contextlib import aclosing
from dataclasses import dataclass

from streammesh.agent.claiming.claimed_entry import RunClaim
from streammesh.agent.runs.inherited_state import InheritedState
from streammesh.runs.engine.execution import Execution
from streammesh.runs.run_store import RECORD_OVERHEAD_BYTES, Journal
from streammesh.serialization.large_reference import MARK

DEFAULT_SIZE_BYTES = 64 * 1024 * 1024
#: A shorter journal is cheap to replay, so its run uses no memory while it is parked.
MIN_RECORDS = 32
#: An execution is freed after this long, because another agent may have finished its run.
KEEP_S = 600.0
#: An execution takes up to this multiple of its journal's weight, plus the objects that the workflow builds.
MEMORY_FACTOR = 2
#: The weight of an asyncio task, and the memory of the coroutines and futures that wait for an open call.
TASK_BYTES, OPEN_CALL_BYTES = 1100, 4400
#: More new records than this need a reservation of memory, which a replay makes.
MAX_UNSEEN_BYTES = 1024 * 1024
#: The weights of a JSON object, array and item. With MEMORY_FACTOR, an object has the size of a Pydantic model.
OBJECT_BYTES, ARRAY_BYTES, ITEM_BYTES = 200, 40, 25
#: RECORD_OVERHEAD_BYTES covers the objects of a record with up to this many characters.
SHORT_RECORD_CHARS = 300

_log = logging.getLogger("streammesh.agent")


def parsed_size(records: Iterable[str | bytes]) -> int:
    """Estimate the weight of parsed records. A list of small rows takes about ten times the size of its JSON."""
    size = 0
    for record in records:
        size += (length := len(record))
        if length > SHORT_RECORD_CHARS:
            text = record.encode(errors="replace") if isinstance(record, str) else record
            for mark, weight in ((b"{", OBJECT_BYTES), (b"[", ARRAY_BYTES), (b",", ITEM_BYTES)):
                # This is faster than `count` for a rare byte.
                size += weight * (len(text) - len(text.replace(mark, b"")))
            # One emoji makes a string take four bytes for each character.
            size += 0 if text.isascii() else 2 * length
    return size


def weight_of(execution: Execution, journal_bytes: int) -> int:
    """Estimate an execution's share of the memory budget. A map has a task for each item before it has any record."""
    return journal_bytes + execution.cursor.seen * RECORD_OVERHEAD_BYTES + execution.loop.task_count * TASK_BYTES


@dataclass(slots=True, eq=False)
class ParkedExecution:
    """An idle execution with the weight and the end of the records that it has seen, and its inherited state."""

    execution: Execution
    token: str
    journal_bytes: int
    last_suffix: bytes
    inherited: InheritedState

    @property
    def weight(self) -> int:
        """The execution's share of the memory budget."""
        return weight_of(self.execution, self.journal_bytes)

    @property
    def size(self) -> int:
        """The execution's estimated memory."""
        return self.weight * MEMORY_FACTOR + len(self.execution.commands.pending) * OPEN_CALL_BYTES

    async def read_unseen(self, journal: Journal, claim: RunClaim) -> list[str] | None:
        """Return the records that were appended since the run parked, or None if the run has to be replayed."""
        id, cursor = self.execution.id, self.execution.cursor
        texts = claim.journal[cursor.seen :]
        if claim.length:
            async with aclosing(journal.pages(id, claim.length, start=cursor.seen)) as pages:
                async for page in pages:
                    texts += page
                    if sum(map(len, texts)) > MAX_UNSEEN_BYTES:
                        return None
        if cursor.seen + len(texts) != (claim.length or len(claim.journal)) or any(MARK in text for text in texts):
            return None
        # Check last, so that the answer covers the records above.
        return texts if await journal.has_only_grown(id, self.token, cursor.start.generation) else None


class ExecutionCache:
    """Holds an estimated ``size`` bytes of executions, and evicts the one that has been parked longest."""

    def __init__(self, size: int, *, read_only_context: bool) -> None:
        self._size = size
        self.read_only_context = read_only_context
        self._entries: dict[str, tuple[ParkedExecution, int, asyncio.TimerHandle]] = {}
        self.used = 0

    def covers(self, execution: Execution) -> bool:
        """Return whether the cache is on, and the execution's journal is long enough to be worth keeping."""
        return self._size > 0 and execution.cursor.seen >= MIN_RECORDS

    def accepts(self, parked: ParkedExecution) -> bool:
        """Return whether an execution can continue later, and fits in a quarter of the cache or in its free room."""
        return (
            parked.size <= max(self._size // 4, self._size - self.used)
            and parked.execution.can_catch_up
            and not parked.inherited.process_has_changed()
        )

    def put(self, parked: ParkedExecution) -> None:
        """Take ownership of an execution."""
        size, id = parked.size, parked.execution.id
        self.evict(id)
        # The weight does not include them.
        parked.execution.commands.drop_digest_caches()
        self._entries[id] = parked, size, asyncio.get_running_loop().call_later(KEEP_S, self.evict, id)
        self.used += size
        while self.used > self._size:
            self.evict(next(iter(self._entries)))

    def peek(self, id: str) -> ParkedExecution | None:
        """Return the run's execution, which stays in the cache."""
        entry = self._entries.get(id)
        return entry[0] if entry else None

    def take(self, id: str) -> ParkedExecution | None:
        """Remove and return the run's execution. The caller must close it."""
        if id not in self._entries:
            return None
        parked, size, expiry = self._entries.pop(id)
        expiry.cancel()
        self.used -= size
        return parked

    def evict(self, id: str) -> None:
        """Free the run's execution, if there is one."""
        if (parked := self.take(id)) is not None:
            try:
                parked.execution.close()
            except Exception:
                _log.exception("run=%s could not be removed from the run cache", id)

    def close(self) -> None:
        """Free all executions, and accept no more."""
        self._size = 0
        for id in [*self._entries]:
            self.evict(id)
