"""Reader for the streams that every agent follows: operator commands, broadcasts and membership changes."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

from streammesh.agent.messages.message_handlers import MessageHandlers
from streammesh.client.mesh import Mesh
from streammesh.errors import BroadcastGap, MeshError, StoreUnavailable
from streammesh.registry.membership_events import Membership
from streammesh.runtime.guarded_call import in_own_task
from streammesh.runtime.protected_tasks import listed, unlisted_in
from streammesh.serialization import codec
from streammesh.store.confirmations import CONFIRM_TIMEOUT_S
from streammesh.store.store import LONGEST_READ_S
from streammesh.store.stream_tail import Tail

#: The prefix of the highest possible stream entry IDs. A stream that reaches them has exhausted its IDs.
MAX_ENTRY_ID_PREFIX = "18446744073709551615-"
_log = logging.getLogger("streammesh.agent")


@dataclass(eq=False, repr=False)
class FeedReader:
    """Passes commands to ``obey``, membership changes to ``watch`` and broadcasts to ``handlers``."""

    mesh: Mesh
    me: str
    handlers: MessageHandlers
    obey: Callable[[Mapping[str, str]], Awaitable[None]]
    watch: Callable[[Membership], None]
    _cursors: list[str] = field(default_factory=lambda: ["0-0", "0-0", "0-0"])
    #: The sequence number of the last broadcast read, or -1 if unknown.
    _number: int = -1
    _handler_tasks: set[asyncio.Task[None]] = field(default_factory=set)

    async def begin(self, broadcast: str = "") -> None:
        """Move the cursors to the end of each stream, or to the entry ``broadcast``. Only later entries are read."""
        mesh, keys = self.mesh, self.mesh.keys
        cursor = broadcast or await last_entry(mesh, keys.broadcast)
        self._cursors = [await last_entry(mesh, keys.control), cursor, await last_entry(mesh, keys.members)]
        last = await self.mesh.store.command("XRANGE", keys.broadcast, cursor, cursor) if cursor != "0-0" else None
        if last:
            self._number = _number(dict(zip(last[0][1][::2], last[0][1][1::2], strict=True)).get("number", ""))
        await self.mesh.roster.follow(self._cursors[2])

    async def loop(self) -> None:
        """Read until cancelled. When the agent restarts this loop after an error, it resumes from the cursors."""
        store, keys, cursors = self.mesh.store, self.mesh.keys, self._cursors
        names = (keys.control, keys.broadcast, keys.members)
        tail = Tail(store, "listen", dict(zip(names, cursors, strict=True)))
        readable, recheck_at = [0, 1, 2], float("inf")
        while True:
            if time.monotonic() >= recheck_at:
                readable, recheck_at = await self._readable_streams(names)
            if not readable:
                await asyncio.sleep(LONGEST_READ_S)
                continue
            tail.cursors.update(zip(names, cursors, strict=True))
            try:
                entries = await tail.next(streams=[names[index] for index in readable])
            except StoreUnavailable:
                raise
            except MeshError:
                # If one key has the wrong type, keep reading the others.
                readable, recheck_at = await self._readable_streams(names)
                if len(readable) == len(names):
                    raise
                continue
            if tail.cursors[keys.members] != cursors[2]:
                self.mesh.roster.step_back(tail.cursors[keys.members])
            cursors[:] = tail.cursors.values()
            if not entries and any(cursor.startswith(MAX_ENTRY_ID_PREFIX) for cursor in cursors):
                recheck_at = 0.0
            for stream, entry, flat in await self._without_unconfirmed(entries, tail):
                index = names.index(stream)
                # Advance first, so that a failing entry cannot block later entries.
                cursors[index] = entry
                try:
                    await self._handle(index, entry, dict(zip(flat[::2], flat[1::2], strict=True)))
                except StoreUnavailable:
                    raise
                except Exception:
                    _log.exception("agent=%s entry %s of %s could not be handled", self.me, entry, stream)

    async def _without_unconfirmed(
        self, entries: list[tuple[str, str, list[str]]], tail: Tail
    ) -> list[tuple[str, str, list[str]]]:
        """If work waits for replicas, leave unconfirmed broadcasts to the next read. Operator commands never wait."""
        store, keys = self.mesh.store, self.mesh.keys
        others = [entry for entry in entries if entry[0] != keys.broadcast]
        if len(others) == len(entries) or not store.confirmations.writes_ahead:
            return entries
        return entries if await store.confirm(keys.prefix(), tail.link, CONFIRM_TIMEOUT_S) else others

    async def _readable_streams(self, names: Sequence[str]) -> tuple[list[int], float]:
        """Return the indexes of the readable streams, and the monotonic time at which to check again."""
        readable = []
        for index, name in enumerate(names):
            if await self.mesh.store.command("TYPE", name) not in ("stream", "none"):
                _log.error("agent=%s cannot read %s: the key is not a stream", self.me, name)
                continue
            readable.append(index)
            if (
                self._cursors[index].startswith(MAX_ENTRY_ID_PREFIX)
                and await last_entry(self.mesh, name) != self._cursors[index]
            ):
                # The exhausted stream has been recreated.
                self._cursors[index] = "0-0"
        exhausted = any(cursor.startswith(MAX_ENTRY_ID_PREFIX) for cursor in self._cursors)
        return readable, time.monotonic() + 1.0 if exhausted or len(readable) < len(names) else float("inf")

    async def _handle(self, index: int, entry: str, fields: dict[str, str]) -> None:
        if index == 0:
            await self.obey(fields)
        elif index == 1:
            self._check_gap(fields, entry)
            self._dispatch_broadcast(fields)
        else:
            self.watch(self.mesh.roster.take(entry, fields))

    def _check_gap(self, fields: dict[str, str], entry: str) -> None:
        """Deliver a `broadcast.gap` message if broadcasts were trimmed before this agent read them."""
        number = _number(fields.pop("number", ""))
        lost = number - self._number - 1
        if number >= 0 and lost > 0 and self._number >= 0:
            gap = BroadcastGap(
                f"{lost} broadcasts were dropped before {self.me} read them; the oldest retained entry is {entry}",
                first=entry,
                lost=lost,
            )
            _log.warning("agent=%s %s", self.me, gap)
            payload = {"lost": lost, "after": self._cursors[1], "first": entry, "error": str(gap)}
            self._dispatch_broadcast(
                {"type": "broadcast.gap", "payload": codec.encode(payload).decode(), "id": f"gap-{entry}"}
            )
        self._number = number if number >= 0 else self._number

    def _dispatch_broadcast(self, fields: Mapping[str, str]) -> None:
        if fields.get("type") not in self.handlers or fields.get("source") == self.me:
            return

        async def hear() -> None:
            failure = ""
            try:
                await in_own_task(self.handlers.hear(fields))
            except Exception as error:
                failure = self.handlers.failed(fields, error, "broadcast")
            if fields.get("correlation"):
                try:
                    await self.mesh.messages.heard(fields["correlation"], fields.get("id", ""), self.me, failure)
                except MeshError as error:
                    _log.warning("agent=%s could not trace broadcast %s: %s", self.me, fields.get("id"), error)

        unlisted_in(self._handler_tasks, hear())

    def close(self) -> None:
        """Hand running broadcast handlers over to the event loop's shutdown cleanup."""
        for task in self._handler_tasks:
            listed(task)


def _number(text: str) -> int:
    """Parse a broadcast's sequence number. Return -1 if it is missing or invalid."""
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 16 else -1


async def last_entry(mesh: Mesh, stream: str) -> str:
    """Return the ID of a stream's newest entry, or 0-0."""
    try:
        newest = await mesh.store.command("XREVRANGE", stream, "+", "-", "COUNT", 1)
    except StoreUnavailable:
        raise
    except MeshError:
        # The key has the wrong type, which `FeedReader.loop` will log.
        newest = None
    return str(newest[0][0]) if newest else "0-0"
