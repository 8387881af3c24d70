"""Parts of results that tasks and runs give out at work, such as the words of an answer: in order, for many readers.

A reader has no connection of its own: the client that waits for the outcome is told that there are chunks, too, and all
readers of a client that wait for the same chunks share one read.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from streammesh.errors import InvalidPayload, RunNotFound, StreamGap, TaskNotFound
from streammesh.serialization import codec
from streammesh.store.batcher import Batch
from streammesh.store.reply_listener import Answer, Replies
from streammesh.store.store import Store
from streammesh.tasks.results import Results, is_open
from streammesh.wire.keys import Keys
from streammesh.wire.option_checks import seconds

#: Entries of one read, each of which may hold many chunks.
PAGE = 100
#: How long a reader relies on being told, in seconds, before it looks by itself.
LOOK = 30.0
#: The id under which a client is told of chunks.
TOLD = "chunks"
_CURSOR = re.compile(r"(\d+-\d+)/(-1|\d+)")

_Page = list[tuple[str, list[str]]]


@dataclass(frozen=True, slots=True)
class Chunk:
    """One chunk: its ``value``, the ``attempt`` that gave it out (0: the workflow itself), and its ``cursor``, from
    which a reader can go on. ``step`` is the path of the step in the stream of a run."""

    value: Any
    attempt: int
    cursor: str
    step: str = ""

    @property
    def at(self) -> datetime:
        """When it was written, by the server's clock."""
        return _time_of(self.cursor)


@dataclass(frozen=True, slots=True)
class Restarted:
    """Another attempt begins, and gives out everything anew: the chunks of the one before (of that ``step``) are
    void."""

    attempt: int
    cursor: str
    step: str = ""

    @property
    def at(self) -> datetime:
        """When the attempt began, by the server's clock."""
        return _time_of(self.cursor)


@dataclass(frozen=True, slots=True)
class Idle:
    """A tick that ``stream(idle=...)`` yields when nothing has arrived for that long. Use it to send a keep-alive."""


class Given(NamedTuple):
    """Encoded chunks of an attempt of the task ``id``, of which the first one has the number ``first``."""

    id: str
    attempt: int
    first: int
    chunks: Sequence[bytes]


class Chunks:
    """The chunks of all tasks and runs of one mesh. A run goes by ``run <id>``."""

    def __init__(self, store: Store, keys: Keys, replies: Replies, results: Results) -> None:
        self._store = store
        self._keys = keys
        self._replies = replies
        self._results = results
        #: Id -> the readers that wait for its next chunk.
        self._readers: dict[str, set[asyncio.Event]] = {}
        self._pages: Batch[tuple[str, str], _Page | Exception] = Batch(self._fetch, limit=200)

    async def add(self, agent: str, given: Sequence[Given]) -> list[bool]:
        """Write chunks of many attempts, in one call for each shard; False for an attempt that no longer owns its
        task."""
        shards: dict[int, list[int]] = {}
        for at, one in enumerate(given):
            shards.setdefault(self._keys.shard_of(one.id), []).append(at)
        written = [False] * len(given)
        for shard, places in shards.items():
            args: list[Any] = [agent, len(places)]
            for at in places:
                id, attempt, first, chunks = given[at]
                args += (id, attempt, first, b"[" + b",".join(chunks) + b"]")
            words = await self._store.run("task_emit", [self._keys.prefix(shard)], args)
            for at, word in zip(places, words, strict=True):
                written[at] = word == "ok"
        return written

    async def read(
        self, id: str, after: str = "", idle: float | timedelta | None = None
    ) -> AsyncIterator[Chunk | Restarted | Idle]:
        """The chunks after the cursor ``after``, as they come, until the task or run has ended. Raises TaskNotFound,
        RunNotFound, InvalidPayload for what is no cursor, and StreamGap where chunks are not kept any more."""
        idle_s = math.inf if idle is None else seconds(idle, "idle", least=0.001, error=InvalidPayload)
        now = asyncio.get_running_loop().time
        tick_at = now() + idle_s
        more = asyncio.Event()
        reader = _Reader(id, after)
        ended = self._replies.expect(id)
        ended.add_done_callback(lambda _: more.set())
        self._begin(id, more)
        try:
            # From now on this client is told.
            state = (await self._results.ask(id)).state
            if state == "missing":
                raise _missing(id)
            while True:
                more.clear()
                over = ended.done() or not is_open(state)
                page = await self._pages.put((id, reader.entry))
                if isinstance(page, Exception):
                    raise self._store.meaning(page) from page
                for part in reader.parts(page):
                    yield part
                    tick_at = now() + idle_s
                if len(page) == PAGE:
                    continue
                if over:
                    return
                poll_at = now() + LOOK
                while not await _is_set_by(more, min(poll_at, tick_at)):
                    if poll_at <= tick_at:
                        state = (await self._results.ask(id)).state
                        break
                    yield Idle()
                    tick_at = now() + idle_s
        finally:
            self._replies.forget(id, ended)
            self._end(id, more)

    async def _fetch(self, places: list[tuple[str, str]]) -> Sequence[_Page | Exception]:
        """Read from these entries on, each place once."""
        each = list(dict.fromkeys(places))
        pages = await self._store.commands(
            [("XRANGE", self._keys.chunks(id), entry or "-", "+", "COUNT", PAGE) for id, entry in each]
        )
        found = dict(zip(each, pages, strict=True))
        return [found[place] for place in places]

    def _begin(self, id: str, reader: asyncio.Event) -> None:
        if not self._readers:
            self._replies.watch(TOLD, self._hear)
        self._readers.setdefault(id, set()).add(reader)

    def _end(self, id: str, reader: asyncio.Event) -> None:
        self._readers[id].discard(reader)
        if not self._readers[id]:
            del self._readers[id]
        if not self._readers:
            self._replies.unwatch(TOLD, self._hear)

    def _hear(self, answer: Answer) -> None:
        for id in (answer.value or "").split(","):
            for reader in self._readers.get(id, ()):
                reader.set()


