"""Reads the streams that every agent follows: operators' commands, broadcast messages, and members that join and leave,
from the moment it joined."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence

from streammesh.agent.messages.message_handlers import MessageHandlers
from streammesh.client.mesh import Mesh
from streammesh.errors import BroadcastGap, MeshError, StoreUnavailable
from streammesh.registry.membership_events import Membership
from streammesh.runtime.guarded_call import in_own_task
from streammesh.runtime.protected_tasks import listed, unlisted
from streammesh.serialization import codec
from streammesh.store.store import BLOCK
from streammesh.store.stream_tail import Tail

#: The beginning of the last id that a stream can have.
LAST = "18446744073709551615-"
_log = logging.getLogger("streammesh.agent")


class FeedReader:
    """Reads control and broadcast for the agent ``me``; ``obey`` gets each command, ``watch`` each change of the
    members, ``handlers`` each message of a type that they know."""

    def __init__(
        self,
        mesh: Mesh,
        me: str,
        handlers: MessageHandlers,
        obey: Callable[[Mapping[str, str]], Awaitable[None]],
        watch: Callable[[Membership], None],
    ) -> None:
        self._mesh = mesh
        self._me = me
        self._handlers = handlers
        self._obey = obey
        self._watch = watch
        self._cursors = ["0-0", "0-0", "0-0"]
        #: The number of the last broadcast that was read; -1 where it is not known.
        self._number = -1
        self._heard: set[asyncio.Task[None]] = set()

    async def begin(self) -> None:
        """Set the cursors: every entry from now on is for this agent."""
        keys = self._mesh.keys
        self._cursors = [await self._last(stream) for stream in (keys.control, keys.broadcast, keys.members)]
        at = self._cursors[1]
        last = await self._mesh.store.command("XRANGE", keys.broadcast, at, at) if at != "0-0" else None
        if last:
            self._number = _number(dict(zip(last[0][1][::2], last[0][1][1::2], strict=True)).get("number", ""))
        await self._mesh.roster.follow(self._cursors[2])

    async def _last(self, stream: str) -> str:
        """The newest entry's id: later entries are for this agent."""
        try:
            newest = await self._mesh.store.command("XREVRANGE", stream, "+", "-", "COUNT", 1)
        except StoreUnavailable:
            raise
        except MeshError:
            # The key holds another type. `loop` logs that.
            newest = None
        return str(newest[0][0]) if newest else "0-0"

    async def loop(self) -> None:
        """Read for ever. Supervised by the agent: after an error it goes on from where it stopped."""
        store, keys, cursors = self._mesh.store, self._mesh.keys, self._cursors
        names = (keys.control, keys.broadcast, keys.members)
        tail = Tail(store, "listen", dict(zip(names, cursors, strict=True)))
        heard, look_again = [0, 1, 2], float("inf")
        while True:
            if time.monotonic() >= look_again:
                heard, look_again = await self._streams(names)
            if not heard:
                await asyncio.sleep(BLOCK)
                continue
            tail.cursors.update(zip(names, cursors, strict=True))
            try:
                got = await tail.next(streams=[names[which] for which in heard])
            except StoreUnavailable:
                raise
            except MeshError:
                # One of the keys holds another type: the others are still read.
                heard, look_again = await self._streams(names)
                if len(heard) == len(names):
                    raise
                continue
            if tail.cursors[keys.members] != cursors[2]:
                self._mesh.roster.step_back(tail.cursors[keys.members])
            cursors[:] = tail.cursors.values()
            if not got and any(cursor.startswith(LAST) for cursor in cursors):
                look_again = 0.0
            for stream, entry, flat in got:
                which = names.index(stream)
                # Before it is handled: even if that fails, the entries behind it are read.
                cursors[which] = entry
                try:
                    await self._handle(which, entry, dict(zip(flat[::2], flat[1::2], strict=True)))
                except StoreUnavailable:
                    raise
                except Exception:
                    _log.exception("agent=%s entry %s of %s could not be handled", self._me, entry, stream)

    async def _streams(self, names: Sequence[str]) -> tuple[list[int], float]:
        """The indexes of the ``names`` that can be read, and when to check again, in monotonic seconds."""
        heard = []
        for which, name in enumerate(names):
            if await self._mesh.store.command("TYPE", name) not in ("stream", "none"):
                _log.error("agent=%s cannot hear %s: the key holds another type", self._me, name)
                continue
            heard.append(which)
            if self._cursors[which].startswith(LAST) and await self._last(name) != self._cursors[which]:
                # The stream whose ids were used up was created again.
                self._cursors[which] = "0-0"
        used_up = any(cursor.startswith(LAST) for cursor in self._cursors)
        return heard, time.monotonic() + 1.0 if used_up or len(heard) < len(names) else float("inf")

    async def _handle(self, which: int, entry: str, fields: dict[str, str]) -> None:
        if which == 0:
            await self._obey(fields)
        elif which == 1:
            self._check_gap(fields, entry)
            self._hear(fields)
        else:
            self._watch(self._mesh.roster.take(entry, fields))

    def _check_gap(self, fields: dict[str, str], entry: str) -> None:
        """If broadcasts were dropped before this reader came to them, it gets a message of type `broadcast.gap`."""
        number = _number(fields.pop("number", ""))
        lost = number - self._number - 1
        if number >= 0 and lost > 0 and self._number >= 0:
            gap = BroadcastGap(
                f"{lost} broadcasts were dropped before {self._me} read them; the first one that is kept is {entry}",
                first=entry,
                lost=lost,
            )
            _log.warning("agent=%s %s", self._me, gap)
            said = {"lost": lost, "after": self._cursors[1], "first": entry, "error": str(gap)}
            self._hear({"type": "broadcast.gap", "payload": codec.encode(said).decode(), "id": f"gap-{entry}"})
        self._number = number if number >= 0 else self._number

    def _hear(self, fields: Mapping[str, str]) -> None:
        if fields.get("type") not in self._handlers or fields.get("source") == self._me:
            return

        async def hear() -> None:
            why = ""
            try:
                await in_own_task(self._handlers.hear(fields))
            except Exception as error:
                why = self._handlers.failed(fields, error, "broadcast")
            if fields.get("correlation"):
                try:
                    await self._mesh.messages.heard(fields["correlation"], fields.get("id", ""), self._me, why)
                except MeshError as error:
                    _log.warning("agent=%s broadcast %s is not in its story: %s", self._me, fields.get("id"), error)

        heard = unlisted(hear())
        self._heard.add(heard)
        heard.add_done_callback(self._heard.discard)

    def close(self) -> None:
        """Leave the handlers that still run to the code that ends the loop."""
        for one in self._heard:
            listed(one)


def _number(text: str) -> int:
    """The number of a broadcast; -1 where it has no usable one."""
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 16 else -1
