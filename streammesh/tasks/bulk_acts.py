"""Bulk operations on tasks and dead letters. Each item is processed once, even if the caller crashes.

The selected items are first stored in Redis, and the operation starts once all are there. Each script call then
processes and counts the next batch. The caller repeats that call until the list is empty. If it stops, an agent takes
over.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass

from streammesh.errors import TaskNotFound
from streammesh.store.lenient_replies import fields_of, list_of, whole
from streammesh.store.long_change import LongChange
from streammesh.store.store import Store
from streammesh.store.when_full import WhenFull
from streammesh.tasks.dead_letters import DeadLetter
from streammesh.wire.keys import Keys
from streammesh.wire.names import new_id
from streammesh.wire.text_checks import check_text

#: Items stored per script call.
ADD_BATCH_SIZE = 1000
#: Items processed per script call.
STEP_SIZE = 100
#: An agent takes over an operation that has made no progress for this long.
TAKEOVER_AFTER_S = 2.0


@dataclass(frozen=True, slots=True)
class BulkAct:
    """A bulk operation on ``count`` items.

    ``verb`` is replay, remove or cancel. ``choice`` describes the selection. ``state`` is running, done or stopped.
    ``refused`` counts the items that were skipped because they had finished, no longer existed or could not run again.
    """

    id: str
    verb: str
    choice: str
    by: str
    state: str
    count: int
    done: int
    refused: int
    began_at: str
    finished_at: str


class BulkActs:
    """Starts, runs and lists the bulk operations of a mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def replay(self, letters: Iterable[DeadLetter], choice: str, *, by: str = "client") -> str:
        """Start replaying dead letters and return the operation's ID. ``choice`` describes the selection."""
        return await self._begin("replay", _letter_items(letters), choice, by)

    async def remove(
        self, letters: Iterable[DeadLetter], choice: str, *, by: str = "client", keep_records: bool = True
    ) -> str:
        """Start deleting dead letters permanently and return the operation's ID. See `DeadLetters.remove`."""
        return await self._begin("remove", _letter_items(letters), choice, by, records=not keep_records)

    async def cancel(self, ids: Iterable[str], choice: str, *, by: str = "client") -> str:
        """Start cancelling tasks and return the operation's ID. Running tasks stop when their agent can stop them."""
        return await self._begin("cancel", ((self._keys.shard_of(id), id) for id in ids), choice, by)

    async def _begin(
        self, action: str, items: Iterable[tuple[int, str]], choice: str, by: str, *, records: bool = False
    ) -> str:
        id, by = new_id(), check_text(by, "by")
        when_full: WhenFull | None = None if action == "replay" else "write"
        by_shard: dict[int, list[str]] = {}
        for shard, item in items:
            by_shard.setdefault(shard, []).append(item)
        with LongChange(self._store) as change:
            for shard, shard_items in by_shard.items():
                for start in range(0, len(shard_items), ADD_BATCH_SIZE):
                    args = [id, start, *shard_items[start : start + ADD_BATCH_SIZE]]
                    await change.run("bulk_add", [self._keys.prefix(shard)], args, when_full=when_full)
            for shard in by_shard:
                args = [id, shard, action, choice, by, int(TAKEOVER_AFTER_S * 1000), int(records)]
                await change.run("bulk_begin", [self._keys.prefix(shard)], args)
        return id

    async def carry_out(self, id: str) -> AsyncIterator[tuple[str, str]]:
        """Run the operation to completion, yielding each task ID with its outcome.

        Outcomes are those of `Tasks.cancel` or `DeadLetters.replay`. Items that an agent processed are not yielded.
        """
        with LongChange(self._store) as change:
            for shard in range(self._keys.shards):
                state = "running"
                while state == "running":
                    state, *replies = await self._step(id, shard, TAKEOVER_AFTER_S, change)
                    for item, outcome in zip(replies[::2], replies[1::2], strict=True):
                        yield item.split(" ", 2)[-1], outcome

    async def go_on(self, name: str) -> bool:
        """Process the next batch of the operation '<id>/<shard>' for an agent. Returns False if nothing is left."""
        id, _, shard = name.rpartition("/")
        state, *_ = await self._step(id, int(shard), 0, LongChange(self._store, confirmed=False))
        return state == "running"

    async def _step(self, id: str, shard: int, takeover: float, change: LongChange) -> list[str]:
        args = [id, shard, STEP_SIZE, int(takeover * 1000)]
        reply: list[str] = await change.run("bulk_step", [self._keys.prefix(shard)], args)
        return reply

    async def stop(self, id: str, *, by: str = "client") -> bool:
        """Stop the operation and skip its remaining items. Returns False if it had finished. Raises TaskNotFound."""
        await self.get(id)
        with LongChange(self._store) as change:
            replies = [
                await change.run("bulk_stop", [self._keys.prefix(shard)], [id, check_text(by, "by")])
                for shard in range(self._keys.shards)
            ]
        return "ok" in replies

    async def get(self, id: str) -> BulkAct:
        """Return an operation, which is retained for a week after it finishes. Raises TaskNotFound."""
        replies = await self._store.commands(
            [("HGETALL", self._keys.bulk(id, shard)) for shard in range(self._keys.shards)]
        )
        parts = [fields for reply in replies if (fields := fields_of(reply))]
        if not parts:
            raise TaskNotFound(f"there is no bulk operation {id!r:.80}, or it finished more than a week ago", id=id)
        count, done, refused = (sum(whole(part.get(name)) for part in parts) for name in ("count", "done", "refused"))
        states = {part.get("state", "") for part in parts}
        state = next((candidate for candidate in ("running", "stopped") if candidate in states), "done")
        ended = max(part.get("finished_at", "") for part in parts) if state != "running" else ""
        first = parts[0]
        verb, choice, by = (first.get(name, "") for name in ("verb", "choice", "by"))
        began = min(part.get("began_at", "") for part in parts)
        return BulkAct(id, verb, choice, by, state, count, done, refused, began, ended)

    async def all(self, limit: int = 100) -> list[BulkAct]:
        """Return the most recent operations, newest first."""
        replies = await self._store.commands(
            [
                ("ZRANGE", self._keys.bulks(shard), 0, limit - 1, "REV", "WITHSCORES")
                for shard in range(self._keys.shards)
            ]
        )
        found: dict[str, float] = {}
        for reply in replies:
            found.update(fields_of(list_of(reply)))
        acts = []
        for id in sorted(found, key=lambda act_id: float(found[act_id]), reverse=True)[:limit]:
            try:
                acts.append(await self.get(id))
            except TaskNotFound:
                continue
        return acts


def _letter_items(letters: Iterable[DeadLetter]) -> Iterable[tuple[int, str]]:
    return ((letter.shard, f"{letter.capability} {letter.entry} {letter.id}") for letter in letters)