class _Reader:
    """The place of one reader in a stream, and what it has seen before that."""

    def __init__(self, id: str, after: str) -> None:
        found = _CURSOR.fullmatch(after)
        if after and found is None:
            raise InvalidPayload(f"after={after!r:.80} is not usable; expected the cursor of a chunk, or ''")
        self._id = id
        #: The entry that was read last, which is read again: so it is seen whether it is still kept.
        self.entry, self._place = (found[1], int(found[2])) if found else ("", -1)
        self._from_the_start = not after
        #: Step -> its attempt, and the number of the chunk that is due.
        self._due: dict[str, tuple[int, int]] = {}

    def parts(self, page: _Page) -> Iterator[Chunk | Restarted]:
        """The new parts of a page. Raises StreamGap."""
        if self.entry and (not page or page[0][0] != self.entry):
            raise self._gap(None, page[0][0] if page else "")
        for entry, flat in page:
            fields = dict(zip(flat[::2], flat[1::2], strict=True))
            attempt, step = int(fields["attempt"]), fields.get("step", "")
            again = entry == self.entry
            if "mark" in fields:
                self.entry, self._place = entry, -1
                if fields["mark"] == "anew":
                    # The run went on as new: other steps have the paths of these.
                    self._due.clear()
                    continue
                self._due[step] = attempt, 0
                if not again:
                    yield Restarted(attempt, f"{entry}/-1", step)
                continue
            values = codec.decode_record(fields["chunks"], "chunks")
            skipped = self._place + 1 if again else self._seen(entry, step, attempt, fields.get("from"))
            self.entry = entry
            if "from" in fields:
                self._due[step] = attempt, int(fields["from"]) + len(values)
            for place in range(skipped, len(values)):
                self._place = place
                yield Chunk(values[place], attempt, f"{entry}/{place}", step)
            self._place = len(values) - 1

    def _seen(self, entry: str, step: str, attempt: int, first: str | None) -> int:
        """How many chunks of a new entry came before: it was written twice where the agent did not hear that it was
        written. Raises StreamGap where some are missing."""
        if first is None:
            # The workflow's own, which have no numbers: they are written with its commits.
            return 0
        known = self._due.get(step)
        due = known[1] if known is not None and known[0] == attempt else 0
        if int(first) > due and (known is not None or self._from_the_start):
            raise self._gap(int(first) - due, entry)
        return max(0, due - int(first))

    def _gap(self, lost: int | None, entry: str) -> StreamGap:
        name = self._id if " " in self._id else f"task {self._id}"
        cursor = f"{entry}/-1" if entry else ""
        return StreamGap(
            f"{'some' if lost is None else lost} chunks of {name} are missing: not kept any more, or never written"
            + (f"; what comes behind them is read with after={cursor!r}" if cursor else ""),
            lost=lost,
            cursor=cursor,
        )


async def _is_set_by(event: asyncio.Event, deadline: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout_at(deadline):
            await event.wait()
    return event.is_set()


def _time_of(cursor: str) -> datetime:
    return datetime.fromtimestamp(int(cursor.partition("-")[0]) / 1000, UTC)


def _missing(id: str) -> TaskNotFound | RunNotFound:
    if id.startswith("run "):
        id = id.removeprefix("run ")
        return RunNotFound(
            f"there is no run {id}: never started in this mesh, or finished longer ago than its retention"
        )
    return TaskNotFound(f"there is no task {id}: never enqueued in this mesh, or ended long ago", id=id)
