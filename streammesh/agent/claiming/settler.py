"""Settles outcomes, and keeps the claims of an agent until they are settled.

Outcomes are settled in batches: a flush starts at once when none is under way, and takes along all outcomes that came
meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence

from streammesh.agent.claiming.claimed_entry import Claim, TaskClaim
from streammesh.agent.claiming.outcome import Complete, Dead, Outcome
from streammesh.agent.claiming.slots import Slots
from streammesh.agent.claiming.task_counts import CountedTasks
from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, Forbidden, StoreUnavailable
from streammesh.runtime.protected_tasks import unlisted
from streammesh.store.reply_listener import ended
from streammesh.wire.error_text import error_text

#: The most outcomes of one settlement.
SETTLE = 500
#: Outcomes that may wait for a settlement before the agent stops claiming, and bytes of their results.
UNSETTLED, HEAVY = 2000, 32 * 1024 * 1024
_log = logging.getLogger("streammesh.agent")


class Settler:
    """The claims of the agent ``me`` for one kind of work, done in ``slots``; ``held`` is (stream, entry) -> claim.
    ``counted`` gets the tasks among them."""

    def __init__(self, mesh: Mesh, me: str, slots: Slots, counted: CountedTasks) -> None:
        self._mesh = mesh
        self._me = me
        self.slots = self._slots = slots
        self.counted = counted
        self.held: dict[tuple[str, str], Claim] = {}
        #: Counters since the start.
        self.claimed = self.settled = self.stale = 0
        shards = range(mesh.keys.shards)
        self._unsettled: list[list[tuple[Claim, Outcome]]] = [[] for _ in shards]
        self._flushers: list[asyncio.Task[None] | None] = [None for _ in shards]
        #: For each shard, whether its streams were empty at the last check.
        self.empty = [False for _ in shards]
        #: Set while nothing is held, nothing is unsettled, and nothing more was found, or can be begun.
        self.idle = asyncio.Event()

    def hold(self, claim: Claim) -> None:
        """This agent holds an entry from now on."""
        self.held[claim.stream, claim.entry] = claim
        self.claimed += 1

    def behind(self, shard: int) -> bool:
        """Whether so much waits for a settlement that nothing more should be claimed."""
        waiting = self._unsettled[shard]
        results = (len(one.result) for _, one in waiting if isinstance(one, Complete))
        return len(waiting) > UNSETTLED or sum(results) > HEAVY

    def forget(self, held: Claim) -> None:
        """Drop an entry that this agent no longer holds; nothing is settled."""
        self._drop(held)
        self.look()

    def _drop(self, held: Claim) -> None:
        # Not a later attempt of the same entry.
        if self.held.get((held.stream, held.entry)) is held:
            del self.held[held.stream, held.entry]

    def settle(self, held: Claim, outcome: Outcome) -> None:
        """Add an outcome to the next batch."""
        shard = held.shard
        self._unsettled[shard].append((held, outcome))
        if self._flushers[shard] is None:
            self._flushers[shard] = unlisted(self._flush(shard))

    async def _flush(self, shard: int) -> None:
        waiting = self._unsettled[shard]
        try:
            while waiting:
                await self._settle_batch(shard, self._take(waiting))
        finally:
            self._flushers[shard] = None
            self.look()

    async def _settle_batch(self, shard: int, batch: list[tuple[Claim, Outcome]]) -> None:
        keys: dict[str, int] = {}
        items = []
        for held, outcome in batch:
            at = keys.setdefault(held.stream, len(keys) + 2)
            items.append((at, held.entry, held.id, held.attempt, *outcome.args()))
        try:
            verdicts = await self._mesh.queue.settle(shard, self._me, list(keys), items)
        except Forbidden:
            # The log says it already.
            self._unsettled[shard][:0] = batch
            await asyncio.sleep(5.0)
        except (StoreUnavailable, ConfigError) as error:
            # A rejected login, such as with an expired token, is not the fault of any outcome.
            _log.error("agent=%s %d outcomes could not be settled, trying again: %s", self._me, len(batch), error)
            self._unsettled[shard][:0] = batch
            await asyncio.sleep(0.5)
        except Exception as error:
            # One of them cannot be settled: it must not delay the others.
            if len(batch) > 1:
                half = len(batch) // 2
                await self._settle_batch(shard, batch[:half])
                await self._settle_batch(shard, batch[half:])
            else:
                self._unsettleable(*batch[0], error)
        else:
            self._take_verdicts(batch, verdicts)

    def _unsettleable(self, held: Claim, outcome: Outcome, error: Exception) -> None:
        """The server refuses this outcome, and would refuse it again: it becomes a dead letter, or, where that is
        refused as well, is dropped."""
        verb = outcome.args()[0]
        _log.error("agent=%s task=%s its outcome (%s) could not be settled: %s", self._me, held.id, verb, error)
        if isinstance(outcome, Dead) or not isinstance(held, TaskClaim):
            self._drop(held)
        else:
            self.settle(held, Dead(f"its outcome could not be settled: {error_text(error)}", "unsettleable"))

    def _take(self, waiting: list[tuple[Claim, Outcome]]) -> list[tuple[Claim, Outcome]]:
        count = bytes_ = 0
        for _, outcome in waiting[:SETTLE]:
            _, a, _, c = outcome.args()
            bytes_ += len(a) + len(c)
            if count and bytes_ > 4 * 1024 * 1024:
                break
            count += 1
        batch = waiting[:count]
        del waiting[:count]
        return batch

    def _take_verdicts(self, batch: Iterable[tuple[Claim, Outcome]], verdicts: Sequence[str]) -> None:
        for (held, outcome), verdict in zip(batch, verdicts, strict=True):
            if verdict.startswith("unusable"):
                # The agent still holds it, and settles it when that key is repaired.
                _log.error(
                    "agent=%s task=%s cannot be settled (%s) before the key %s is what it should be, see `streammesh "
                    "doctor`",
                    self._me,
                    held.id,
                    outcome.args()[0],
                    verdict.partition(" ")[2],
                )
                asyncio.get_running_loop().call_later(1.0, self.settle, held, outcome)
                continue
            self._drop(held)
            self.settled += 1
            self.counted.ended(held, outcome, counts=verdict == "ok")
            if verdict != "ok":
                self.stale += 1
                said = "agent=%s task=%s attempt=%d %s: %s refused, another attempt owns the task"
                _log.warning(said, self._me, held.id, held.attempt, verdict, outcome.args()[0])
            elif held.on_settled is not None:
                held.on_settled()
        if not self._slots.changed.is_set():
            self._slots.changed.set()

    def look(self) -> None:
        """Check whether everything is done."""
        if not self.held and not any(self._unsettled) and (all(self.empty) or self._slots.lost_for is not None):
            self.idle.set()
        else:
            self.idle.clear()

    async def flushed(self) -> None:
        """Wait until every outcome is settled."""
        while flushers := [flusher for flusher in self._flushers if flusher is not None]:
            await asyncio.wait(flushers)

    async def close(self) -> None:
        """Outcomes that are not settled by now stay unsettled."""
        await ended(one for one in self._flushers if one is not None)

    def find(self, id: str) -> Claim | None:
        """The claim of the task ``id``."""
        return next((held for held in self.held.values() if held.id == id), None)
