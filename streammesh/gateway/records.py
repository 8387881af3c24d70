"""Starts, reads, watches and lists the tasks and runs of outside callers.

A call is one task (ID ``t-…``) or one run (``r-…``), with the marks of `wire.gateway_calls`. It has no other state.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from streammesh.client.mesh import Mesh
from streammesh.errors import InvalidPayload, MeshError, PayloadConflict, RunNotFound
from streammesh.gateway.call_record import LISTED_FIELDS, CallRecord, call_record, is_call_of
from streammesh.gateway.offers import Offer
from streammesh.inspection.list_filters import LOOKED_AT, check_limit, states_of
from streammesh.inspection.paging import Found, Page, Query
from streammesh.runs.open_questions import AwaitedQuestion, open_questions
from streammesh.runs.record import RunRecord, RunState
from streammesh.runs.retry.reopen import retry_run
from streammesh.serialization import codec
from streammesh.store.confirmations import UnconfirmedReply
from streammesh.store.lenient_replies import fields_of
from streammesh.store.reply_waits import Answer
from streammesh.tasks.queue import unconfirmed
from streammesh.tasks.record import TaskState
from streammesh.tasks.result_stream import Chunk, Idle, Restarted
from streammesh.tasks.results import has_ended, is_open
from streammesh.wire.durability import PRIMARY
from streammesh.wire.gateway_calls import CALL_HEADER, CALL_WAITER, NOTIFY_WAITER, OPEN_HEADER, OWNER_HEADER
from streammesh.wire.limit_options import check_key
from streammesh.wire.names import new_id
from streammesh.wire.option_checks import header_fields, seconds
from streammesh.wire.times import moment

#: The range of seconds after which a watcher reads its call again, in case a notification was lost.
POLL_INTERVAL_S = (60.0, 120.0)

_CALL_ID = re.compile(r"[tr]-[A-Za-z0-9_-]{1,64}")
#: The first four fields of an index search, by kind.
_SEARCHED = {
    "task": ("state", "enqueued_at", "capability", "entry"),
    "run": ("state", "started_at", "capability", "version"),
}


def _subject(id: str) -> str:
    """Return the ID by which scripts and replies refer to a call."""
    return f"run {id}" if id.startswith("r-") else id


class CallRecords:
    """The calls of one mesh. Only the methods with an ``owner`` check who is asking."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._created_at: str | None = None

    async def submit(
        self,
        offer: Offer,
        payload: Mapping[str, Any],
        *,
        id: str,
        owner: str,
        headers: Mapping[str, str] | None = None,
        key: str | None = None,
        trace: Mapping[str, str] | None = None,
        retention: float = 86400.0,
        deadline: float | None = None,
        notify: bool = False,
        cause: str = "",
    ) -> bool:
        """Start a call atomically, and return False if it already existed. Raises PayloadConflict.

        In one mesh, calls with the same ID and ``cause`` have the same idempotency keys.
        """
        if not _CALL_ID.fullmatch(id) or id[0] != offer.kind[0]:
            raise ValueError(f"invalid call ID {id!r}: expected an ID that the gateway generated for a {offer.kind}")
        kept = max(1, int(seconds(retention, "retention") * 1000))
        pairs = header_fields({**(headers or {}), OWNER_HEADER: owner, CALL_HEADER: owner, OPEN_HEADER: owner})
        pairs |= {**(trace or {}), "key": check_key(key or owner)}
        pairs["waiters"] = f"{CALL_WAITER}{kept}" + (f" {NOTIFY_WAITER}" if notify else "")
        if deadline is not None:
            pairs["deadline"] = moment(deadline, "deadline")
        if cause:
            cause = f"{cause} {await self._mesh_identity()}"
            pairs |= {"identity": f"{id} {cause}"} if offer.kind == "task" else {"cause": cause}
        if offer.kind == "task":
            extra = tuple(item for pair in pairs.items() for item in pair)
            body = codec.encode(codec.fields_of(payload), limit=codec.MAX_VALUE_BYTES)
            return await self._enqueue(offer.name, id, body, extra)
        pairs["retention"] = str(kept)
        if self._mesh.keys.shard_of(pairs["key"]) != self._mesh.keys.shard_of(id):
            # Only the key's own shard can count it. See `run_placement`.
            del pairs["key"]
        created, confirmed = await self._mesh.journal.start(
            offer.name, payload, id=id, version=offer.version, pairs=pairs
        )
        if not confirmed:
            raise unconfirmed(self._mesh.run(id), f"run {id}")
        return created

    async def _mesh_identity(self) -> str:
        """Return what tells this mesh from another one that gets the same events. Every backup has it."""
        if self._created_at is None:
            self._created_at = await self._mesh.store.command("HGET", self._mesh.keys.meta, "created_at") or ""
        return f"{self._mesh.namespace} {self._created_at}"

    async def _enqueue(self, capability: str, id: str, body: bytes, extra: tuple[str, ...]) -> bool:
        values = self._mesh.queue.values
        sent = await values.stored(body, self._mesh.keys.shard_of(id))
        verdict = await self._mesh.queue.put(capability, id, sent, "normal", extra)
        if verdict != "ok":
            await values.release(sent)
        if verdict.startswith("conflict"):
            # The script compares bytes, but the order of keys makes no difference.
            name, stored = await self._mesh.store.command("HMGET", self._mesh.keys.task(id), "capability", "payload")
            if name != capability or not codec.same(await values.inline(stored), body):
                raise PayloadConflict(f"task {id} already exists with a different capability or payload")
        elif not verdict.startswith(("ok", "duplicate")):
            raise MeshError(f"task {id} was not enqueued: Redis replied {verdict!r}")
        if isinstance(verdict, UnconfirmedReply):
            raise unconfirmed(self._mesh.task(id), f"task {id}")
        return verdict == "ok"

    async def read(self, id: str, owner: str | None) -> CallRecord | None:
        """Return the call, or None if it does not exist or is not ``owner``'s. None matches any owner."""
        fields = await self._fields(id, owner)
        return await self._record(id, fields) if fields else None

    async def _record(self, id: str, fields: dict[str, str]) -> CallRecord:
        if "result" in fields:
            try:
                fields["result"] = await self._mesh.queue.values.inline(fields["result"])
            except InvalidPayload as error:
                # A lost large value is not the fault of the caller's request.
                raise MeshError(f"the result of {id} cannot be read: {error}") from error
        return call_record(id, fields, await self._questions(id, fields))

    async def _fields(self, id: str, owner: str | None) -> dict[str, str]:
        if not _CALL_ID.fullmatch(id):
            return {}
        keys = self._mesh.keys
        read = "HGETALL", keys.run(id) if id[0] == "r" else keys.task(id)
        fields = fields_of(await self._mesh.store.read_outcome(keys.prefix(keys.shard_of(id)), read, has_ended))
        return fields if is_call_of(fields, owner) else {}

    async def _questions(self, id: str, fields: Mapping[str, str]) -> list[AwaitedQuestion]:
        if id[0] != "r":
            return []
        found = await open_questions(self._mesh.store, self._mesh.keys, RunRecord(id, fields))
        return [asked for asked in found if asked.question.to == "caller"]

    async def watch(self, id: str, owner: str | None) -> AsyncGenerator[CallRecord]:
        """Yield the call now and after each change, until it ends. Yield nothing if `read` would return None."""
        if not _CALL_ID.fullmatch(id):
            return
        replies, subject, changed = self._mesh.replies, _subject(id), asyncio.Event()

        def on_reply(answer: Answer) -> None:
            # Nudges to the run itself are meant for an agent that shares this client.
            if not (answer.id == f"run {id}" and answer.state.startswith("nudge")):
                changed.set()

        channels = (subject, f"{subject}/~changes") if id[0] == "r" else (subject,)
        for channel in channels:
            replies.watch(channel, on_reply)
        failovers = asyncio.create_task(self._set_after_failovers(changed))
        seen = None
        try:
            while True:
                changed.clear()
                if not (fields := await self._subscribed_fields(id, owner)):
                    return
                record = await self._record(id, fields)
                if record != seen:
                    yield (seen := record)
                if record.final:
                    return
                with suppress(TimeoutError):
                    async with asyncio.timeout(random.uniform(*POLL_INTERVAL_S)):
                        await changed.wait()
        finally:
            failovers.cancel()
            for channel in channels:
                replies.unwatch(channel, on_reply)

    async def _subscribed_fields(self, id: str, owner: str | None) -> dict[str, str]:
        """Read the record, and make sure that this client is notified of every later change."""
        fields = await self._fields(id, owner)
        subscribed = {"watched", self._mesh.replies.client} <= {*fields.get("waiters", "").split()}
        if subscribed or not is_open(fields.get("state", "")):
            return fields
        await self._mesh.queue.results.watch(_subject(id))
        return await self._fields(id, owner)

    async def _set_after_failovers(self, changed: asyncio.Event) -> None:
        while True:
            await self._mesh.store.failover_event.wait()
            changed.set()

    async def page(
        self,
        owner: str,
        *,
        limit: int = 50,
        cursor: str | None = None,
        headers: Mapping[str, str] | None = None,
        with_headers: Sequence[str] = (),
        open_only: bool = False,
    ) -> Page[CallRecord]:
        """List the owner's calls, newest first, without results. Raises InvalidPayload for an invalid filter.

        The calls must have the given ``headers``. The records include only the headers named in ``with_headers``.
        """
        wanted = {**(headers or {}), CALL_HEADER: owner}
        names = (*LISTED_FIELDS, *(f"header.{name}" for name in with_headers))
        found = await self._search(wanted, names, check_limit(limit) + 1, open_only, cursor)
        positions = sorted((fields["position"].split(" ") for fields in found.values()), reverse=True)

        async def listed(id: str) -> CallRecord:
            fields = found[id]
            head = await self._fields(id, owner) if id[0] == "r" and is_open(fields["state"]) else {}
            return call_record(id, fields, await self._questions(id, head))

        ids = [id for _, id in positions[:limit] if is_call_of(found[id], owner)]
        following = "_".join(positions[limit - 1]) if len(positions) > limit else None
        return Page(await asyncio.gather(*map(listed, ids)), following)

    async def _search(
        self,
        headers: Mapping[str, str],
        names: Sequence[str],
        count: int,
        open_only: bool,
        cursor: str | None = None,
    ) -> Found:
        """Return at least the newest ``count`` tasks and runs, each with its ``position`` in the index."""
        state = "open" if open_only else None
        states = {"task": states_of(state, TaskState), "run": states_of(state, RunState)}
        queries = [
            Query.of(kind, (*first, *names), states[kind], None, headers, None, None, None, cursor)
            for kind, first in _SEARCHED.items()
        ]
        store, keys = self._mesh.store, self._mesh.keys
        searches = await asyncio.gather(*(query.search(store, keys, count, LOOKED_AT) for query in queries))
        return {
            id: {"position": query.position(id, fields), **fields}
            for query, (found, *_) in zip(queries, searches, strict=True)
            for id, fields in found.items()
        }

    async def has_open(self, owner: str, count: int) -> bool:
        """Return whether the owner has at least ``count`` open calls."""
        store, keys = self._mesh.store, self._mesh.keys
        shards = (
            store.view("header_count", keys.prefix(n), f"header.{OPEN_HEADER}", owner, count)
            for n in range(keys.shards)
        )
        if sum(await asyncio.gather(*shards)) < count:
            return False
        # The index also counts calls that were deleted, or that an agent of an earlier release ended.
        return len(await self._search({OPEN_HEADER: owner}, (), count, open_only=True)) >= count

    async def uncount_abandoned(self, owner: str, age: float, count: int) -> None:
        """Among ``count`` open calls, make `has_open` ignore those with a question older than ``age`` seconds."""
        before, keys = datetime.now(UTC) - timedelta(seconds=age), self._mesh.keys
        for id, fields in (await self._search({OPEN_HEADER: owner}, ("started_at",), count, open_only=True)).items():
            if id[0] == "r" and datetime.fromisoformat(fields["started_at"]) <= before:
                questions = await self._questions(id, await self._fields(id, owner))
                if any(asked.question.since <= before for asked in questions):
                    await self._mesh.store.run("call_uncount", [keys.prefix(keys.shard_of(id))], [id])

    async def stream_key(self, id: str) -> str:
        """Return the key that signs the call's stream URLs, or an empty string if the call has none."""
        if not _CALL_ID.fullmatch(id):
            return ""
        return await self._mesh.store.command("HGET", self._mesh.keys.attached(id), "key stream") or ""

    async def notify(self, id: str) -> bool:
        """Have a delivery enqueued for each later question and for the end. Return False if the call is not open."""
        prefix = self._mesh.keys.prefix(self._mesh.keys.shard_of(id))
        state, _, _ = await self._mesh.store.run(
            "task_wait", [prefix], [NOTIFY_WAITER, _subject(id)], durability=PRIMARY
        )
        return is_open(state)

    async def retry_unhandled(self, id: str, by: str) -> bool:
        """Retry a dead or expired task or a failed run, and return whether it was one. Raises RunConflict.

        A `Reject` or a cancellation is a decision about the call, and stands.
        """
        if id.startswith("t-"):
            # The script checks the state, because a concurrent retry may already have succeeded.
            prefix = self._mesh.keys.prefix(self._mesh.keys.shard_of(id))
            (status,) = await self._mesh.store.run("task_retry", [prefix], [new_id(), id, "", "", "unhandled"])
            return str(status).startswith("ok")
        state, ending = await self._mesh.store.command("HMGET", self._mesh.keys.run(id), "state", "ending")
        if state != "failed" or "rejected" in codec.decode(ending or "{}"):
            return False
        return (await retry_run(self._mesh.journal, id, by, unattended=True)).startswith("ok")

    async def cancel(self, id: str, by: str) -> None:
        """Request cancellation. This has no effect on a call that has ended or does not exist."""
        with suppress(RunNotFound):
            await (self._mesh.run(id) if id.startswith("r-") else self._mesh.task(id)).cancel(by=by)

    def stream(
        self, id: str, after: str = "", *, idle: float | None = None, follow: bool = True
    ) -> AsyncIterator[Chunk | Restarted | Idle]:
        """Yield the call's chunks, as `Task.stream` does. Without ``follow``, stop after those emitted so far."""
        return self._mesh.queue.chunks.read(_subject(id), after, idle, follow=follow)
