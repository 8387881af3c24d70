"""Acts on many tasks or dead letters that were chosen together: each is done once, also if who asked for it dies.

The chosen things are noted in the server first, and the act begins when all are there. One script takes the next
hundred from that list, acts on them, and counts them. The process that began it calls that script until nothing is
left; where it has not been called for a moment, any agent goes on.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass

from streammesh.errors import TaskNotFound
from streammesh.store.lenient_replies import fields_of, list_of, whole
from streammesh.store.store import Store
from streammesh.tasks.dead_letters import DeadLetter
from streammesh.wire.keys import Keys
from streammesh.wire.names import new_id
from streammesh.wire.text_checks import check_text

#: Things that one call of a script notes, and acts on.
NOTED, STEP = 1000, 100
#: Seconds after which an agent goes on with an act of which nobody has done a step.
TAKEOVER = 2.0


@dataclass(frozen=True, slots=True)
class BulkAct:
    """An act on ``count`` things. ``verb``: replay, remove or cancel; ``choice`` says in words which were chosen.

    ``state``: running, done or stopped. ``refused`` counts those that could not be done: they had ended, or were gone.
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
    """The acts on many things in one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def replay(self, letters: Iterable[DeadLetter], choice: str, *, by: str = "client") -> str:
        """Begin to run dead tasks again, under the same ids and with a fresh budget. Returns the id of the act.
        ``choice`` says in words which they are."""
        return await self._begin("replay", _places(letters), choice, by)

    async def remove(self, letters: Iterable[DeadLetter], choice: str, *, by: str = "client") -> str:
        """Begin to remove dead letters for good."""
        return await self._begin("remove", _places(letters), choice, by)

    async def cancel(self, ids: Iterable[str], choice: str, *, by: str = "client") -> str:
        """Begin to cancel tasks: waiting ones at once, running ones as soon as their agent can stop them."""
        return await self._begin("cancel", ((self._keys.shard_of(id), id) for id in ids), choice, by)

    async def _begin(self, verb: str, things: Iterable[tuple[int, str]], choice: str, by: str) -> str:
        id, by = new_id(), check_text(by, "by")
        chosen: dict[int, list[str]] = {}
        for shard, thing in things:
            chosen.setdefault(shard, []).append(thing)
        for shard, some in chosen.items():
            for start in range(0, len(some), NOTED):
                args = [id, start, *some[start : start + NOTED]]
                await self._store.run("bulk_add", [self._keys.prefix(shard)], args)
        for shard in chosen:
            args = [id, shard, verb, choice, by, int(TAKEOVER * 1000)]
            await self._store.run("bulk_begin", [self._keys.prefix(shard)], args)
        return id

    async def carry_out(self, id: str) -> AsyncIterator[tuple[str, str]]:
        """Do it to its end. Gives each thing (the id of its task) and its outcome, a word as of `Tasks.cancel` or
        `DeadLetters.replay`; not those that an agent has done meanwhile."""
        for shard in range(self._keys.shards):
            state = "running"
            while state == "running":
                state, *said = await self._step(id, shard, TAKEOVER)
                for thing, word in zip(said[::2], said[1::2], strict=True):
                    yield thing.split(" ", 2)[-1], word

    async def go_on(self, name: str) -> bool:
        """Do the next step of the due act '<id>/<shard>': for agents. False where nothing is left."""
        id, _, shard = name.rpartition("/")
        state, *_ = await self._step(id, int(shard), 0)
        return state == "running"

    async def _step(self, id: str, shard: int, takeover: float) -> list[str]:
        args = [id, shard, STEP, int(takeover * 1000)]
        said: list[str] = await self._store.run("bulk_step", [self._keys.prefix(shard)], args)
        return said

    async def stop(self, id: str, *, by: str = "client") -> bool:
        """Let the rest be as it is. False when it had ended. Raises TaskNotFound."""
        await self.get(id)
        said = [
            await self._store.run("bulk_stop", [self._keys.prefix(shard)], [id, check_text(by, "by")])
            for shard in range(self._keys.shards)
        ]
        return "ok" in said

    async def get(self, id: str) -> BulkAct:
        """One act. Raises TaskNotFound: it is kept for a week after its end."""
        replies = await self._store.commands(
            [("HGETALL", self._keys.bulk(id, shard)) for shard in range(self._keys.shards)]
        )
        parts = [fields for reply in replies if (fields := fields_of(reply))]
        if not parts:
            raise TaskNotFound(f"there is no bulk act {id!r:.80}, or it ended more than a week ago", id=id)
        counts: Counter[str] = Counter()
        for part in parts:
            counts.update({name: whole(part.get(name)) for name in ("count", "done", "refused")})
        states = {part.get("state", "") for part in parts}
        state = next((one for one in ("running", "stopped") if one in states), "done")
        ended = max(part.get("finished_at", "") for part in parts) if state != "running" else ""
        first = parts[0]
        verb, choice, by = (first.get(name, "") for name in ("verb", "choice", "by"))
        began = min(part.get("began_at", "") for part in parts)
        return BulkAct(id, verb, choice, by, state, counts["count"], counts["done"], counts["refused"], began, ended)

    async def all(self, limit: int = 100) -> list[BulkAct]:
        """The last ones, newest first."""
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
        for id in sorted(found, key=lambda one: float(found[one]), reverse=True)[:limit]:
            try:
                acts.append(await self.get(id))
            except TaskNotFound:
                continue
        return acts


def _places(letters: Iterable[DeadLetter]) -> Iterable[tuple[int, str]]:
    return ((one.shard, f"{one.capability} {one.entry} {one.id}") for one in letters)
