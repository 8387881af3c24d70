"""Stores values over 1 MiB outside their records: compressed, in pieces in Redis or in the external storage.

A writer stores the value first, and then writes its reference. The script that writes the reference checks the value
(`checked_references`), and registers the task, run, dead letter or auction as a holder (`lua/lib/large_values.lua`).
Agents delete the values that have no holder left.
A value is in the shard of its holders, and each write gets a new ID, so a deletion never races with a later write.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from hashlib import sha256
from itertools import count
from typing import Any, TypeVar

from streammesh.errors import (
    InvalidPayload,
    LargeValueMissing,
    MeshError,
    ServerFull,
    StorageNotConfigured,
    StorageUnavailable,
    StoreUnavailable,
)
from streammesh.runtime.protected_tasks import background_task
from streammesh.serialization import codec
from streammesh.serialization.large_reference import VALUE_FIELDS, LargeValue, reference_in
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.storage.checked_references import Upload, WithReference
from streammesh.store.storage.value_packing import Unpacker, packed
from streammesh.store.store import Store
from streammesh.store.when_full import WhenFull
from streammesh.text.printable import logger
from streammesh.wire.keys import Keys

#: The size of a piece. It fits an allocation of 256 KiB in Redis.
PIECE_BYTES = 250_000
#: A value whose reference was never written is deleted after this many seconds. Its writer has crashed.
ABANDONED_AFTER_S = 3600.0
#: How long an agent retries a read before it returns the work to the queue and frees the slot.
AGENT_READ_PATIENCE_S = 3.0
#: How often a client uploads a value again after Redis has lost it. An agent never gives up.
MAX_LOSSES = 3
#: After the caller's deadline, a download ends if no piece arrives for this many seconds.
STALLED_AFTER_S = 2.0

_Result = TypeVar("_Result")
_log = logger("streammesh.store")


@dataclass(slots=True)
class _Upload:
    """See `Upload`. ``body`` is None for a value that was not read, and ``own`` means that this writer stored it."""

    values: LargeValues
    large: LargeValue
    body: bytes | None
    known: dict[str, LargeValue]
    own: bool
    losses: int = 0

    async def repeat(self) -> None:
        await self.values._repeat(self)


class LargeValues:
    """The large values of one mesh.

    Reads raise LargeValueMissing, StorageNotConfigured, or StoreUnavailable if the value's store cannot be reached.
    """

    def __init__(self, store: Store, keys: Keys, *, agent: bool = False, accepted: bool = False) -> None:
        self._store = store
        self._keys = keys
        self._agent = agent
        self._when_full: WhenFull | None = "headroom" if agent or accepted else None
        self._warned_at = -math.inf
        #: The error of the latest read from the storage if it failed, and when the next read may try.
        self._outage, self._next_probe = "", 0.0

    @cached_property
    def for_agent(self) -> LargeValues:
        """The same values for an agent. An embedded agent shares its store with a client, but must not give up."""
        return LargeValues(self._store, self._keys, agent=True)

    @cached_property
    def for_open_runs(self) -> LargeValues:
        """The same values for a client's input to an open run, which may use the headroom of a full server."""
        return LargeValues(self._store, self._keys, accepted=True)

    # -- write

    async def stored(self, body: bytes, shard: int) -> bytes:
        """Return the JSON ``body`` if it fits in a record. Otherwise store it in ``shard`` and return its reference."""
        return body if len(body) <= codec.MAX_BYTES else WithReference.of(await self.put(body, shard))

    async def put(self, body: bytes, shard: int, known: dict[str, LargeValue] | None = None) -> Upload:
        """Store the JSON ``body``, unless it is among the ``known`` values, which are listed by SHA-256.

        An agent retries until it succeeds, because repeating the work that produced the value would be worse.
        """
        digest = await in_own_thread(lambda: sha256(body).hexdigest())
        known = {} if known is None else known
        if fresh := digest not in known:
            known[digest] = await self._upload(body, digest, shard)
        return _Upload(self, known[digest], body, known, own=fresh)

    async def _upload(self, body: bytes, digest: str, shard: int) -> LargeValue:
        write = partial(self._write, await in_own_thread(partial(packed, body, PIECE_BYTES)), len(body), digest, shard)
        return await (self._retrying(write, None) if self._agent or self._store.patience is None else write())

    async def _write(self, pieces: list[bytes], size: int, digest: str, shard: int) -> LargeValue:
        external, patience = self._store.external, None if self._agent else self._store.patience
        # A value has no other copy, so it stays in Redis if a failover of the storage could lose it.
        if external is not None and await self._retrying(external.lag, patience) > 0:
            external = None
        put = partial(self._store.run, "value_put", [self._keys.prefix(shard)], when_full=self._when_full)
        large = LargeValue.of(self._keys.new_id(shard), size, digest, "redis" if external is None else "storage")
        try:
            if external is None:
                for number, piece in enumerate(pieces):
                    if await put([large.id, "redis", number, piece, len(pieces)]) != "ok":
                        # The script that gets the reference reports the loss.
                        break
            else:
                # Register the value first, so that the sweep finds the object if this process crashes.
                await put([large.id, "storage"])
                await self._retrying(partial(external.put, _object_key(large.id), pieces), patience)
        except (StorageUnavailable, ServerFull):
            await self._release(large)
            raise
        return large

    async def release(self, *bodies: bytes) -> None:
        """Let the next sweep delete the values in ``bodies``, unless they have a holder. Call it for unused writes."""
        for body in bodies:
            if isinstance(body, WithReference):
                await self._release(body.upload.large)

    async def _release(self, large: LargeValue) -> None:
        prefix = self._keys.prefix(self._keys.shard_of(large.id))
        with suppress(MeshError):
            await self._store.run("value_release", [prefix], [large.id, large["stored_in"]])

    async def shared(self, large: LargeValue, shard: int) -> Upload:
        """Prepare another reference to a stored value, for use in ``shard``. A value in another shard is copied."""
        if self._keys.shard_of(large.id) == shard:
            return _Upload(self, large, None, {}, own=False)
        return await self.put(await self.read(large), shard)

    async def moved(self, text: str, shard: int) -> bytes:
        """Return a stored field or journal record for use in ``shard``."""
        if (large := reference_in(text)) is None:
            return text.encode(errors="surrogateescape")
        upload = await self.shared(large, shard)
        return WithReference.of(upload, text.replace(large.text, upload.large.text, 1).encode(errors="surrogateescape"))

    async def _repeat(self, upload: _Upload) -> None:
        """Store a lost value under a new ID, because a sweep may be deleting the old one."""
        lost, digest = upload.large, upload.large["sha256"]
        if upload.own:
            await self._release(lost)
        upload.losses += 1
        if upload.losses > MAX_LOSSES:
            if not self._agent:
                raise StoreUnavailable(
                    f"Redis at {self._store.where} lost a large value ({lost.size} bytes) {upload.losses} times before "
                    "it could be used; check whether Redis keeps restarting or evicts keys, and repeat the call"
                )
            await asyncio.sleep(1.0)
        # Another record of the same commit may have stored the value again.
        upload.own = upload.known.get(digest, lost).id == lost.id
        if upload.own:
            _log.warning("Redis has lost the large value %s (%d bytes); uploading it again", lost.id, lost.size)
            body = await self.read(lost) if upload.body is None else upload.body
            upload.known[digest] = await self._upload(body, digest, self._keys.shard_of(lost.id))
        upload.large = upload.known[digest]

    # -- read

    async def read(self, large: LargeValue, on_progress: Callable[[], None] | None = None) -> bytes:
        """Return the JSON of a value, checked against its size and SHA-256. Each piece calls ``on_progress``."""
        if large.size > codec.MAX_VALUE_BYTES:
            raise InvalidPayload(
                f"the large value {large.id} has {large.size} bytes, but this release reads at most "
                f"{codec.MAX_VALUE_BYTES}; upgrade streammesh if a later release wrote it, or send a smaller value"
            )
        if large["stored_in"] == "storage" and self._store.external is None:
            # While the setting is being rolled out, another agent can do the work.
            raise (StorageUnavailable if self._agent else StorageNotConfigured)(
                f"the large value {large.id} is in external storage, but this process has no storage configured; set "
                "STREAMMESH_STORAGE_URL for every agent and client of the mesh"
            )
        patience = AGENT_READ_PATIENCE_S if self._agent or self._store.patience is None else self._store.patience
        with self._failing_fast() if self._agent and large["stored_in"] == "storage" else nullcontext():
            return await self._retrying(partial(self._fetch, large, on_progress), patience)

    @contextmanager
    def _failing_fast(self) -> Iterator[None]:
        """After a failed read, let only an occasional read wait for the storage. Reads must not fill the slots."""
        began, probing = time.monotonic(), bool(self._outage)
        if probing:
            if began < self._next_probe:
                raise StorageUnavailable(self._outage)
            self._next_probe = math.inf
        try:
            yield
        except StorageUnavailable as error:
            # Pause for as long as this read took, so that probes occupy one slot for at most half of the time.
            self._outage, self._next_probe = str(error), 2 * time.monotonic() - began
            raise
        except InvalidPayload:
            self._outage = ""
            raise
        else:
            self._outage = ""
        finally:
            if probing and self._next_probe == math.inf:
                self._next_probe = 0.0

    async def _fetch(self, large: LargeValue, on_progress: Callable[[], None] | None) -> bytes:
        external, key = self._store.external, _object_key(large.id)
        pieces: AsyncGenerator[bytes, None] | None
        if large["stored_in"] == "redis":
            key = self._keys.value_pieces(large.id)
            where, pieces = f"the Redis key {key}", self._pieces_in_redis(key)
        else:
            assert external is not None
            where, pieces = f"{external.where} ({key})", await external.read(key)
        unpacker, problem = Unpacker(large), "is missing from"
        if pieces is not None:
            async with aclosing(pieces):
                async for piece in pieces:
                    problem = "is damaged: it has the wrong size or SHA-256 checksum in"
                    if on_progress is not None:
                        on_progress()
                    if not await in_own_thread(partial(unpacker.add, piece)):
                        break
        if (body := unpacker.body()) is None:
            raise LargeValueMissing(
                f"the large value {large.id} ({large.size} bytes) {problem} {where}; if the task or run that uses the "
                "value has not expired, restore the value from a backup"
            )
        return body

    async def _pieces_in_redis(self, key: str) -> AsyncGenerator[bytes, None]:
        for number in count():
            if (piece := await self._store.look("HGET", key, number)) is None:
                return
            yield piece.encode(errors="surrogateescape")

    async def load(self, large: LargeValue, deadline: float | None = None) -> Any:
        """Return a decoded value. After ``deadline``, by the loop's clock, raise TimeoutError if the download stalls.

        A download that makes progress continues. Otherwise a caller that polls with a short timeout could never finish.
        """
        if deadline is None:
            return codec.decode_own(await self.read(large))
        clock = asyncio.get_running_loop().time
        async with asyncio.timeout(None) as scope:

            def extend() -> None:
                if not scope.expired():
                    scope.reschedule(max(deadline, clock() + STALLED_AFTER_S))

            extend()
            return codec.decode_own(await self.read(large, extend))

    async def inline(self, text: str) -> str:
        """Return a field or journal record with the value's JSON in place of its reference."""
        large = reference_in(text)
        return text if large is None else text.replace(large.text, (await self.read(large)).decode(), 1)

    async def fill(self, records: Iterable[dict[str, Any]], known: dict[str, LargeValue] | None = None) -> None:
        """Replace each `LargeValue` in parsed journal records with its value, and add it to ``known``."""
        for record in records:
            for name in VALUE_FIELDS:
                if isinstance(large := record.get(name), LargeValue):
                    record[name] = await self.load(large)
                    if known is not None:
                        known[large["sha256"]] = large

    async def _retrying(self, call: Callable[[], Awaitable[_Result]], patience: float | None) -> _Result:
        """Repeat ``call`` for ``patience`` seconds while the storage is unavailable. None also waits for Redis."""
        retried = StoreUnavailable if patience is None else StorageUnavailable
        until, pause = time.monotonic() + (math.inf if patience is None else patience), 0.1
        while True:
            try:
                return await call()
            except retried as error:
                now = time.monotonic()
                if now >= until or self._store.closed:
                    raise
                if now - self._warned_at > 10.0:
                    self._warned_at = now
                    _log.warning("a large value has to wait: %s; trying again", error)
            await asyncio.sleep(min(pause, until - now))
            pause = min(2 * pause, 5.0)

    # -- delete

    async def sweep(self, shard: int) -> None:
        """Check the values that are due, and delete those without a holder. Raise the first failure at the end."""
        more, failures = True, list[BaseException]()
        while more:
            args = [int(ABANDONED_AFTER_S * 1000), int(self._store.external is not None)]
            more, *unheld = await self._store.run("value_sweep", [self._keys.prefix(shard)], args)
            # After a failure, the script returns the value again later.
            ends = await asyncio.gather(
                *(background_task(self._delete(id, shard)) for id in unheld), return_exceptions=True
            )
            failures = failures or [end for end in ends if end is not None]
        if failures:
            raise failures[0]

    async def _delete(self, id: str, shard: int) -> None:
        assert self._store.external is not None
        await self._store.external.delete(_object_key(id))
        await self._store.run("value_forget", [self._keys.prefix(shard)], [id])


def _object_key(id: str) -> str:
    return f"values/{id}.json.gz"
