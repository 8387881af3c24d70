"""Loads a run's journal into the execution of one activation, and then feeds it the records that follow.

The loader continues the execution from the run cache if it can, and replays the journal otherwise. It holds the
activation's share of the memory budget, and moves large values between records and the storage.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable, Container, Iterator, Sequence

from streammesh.agent.claiming.claimed_entry import RunClaim
from streammesh.agent.runs.activation_services import ActivationServices
from streammesh.agent.runs.execution_cache import ParkedExecution, parsed_size, weight_of
from streammesh.agent.runs.inherited_state import InheritedState
from streammesh.agent.runs.local_steps import LocalSteps
from streammesh.agent.runs.mismatched_runs import Mismatch
from streammesh.agent.runs.run_committer import record_suffix
from streammesh.errors import MeshError, NonDeterminism, StorageUnavailable
from streammesh.runs.engine.execution import RECORDS_PER_SLICE, Execution
from streammesh.runs.engine.journal_records import Record, read_record, untyped
from streammesh.runs.engine.outbox import Effect
from streammesh.runs.engine.recorded_errors import UnreadInvalidValue
from streammesh.runs.large_records import store_large_values
from streammesh.runs.run_store import Commit, value_bytes
from streammesh.runtime.give_way import give_way
from streammesh.serialization import codec
from streammesh.serialization.large_reference import MARK, LargeValue
from streammesh.wire.text_checks import is_text

#: New records of up to this size are read without a memory reservation.
UNBUDGETED_BYTES = 64 * 1024

#: Closes the activation's execution, and calls `JournalLoader.use` with the given one. None stands for a new one.
Switch = Callable[[Execution | None], None]


class JournalLoader:
    """The journal of the run ``id`` during one activation. Call `use`, `prepare` and `load`, in this order."""

    _execution: Execution
    _steps: LocalSteps

    def __init__(self, services: ActivationServices, claim: RunClaim, id: str) -> None:
        self._services = services
        self._mesh = services.mesh
        self._claim = claim
        self._id = id
        #: The ends of the records that the next commit checks: the last one that a claim or commit has found in the
        #: journal, and those announced since. Redis may have lost and replaced any of them between two announcements.
        self.suffixes = [b""]
        #: The end of the last record as of the claim.
        self.suffix_at_claim = b""
        self._journal_bytes = 0
        #: The bytes reserved for a long journal, and the size of announced records that have not been read.
        self._reserved_bytes = self.announced_bytes = 0
        #: Whether the reservation includes large values, so that it must last until the activation ends.
        self._holds_values = False
        #: The journal's large values by SHA-256, which need not be stored again.
        self._large_values: dict[str, LargeValue] = {}
        #: Whether the activation waits for the storage, and must not be dropped because it has uncommitted work.
        self.storing = False
        self._inherited: InheritedState | None = None
        #: The run's cached execution and the records that it has not seen, if it can continue.
        self._cached: tuple[ParkedExecution, list[str]] | None = None
        #: If the execution came from the cache: its token, and the commands that it was waiting for.
        self._former_token = ""
        self.parked_waits: Container[str] = ()
        #: For metrics: 'hits', 'misses', or '' if the cache does not cover the run.
        self.cache_result = ""

    def use(self, execution: Execution, steps: LocalSteps) -> None:
        """Make ``execution``, which runs its local steps in ``steps``, the one that receives the records."""
        self._execution, self._steps = execution, steps

    async def prepare(self) -> None:
        """Look for a cached execution, and wait for the memory that `load` needs."""
        claim = self._claim
        if (parked := self._services.cache.peek(self._id)) is not None:
            await self._read_unseen(parked)
        if claim.length and self._cached is None:
            await self._reserve_memory()
        elif MARK in "".join(claim.journal):
            await self._reserve_for_values(claim.journal)

    async def load(self, inherited: InheritedState, switch: Switch) -> Mismatch | None:
        """Bring the execution up to the claim, or return a mismatch that is already known. Raises NonDeterminism."""
        self._inherited = inherited
        resumed = self._cached is not None and await self._catch_up(*self._cached, inherited, switch)
        found = None if resumed else await self._replay()
        if found is None and self._services.cache.covers(self._execution):
            self.cache_result = "hits" if resumed else "misses"
        return found

    async def _replay(self) -> Mismatch | None:
        """Replay the journal as of the claim, or return the mismatch if one is already known."""
        claim, execution = self._claim, self._execution
        texts, claim.journal = claim.journal, []
        last = texts[-1] if texts else ""
        self._journal_bytes = parsed_size(texts)
        replay = execution.loading(texts)
        records: list[Record] = []
        if MARK in "".join(texts):
            records += map(read_record, texts)
            replay = execution.replaying(records, is_text(texts[0]))
        if claim.length:
            # Parse the records as they arrive. Keeping their JSON as well would double the memory.
            input_is_utf8, since = True, time.monotonic()
            async for page in self._mesh.journal.pages(self._id, claim.length):
                self._journal_bytes += parsed_size(page)
                for last in page:
                    input_is_utf8 = input_is_utf8 and (bool(records) or is_text(last))
                    records.append(read_record(last))
                    if len(last) > UNBUDGETED_BYTES or not len(records) % RECORDS_PER_SLICE:
                        since = await give_way(since)
            replay = execution.replaying(records, input_is_utf8)
        if not last:
            raise MeshError(f"run {self._id} has no journal: it was deleted, or Redis lost data")
        self.suffix_at_claim = record_suffix(last)
        self.suffixes = [self.suffix_at_claim]
        found = None if claim.final else self._services.mismatches.find(self._id, self.suffix_at_claim)
        if found is not None:
            # The activation may restart with a final claim, and then has to read the journal again.
            claim.length = claim.length or len(texts)
            return found
        if records:
            with self._services.journal_memory.loading():
                await self._mesh.journal.values.for_agent.fill(map(untyped, records), self._large_values)
        await self._services.loop_budget.work(replay)
        return None

    async def feed(self, texts: list[str]) -> None:
        """Feed records that others have appended."""
        if texts:
            records = [*map(read_record, texts)] if MARK in "".join(texts) else []
            if records:
                await self._reserve_for_values(texts)
                await self._fetch_large_values(records)
            self.suffixes += map(record_suffix, texts)
            self._journal_bytes += parsed_size(texts)
            await self._services.loop_budget.work(self._execution.telling(records or texts))

    async def feed_committed(self, commit: Commit, records: list[Record], tail: list[str]) -> None:
        """Feed the ``tail`` that others appended before a commit, and then the commit's own ``records``."""
        if tail:
            try:
                await self.feed(tail)
            except UnreadInvalidValue:
                # The restarted activation must read these records too.
                self._execution.cursor.seen += len(records)
                raise
        if records:
            self.suffixes = [record_suffix(commit.records[-1])]
            self._journal_bytes += parsed_size(commit.records)
            await self._services.loop_budget.work(self._execution.committing(records))
        else:
            self.suffixes = self.suffixes[-1:]

    # -- the run cache

    def for_cache(self) -> tuple[ParkedExecution | None, Sequence[Effect]]:
        """If the cache accepts the execution, return its entry and the effects for the commit that parks the run."""
        execution, cache = self._execution, self._services.cache
        if cache.covers(execution) and self._inherited and not self._large_values:
            token = secrets.token_hex(8)
            parked = ParkedExecution(execution, token, self._journal_bytes, self.suffixes[-1], self._inherited)
            if cache.accepts(parked):
                return parked, [Effect("cached", "", (token, self._former_token))]
        return None, ()

    async def _read_unseen(self, parked: ParkedExecution) -> None:
        """Read the records that the run's cached execution lacks, or evict it if it cannot continue."""
        services, claim = self._services, self._claim
        if claim.length:
            await services.journal_memory.reserve(weight := parked.weight)
            self._reserved_bytes = weight
        async with services.long_replays if claim.length else contextlib.nullcontext():
            texts = await parked.read_unseen(self._mesh.journal, claim)
        if texts is None:
            self.release_memory()
            services.cache.evict(self._id)
        else:
            self._cached = parked, texts

    async def _catch_up(
        self, parked: ParkedExecution, texts: list[str], inherited: InheritedState, switch: Switch
    ) -> bool:
        """Continue the run's cached execution with ``texts``. Return False if the run has to be replayed."""
        cache, execution, self._cached = self._services.cache, parked.execution, None
        # The cache may have evicted the execution meanwhile, or an abandoned step may have added its outcome.
        if cache.peek(self._id) is not parked or not execution.can_catch_up:
            cache.evict(self._id)
            return False
        cache.take(self._id)
        switch(execution)
        waits = {*execution.commands.pending, *execution.commands.timers}
        # A replay finds a real mismatch too, and then reports it like any other.
        with contextlib.suppress(NonDeterminism):
            if inherited.replace(parked.inherited, execution.loop.unfinished(), read_only=cache.read_only_context):
                await self._services.loop_budget.work(execution.catching_up([*map(read_record, texts)]))
                self._former_token, self.parked_waits, self._claim.journal = parked.token, waits, []
                self._journal_bytes = parked.journal_bytes + parsed_size(texts)
                self.suffix_at_claim = record_suffix(texts[-1]) if texts else parked.last_suffix
                self.suffixes = [self.suffix_at_claim]
                return True
        switch(None)
        return False

    # -- the memory budget

    def _unreserved_bytes(self) -> int:
        return max(0, weight_of(self._execution, self._journal_bytes) - self._reserved_bytes)

    def can_borrow(self) -> bool:
        """Return whether the budget has room for the execution's current weight."""
        reserved = self._reserved_bytes
        return self._services.journal_memory.can_lend(reserved + self._unreserved_bytes(), reserved)

    @contextlib.contextmanager
    def borrowing(self) -> Iterator[None]:
        """Count the execution's whole weight during a wait. A busy run could not give it back on request."""
        memory, borrowed = self._services.journal_memory, self._unreserved_bytes()
        memory.grow(borrowed)
        try:
            yield
        finally:
            memory.release(borrowed)

    async def reserve_for_announced(self) -> None:
        """Reserve memory before announced records are read, because many runs may get large results at once."""
        if self.announced_bytes > UNBUDGETED_BYTES and not (self._claim.length or self._holds_values):
            # Release the reservation first, or the runs could deadlock.
            self.release_memory()
            await self._services.journal_memory.reserve(self.announced_bytes)
            self._reserved_bytes, self.announced_bytes = self.announced_bytes, 0

    async def _reserve_memory(self) -> None:
        """Reserve memory for a long journal until the activation ends."""
        async with self._services.long_replays:
            weight = await self._mesh.journal.weigh(self._id, self._claim.length, self._services.journal_memory.size)
        await self._services.journal_memory.reserve(weight)
        self._reserved_bytes = weight

    async def _reserve_for_values(self, texts: list[str]) -> None:
        """Reserve memory for the large values of these records until the activation ends."""
        weight = value_bytes(texts)
        if self._reserved_bytes:
            self._services.journal_memory.grow(weight)
        else:
            await self._services.journal_memory.reserve(weight)
        self._reserved_bytes += weight
        self._holds_values = True

    def release_memory(self) -> None:
        if self._reserved_bytes:
            self._services.journal_memory.release(self._reserved_bytes)
            self._reserved_bytes = 0

    # -- large values

    async def store_large_values(self, commit: Commit, records: list[Record]) -> None:
        """Replace the large values in ``commit``, which was encoded from ``records``, by references."""
        with self._waiting_for_storage(commit.weight):
            values, pairs = self._mesh.journal.values.for_agent, zip(records, commit.records, strict=True)
            commit.value, commit.records, commit.effects = await store_large_values(
                values, self._claim.shard, self._large_values, commit.value, pairs, commit.effects
            )

    @contextlib.contextmanager
    def _waiting_for_storage(self, size: int) -> Iterator[None]:
        size += sum(large.size for large in self._large_values.values())
        self.storing = True
        try:
            with self._services.storage_waits.waiting(self._claim, size):
                yield
        finally:
            self.storing = False

    async def _fetch_large_values(self, records: list[Record]) -> None:
        """Fill new records. Wait for the storage if a replay would run a local step again."""
        with self._waiting_for_storage(codec.MAX_BYTES):
            while True:
                try:
                    with self._services.journal_memory.loading():
                        return await self._mesh.journal.values.for_agent.fill(map(untyped, records), self._large_values)
                except StorageUnavailable:
                    uncommitted = self._steps.busy or self._steps.tasks or self._execution.outbox.records
                    if not uncommitted or self._mesh.store.external is None:
                        raise
                await asyncio.sleep(1.0)
