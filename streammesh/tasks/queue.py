"""Tasks: enqueue, wait, look, cancel, settle.
The record of a task decides its state; everything here reads or changes it.

Atomic: a call of `enqueue` writes the record and the entry of each task, or neither. After a crash: the outcome of a
call that raised StoreUnavailable is unknown; the same call with the same id is safe and makes no second task.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal, cast

from streammesh.errors import (
    ConfigError,
    InvalidName,
    InvalidPayload,
    MeshError,
    PayloadConflict,
    ResultTimeout,
    TaskError,
    TaskNotFound,
    Unconfirmed,
)
from streammesh.runtime.callers_thread import draw, draw_some
from streammesh.runtime.protected_tasks import behind
from streammesh.serialization import codec
from streammesh.store.batcher import Batch
from streammesh.store.confirmations import Unsure
from streammesh.store.link import Reply
from streammesh.store.reply_listener import Answer, Replies
from streammesh.store.store import Store
from streammesh.tasks.changes import changes
from streammesh.tasks.chosen_agent import Chosen
from streammesh.tasks.handle import Task
from streammesh.tasks.limited_capabilities import LimitedCapabilities
from streammesh.tasks.payload_batches import batches
from streammesh.tasks.record import TaskRecord
from streammesh.tasks.result_stream import Chunks
from streammesh.tasks.results import ASKING, Results
from streammesh.wire.deduplication import Debounce, Unique, deduplication
from streammesh.wire.durability import Durability
from streammesh.wire.keys import Keys
from streammesh.wire.limit_options import TaskKey, gate_pairs
from streammesh.wire.lineage import lineage
from streammesh.wire.names import check_id, check_name, known_id, new_id
from streammesh.wire.option_checks import (
    LONGEST_SPAN,
    ids_in_order,
    known_only,
    priority_of,
    seconds,
    sent_headers,
    several,
)
from streammesh.wire.retention import TASK_RETENTION
from streammesh.wire.runaway_limits import FlowLimits, refusal
from streammesh.wire.times import iso_now, moment, when

#: The turn of a task that is tried alone: it waits for it, has it, or its agent has outlived it.
Turn = Literal["later", "now", "over"]

#: One task on its way out: stream, capability, id, payload, when, (name, value, …).
_Out = tuple[str, str, str, bytes, str, tuple[Any, ...]]


class Tasks:
    """The tasks of one mesh."""

    def __init__(self, store: Store, keys: Keys, replies: Replies, boundaries: FlowLimits | None = None) -> None:
        self._store = store
        self._keys = keys
        self._replies = replies
        self.boundaries = boundaries or FlowLimits()
        self.limited = LimitedCapabilities(store, keys)
        self.results = Results(store, keys, replies)
        self.result = self.results.result
        self.chunks = Chunks(store, keys, replies, self.results)
        self._out = [self._outgoing(shard, "task_enqueue") for shard in range(keys.shards)]
        #: The same for tasks that are unique or debounced, by shard; made when they are first used.
        self._deduplicated: dict[int, Batch[_Out, str]] = {}

    # -- enqueue

    def _outgoing(self, shard: int, script: str) -> Batch[_Out, str]:
        return Batch(partial(self._send, shard, script=script), limit=1000, weight=lambda item: len(item[3]))

    async def _send(
        self,
        shard: int,
        items: Sequence[_Out],
        durability: Durability | None = None,
        script: str = "task_enqueue",
    ) -> list[str]:
        keys = [self._keys.prefix(shard)]
        index: dict[str, int] = {}
        args: list[Any] = [len(items)]
        for stream, capability, id, payload, due, extra in items:
            at = index.get(stream)
            if at is None:
                keys.append(stream)
                at = index[stream] = len(keys)
            args += (at, capability, id, payload, due, len(extra) // 2)
            args += extra
        try:
            verdicts: list[str] = await self._store.run(script, keys, args, self._store.writes, durability)
        except Unconfirmed as error:
            return [Unsure(one) for one in error.written]
        return verdicts

    def _prepare(
        self,
        capability: str,
        id: str,
        payload: bytes,
        when: str,
        priority: str,
        to: str | None,
        extra: tuple[Any, ...],
    ) -> tuple[int, _Out]:
        shard = self._keys.shard_of(id)
        stream = self._keys.inbox(to, shard) if to else self._keys.tasks(capability, priority, shard)
        return shard, (stream, capability, id, payload, when, extra)

    def _extra(
        self,
        deadline: float | timedelta | datetime | None,
        priority: str,
        to: str | None,
        headers: Mapping[str, str] | None,
        wait: bool,
        key: TaskKey | None = None,
        cost: float | None = None,
    ) -> tuple[Any, ...]:
        extra: list[Any] = []
        line = lineage.get()
        until = moment(deadline, "deadline") if deadline is not None else ""
        if line is not None:
            until = line.until(until)
        if until:
            extra += ("deadline", until)
        if line is not None:
            extra += (*line.pairs(), "bounds", self.boundaries.for_task())
            if line.agent:
                extra += ("by", line.agent)
        if priority != "normal":
            extra += ("priority", priority)
        if to:
            extra += ("to", to, "chosen", "1") if isinstance(to, Chosen) else ("to", to)
        if wait:
            extra += ("waiters", self._replies.client)
        return (*extra, *gate_pairs(key, cost), *sent_headers(headers))

    async def enqueue(
        self,
        capability: str,
        payload: Mapping[str, Any],
        *,
        id: str | None = None,
        delay: float | timedelta | None = None,
        at: datetime | None = None,
        deadline: float | timedelta | datetime | None = None,
        priority: str = "normal",
        to: str | None = None,
        headers: Mapping[str, str] | None = None,
        key: TaskKey | None = None,
        cost: float | None = None,
        unique: str | Unique | None = None,
        debounce: float | timedelta | Debounce | None = None,
        wait: bool = False,
        durability: str | None = None,
    ) -> Task[Any]:
        """Enqueue one task; options as for `Mesh.enqueue`. ``wait`` says that its result will be awaited."""
        capability, priority = check_name(capability, "capability"), priority_of(priority)
        level = Durability.named(durability) if durability is not None else None
        given = id is not None
        id = check_id(id, "task id") if id is not None else (await self._maker(capability))()
        once = None
        if unique is not None or debounce is not None:
            placed = given or delay is not None or at is not None
            once = deduplication(unique, debounce, capability, key, payload, placed=placed)
            id = self._id_near(once.key, id, given)
        body = codec.encode(codec.fields_of(payload))
        bare = not (wait or to) and deadline is None and headers is None and key is None and cost is None
        if bare and priority == "normal" and lineage.get() is None:
            extra: tuple[Any, ...] = ()
        else:
            extra = self._extra(deadline, priority, to, headers, wait, key, cost)
        if once is not None:
            extra = (*once.pair, *extra)
        shard, item = self._prepare(capability, id, body, when(delay, at), priority, to, extra)
        told = self._replies.expect(id) if wait else None  # else the answer could come first
        self._replies.under_way.add(id)
        try:
            if once is not None:
                verdict = await self._deduplicate(shard, item, level)
            elif level is None:
                verdict = await self._out[shard].put(item)
            else:
                (verdict,) = await self._send(shard, [item], durability=level)
        except BaseException:
            if told:
                self._replies.forget(id, told)
            raise
        finally:
            self._replies.under_way.discard(id)
        compared = await self._compared(id, body, verdict)
        task = (self._verdict if once is None else self._shared)(id, compared, given, told)
        task.confirmed = (level or self._store.confirmations.own).name
        if isinstance(verdict, Unsure):
            task.confirmed = "primary"
            raise unconfirmed(task, f"task {id}")
        return task

    async def _deduplicate(self, shard: int, item: _Out, level: Durability | None) -> str:
        """Enqueue a task that is unique or debounced, and tell the agent whose task it replaces."""
        if level is not None:
            (verdict,) = await self._send(shard, [item], durability=level, script="task_deduplicate")
        else:
            if shard not in self._deduplicated:
                self._deduplicated[shard] = self._outgoing(shard, "task_deduplicate")
            verdict = await self._deduplicated[shard].put(item)
        if verdict.startswith("replaced "):
            _, before, agent = verdict.split(" ")
            await self._stop(before, agent, by=item[2])
            # As sure, or unsure, as the verdict was.
            verdict = type(verdict)("ok")
        return verdict

    def _shared(self, id: str, verdict: str, given: bool, told: asyncio.Future[Answer] | None) -> Task[Any]:
        """As `_verdict`, where it may be the task of another call."""
        if not verdict.startswith(("unique ", "debounced ")):
            return self._verdict(id, verdict, given, told)
        if told:
            self._replies.forget(id, told)
        return Task(self, verdict.partition(" ")[2], False)

    async def _maker(self, capability: str) -> Callable[[], str]:
        """The function that makes ids for its new tasks: those with limits belong into the first shard."""
        return self._keys.new_id if self._keys.shards > 1 and await self.limited.has(capability) else new_id

    def _id_near(self, key: str, id: str, given: bool) -> str:
        """``id``, or a new one, in the shard that knows which task has ``key``. Raises InvalidName for one that was
        ``given``."""
        home = self._keys.shard_of(key)
        if self._keys.shard_of(id) == home:
            return id
        if given:
            raise InvalidName(
                f"task id {id} is in another shard of this mesh than its unique key {key!r}; leave id= out, or "
                f"begin it with the key and a colon, such as {key}:{id}"
            )
        return self._keys.new_id(home)

    async def _compared(self, id: str, body: bytes, verdict: str) -> str:
        """The verdict on a known id. The script compares bytes, and equal payloads may have their keys in another
        order."""
        word, _, state = verdict.partition(" ")
        if word == "conflict" and state != "unusable" and " " not in state:
            known = await self._store.command("HGET", self._keys.task(id), "payload")
            if known is not None and codec.same(known, body):
                return f"duplicate {state}"
        return verdict

    def _verdict(self, id: str, verdict: str, given: bool, told: asyncio.Future[Answer] | None = None) -> Task[Any]:
        if told and verdict != "ok":
            # The record was there before, and does not have this client on its list of waiters.
            self._replies.forget(id, told)
            told = None
        if verdict == "conflict unusable":
            raise PayloadConflict(
                f"the key {self._keys.task(id)} of the record of task {id} holds something else; use a new id, or DEL "
                "it"
            )
        if verdict.startswith("unusable"):
            key = verdict.partition(" ")[2]
            if key == "headers":
                raise InvalidPayload(f"task {id} has too many headers")
            raise MeshError(
                f"WRONGTYPE: the key {key} holds another type than it should, or a stream whose ids are used up, so "
                f"task {id} was not enqueued; see what is in it, and delete it"
            )
        if verdict.startswith("conflict other "):
            raise PayloadConflict(
                f"task {id} is known as one of capability {verdict.split(' ')[2]!r}; an id names one task of one "
                "capability: use a new id"
            )
        if verdict.startswith("refused due "):
            raise InvalidPayload(
                f"task {id} would be due {int(verdict.split(' ')[2]) / 1000:.1f} s after its deadline, and expire "
                "untried; give it less delay, or a later deadline; in a handler the deadline of its own task counts "
                "too, but not in `with new_flow():`"
            )
        if verdict.startswith("conflict"):
            raise PayloadConflict(
                f"task {id} is known ({verdict.partition(' ')[2]}) with another payload; use a new id, or the same "
                "payload"
            )
        if verdict == "refused limits":
            raise ConfigError(
                f"task {id} is for one agent, and its capability has limits: its tasks wait for them in one line, and "
                "go to any agent; leave to=, strategy= and affinity= out"
            )
        if verdict.startswith("refused"):
            raise refusal(verdict, f"task {id}", lineage.get())
        # An id that we made ourselves is known only when our own first try succeeded and its reply was lost.
        return Task(self, id, verdict == "ok" or not given, told)

    async def enqueue_many(
        self,
        capability: str,
        payloads: Iterable[Mapping[str, Any]],
        *,
        ids: Iterable[str] | None = None,
        delay: float | timedelta | None = None,
        at: datetime | None = None,
        deadline: float | timedelta | datetime | None = None,
        priority: str = "normal",
        to: str | None = None,
        headers: Mapping[str, str] | None = None,
        key: TaskKey | None = None,
        cost: float | None = None,
        wait: bool = False,
        durability: str | None = None,
        **unknown: object,
    ) -> list[Task[Any] | MeshError]:
        """Enqueue many tasks, 1,000 in a round trip; a verdict for each, in order.

        A verdict is a Task (``created`` False: the id was known), or the error of that id or payload alone.
        The payloads may come lazily. When the server goes away, the tasks before are enqueued all the same.
        """
        options = "ids delay at deadline priority to headers key cost durability"
        known_only(unknown, options.split(), "enqueue_many")
        capability, priority = check_name(capability, "capability"), priority_of(priority)
        extra = self._extra(deadline, priority, to, headers, wait, key, cost)
        due = when(delay, at)
        level = Durability.named(durability) if durability is not None else None
        unsure = 0
        out: list[Any] = []
        source = batches(payloads, ids, await self._maker(capability))
        while batch := await draw(lambda: next(source, None)):
            items: list[list[_Out]] = [[] for _ in range(self._keys.shards)]
            order: list[tuple[int, str, bytes, int, asyncio.Future[Answer] | None]] = []
            for one in batch:
                if not isinstance(one, MeshError):
                    shard, item = self._prepare(capability, *one, due, priority, to, extra)
                    items[shard].append(item)
                    order.append((len(out), *one, shard, self._replies.expect(one[0]) if wait else None))
                out.append(one)
            sends = (self._send(at, some, level) if some else asyncio.sleep(0, []) for at, some in enumerate(items))
            verdicts: list[Any] = await asyncio.gather(*map(behind, sends))
            unsure += sum(isinstance(verdict, Unsure) for some in verdicts for verdict in some)
            streams = [iter(some) for some in verdicts]
            for place, id, body, shard, told in order:
                verdict = await self._compared(id, body, next(streams[shard]))
                try:
                    out[place] = self._verdict(id, verdict, ids is not None, told)
                except PayloadConflict as conflict:
                    out[place] = conflict
        for task in out:
            if isinstance(task, Task):
                task.confirmed = "primary" if unsure else (level or self._store.confirmations.own).name
        if unsure:
            raise unconfirmed(out, f"{unsure} of {len(out)} tasks")
        return out

    # -- wait

    async def call(
        self, capability: str, payload: Mapping[str, Any], timeout: float | timedelta | None, **options: Any
    ) -> Any:
        """Enqueue with this client on the list of waiters from the start, and wait for the result."""
        if timeout is not None:
            timeout = seconds(timeout, "timeout", least=-LONGEST_SPAN)
        try:
            # Even if no time is left to wait for the result, the task is enqueued.
            async with asyncio.timeout(timeout if timeout is None or timeout > 0 else ASKING) as scope:
                task = await self.enqueue(capability, payload, wait=True, **options)
        except TimeoutError:
            raise ResultTimeout(
                f"no answer from the server at {self._store.where} within {timeout} s; whether the {capability!r} task "
                "is enqueued is unknown, with an id= it is safe to call again"
            ) from None
        left = timeout
        if timeout is not None and timeout > 0:
            left = max(0.0, (scope.when() or 0.0) - asyncio.get_running_loop().time())
        told, task._told = task._told, None
        return await self.results.result(task.id, left, told, asked=timeout)

    async def map(
        self,
        capability: str,
        payloads: Iterable[Mapping[str, Any]],
        *,
        limit: int,
        ordered: bool,
        ids: Iterable[str] | None = None,
        **options: Any,
    ) -> AsyncIterator[tuple[int, Any]]:
        """Enqueue ``payloads`` with at most ``limit`` unfinished at once; yield (index, result or the error of that
        one)."""
        source = enumerate(payloads)
        named = iter(ids_in_order(ids)) if ids is not None else None
        running: dict[asyncio.Task[Any], int] = {}
        done: dict[int, Any] = {}
        turn = 0
        exhausted = False
        try:
            while True:
                room = limit - len(running) - (len(done) if ordered else 0)
                fresh = await draw_some(source, max(0, min(room, 1000))) if not exhausted else []
                exhausted = exhausted or (room > 0 and not fresh)
                if fresh:
                    some = await draw_some(named, len(fresh)) if named is not None else None
                    tasks = await self.enqueue_many(
                        capability, [payload for _, payload in fresh], ids=some, wait=True, **options
                    )
                    for (index, _), task in zip(fresh, tasks, strict=True):
                        running[behind(_outcome(task))] = index
                if not running and exhausted:
                    return
                finished, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                for waiter in finished:
                    done[running.pop(waiter)] = waiter.result()
                if ordered:
                    while turn in done:
                        yield turn, done.pop(turn)
                        turn += 1
                else:
                    for index in list(done):
                        yield index, done.pop(index)
        finally:
            for waiter in running:
                waiter.cancel()

    # -- look, cancel, run again

    async def record(self, id: str) -> TaskRecord:
        """The record of ``id``. Raises TaskNotFound."""
        flat: list[str] = await self._store.command("HGETALL", self._keys.task(known_id(id, "task id")))
        if not flat:
            raise TaskNotFound(
                f"there is no task {id}: never enqueued in this mesh, or finished longer ago than its retention", id=id
            )
        return TaskRecord(id, dict(zip(flat[::2], flat[1::2], strict=True)))

    def watch(self, id: str) -> AsyncIterator[TaskRecord]:
        """The record of ``id`` after each change; see `Task.watch`."""
        return changes(known_id(id, "task id"), self.record, self.results, self._replies)

    async def cancel(self, ids: Sequence[str], *, by: str = "client", retention: float = TASK_RETENTION) -> list[str]:
        """Cancel tasks; a word for each: 'ok', 'running <agent>', 'closed <state>' or 'missing'."""
        ids = list(several(ids, "ids"))
        words = await self._by_shard("task_cancel", ids, [int(retention * 1000), by])
        for id, word in zip(ids, words, strict=True):
            if word.startswith("running "):
                await self._stop(id, word.partition(" ")[2], by)
        return words

    async def _stop(self, id: str, agent: str, by: str) -> None:
        """Tell the agent that runs the task ``id`` that it is cancelled: its next beat would say so later."""
        told = ("type", "cancel", "task", id, "agent", agent, "by", by, "at", iso_now())
        await self._store.command("XADD", self._keys.control, "MAXLEN", "~", 1000, "*", *told)

    async def retry(self, ids: Sequence[str]) -> list[str]:
        """Run finished tasks again with a fresh budget; a line for each: 'ok <id>', 'open <state>', 'missing', or
        'unwanted <run> <path>' for a step of a run that has gone on or ended without it."""
        ids = list(several(ids, "ids"))
        out: dict[str, str] = {}
        for id in ids:
            shard = self._keys.shard_of(known_id(id, "task id"))
            out[id] = (await self._store.run("task_retry", [self._keys.prefix(shard)], [new_id(), id, "", ""]))[0]
        return [out[id] for id in ids]

    async def _by_shard(self, script: str, ids: Sequence[str], args: Sequence[Any]) -> list[str]:
        shards: dict[int, list[str]] = {}
        for id in ids:
            shards.setdefault(self._keys.shard_of(known_id(id, "task id")), []).append(id)
        words: dict[str, str] = {}
        for shard, some in shards.items():
            replies = await self._store.run(script, [self._keys.prefix(shard)], [*args, *some])
            words.update(zip(some, replies, strict=True))
        return [words[id] for id in ids]

    # -- for agents

    async def put(self, capability: str, id: str, payload: str, priority: str, extra: tuple[str, ...]) -> str:
        """Enqueue a task with these names and values in its record; returns the word of the script."""
        shard, item = self._prepare(capability, id, payload.encode(), "", priority, None, extra)
        return await self._out[shard].put(item)

    async def settle(self, shard: int, agent: str, streams: Sequence[str], items: Sequence[Sequence[Any]]) -> list[str]:
        """Settle a batch of attempts in one script; items are (stream index, entry, id, attempt, verb, a, b, c)."""
        args: list[Any] = [agent, len(items)]
        for item in items:
            args += item
        keys = [self._keys.prefix(shard), *streams]
        verdicts: list[str] = await self._store.run("task_settle", keys, args, self._store.writes)
        return verdicts

    async def try_alone(self, agent: str, id: str, attempt: int, turn: Turn) -> None:
        """Note the ``turn`` of a task that is tried alone, because agents died with it: should this agent die, too,
        that counts for the one whose turn it was."""
        keys = [self._keys.prefix(self._keys.shard_of(id))]
        await self._store.run("task_try_alone", keys, [agent, id, attempt, turn])

    async def progress(self, id: str, agent: str, attempt: int, value: Any) -> bool:
        """Record the progress of an attempt; False when the attempt is no longer the owner."""
        body = codec.encode(value, what="progress", limit=16 * 1024)
        reply: Reply = await self._store.run(
            "task_progress", [self._keys.prefix(self._keys.shard_of(id))], [id, agent, attempt, body]
        )
        return bool(reply == "ok")


#: The options of one task.
_OPTIONS = [name for name in cast(Any, Tasks.enqueue).__kwdefaults__ if name != "wait"]


def options_among(fields: dict[str, Any]) -> dict[str, Any]:
    """Take the options of a task from the keywords of a call; the others stay, as fields of its payload."""
    return {name: fields.pop(name) for name in _OPTIONS if name in fields}


def unconfirmed(task: object, what: str) -> Unconfirmed:
    """The error for ``what``, of which ``task`` is the handle, or a list of handles."""
    return Unconfirmed(
        f"{what}: accepted, but not confirmed at the level of durability that was asked for; a failover may lose it. "
        "Repeat the call with the same ids, and see `streammesh doctor` for the replicas",
        task=task,
    )


async def _outcome(task: Task[Any] | MeshError) -> Any:
    try:
        return task if isinstance(task, MeshError) else await task.result()
    except TaskError as error:
        return error
    except MeshError:
        # A script may end without another look at its iterator: asyncio would report each of these.
        cast("asyncio.Task[Any]", asyncio.current_task()).add_done_callback(asyncio.Task.exception)
        raise
