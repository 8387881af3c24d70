"""Waits until writes are on as many replicas and disks as a level of durability says."""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from redis.exceptions import ResponseError

from streammesh.errors import ConfigError, Forbidden
from streammesh.store.connections import CALL_TIMEOUT
from streammesh.store.link import Link, Reply, ServerLinks
from streammesh.store.server_errors import forbidden
from streammesh.wire.durability import Durability

__all__ = ["CONFIRM", "Confirmations", "Unsure"]


#: How long a confirmation may take, in seconds; for a second after one that did not come, `BRIEF`: else each batch
#: would wait that long while a replica is missing.
CONFIRM = 1.0
BRIEF = 0.02


class Unsure(str):
    """A verdict of a script whose writes could not be confirmed."""

    __slots__ = ()


class Confirmations:
    """Confirms at the level ``own`` unless a call asks for another one. ``settings`` gives those of each server, and
    ``ask_each`` sends a command to each server and returns its reply or error."""

    def __init__(
        self,
        own: str,
        settings: Callable[[], Awaitable[Mapping[str, Mapping[str, str]]]],
        ask_each: Callable[..., Awaitable[Mapping[str, Reply]]],
    ) -> None:
        self._ask_each = ask_each
        self.own = Durability.named(own)
        self._settings = settings
        #: The name of a level -> the one that does the same at these servers.
        self._able: dict[str, Durability] = {}
        #: Prefix of a shard -> until when a confirmation there is given up soon (monotonic).
        self._brief_until: dict[str, float] = {}

    async def able(self, level: Durability) -> Durability:
        """The level that does at these servers what ``level`` says. Raises ConfigError where they cannot do it."""
        known = self._able.get(level.name)
        if known is None:
            if level.disk:
                for where, said in (await self._settings()).items():
                    _check_disk(where, said, level)
            # Where every write is on the disk before its reply, nothing is to be waited for but replicas.
            known = Durability(level.name) if level.disk and not level.replicas else level
            if known.replicas:
                await self._check_wait(level)
            self._able[level.name] = known
        return known

    async def _check_wait(self, level: Durability) -> None:
        """Raise ConfigError if a server rejects the command that confirms writes. The probe waits for nothing."""
        probe = ("WAITAOF", 0, 0, 1) if level.disk else ("WAIT", 0, 1)
        for where, reply in (await self._ask_each(*probe)).items():
            if isinstance(reply, ResponseError):
                raise (Forbidden if forbidden(reply) else ConfigError)(
                    f"durability={level.name} needs the {probe[0]} command, which the server at {where} rejects "
                    f"({reply}); use durability=primary, or a server and user that allow {probe[0]}"
                )

    async def confirm(
        self, prefix: str, link: Link | ServerLinks, level: Durability, words: Sequence[Any] = ()
    ) -> tuple[Reply, bool]:
        """Send a command, and wait until all that ``link`` has written is where ``level`` says; returns the reply, and
        whether it is there."""
        level = await self.able(level)
        brief = time.monotonic() < self._brief_until.get(prefix, -math.inf)
        wait = level.wait(int(1000 * (BRIEF if brief else CONFIRM)))
        # WAIT counts what its own connection wrote last: that may have been nothing, or on another server.
        mark = ("SET", f"{prefix}confirmed", "", "PX", 60_000)
        commands = [*([words] if words else []), *([mark, wait] if wait else [])]
        replies = await link.pipeline(commands, timeout=CALL_TIMEOUT + CONFIRM) if commands else []
        reply = replies[0] if words else None
        if wait is None:
            return reply, True
        # The script has run even if WAIT was rejected. Raising here would make the caller repeat finished work.
        reached = not isinstance(replies[-1], ResponseError) and level.reached(replies[-1])
        if not reached and not brief:
            self._brief_until[prefix] = time.monotonic() + 1.0
        return reply, reached


def _check_disk(where: str, said: Mapping[str, str], level: Durability) -> None:
    """Raise ConfigError for a server that cannot say when a write is on its disk: with ``appendfsync everysec`` most
    say so up to a second too early (redis #12622)."""
    why = "does not say its appendfsync"
    if said:
        why = "writes no log; CONFIG SET appendonly yes" if said.get("appendonly") != "yes" else ""
        if not why and said.get("appendfsync") != "always":
            why = f"has appendfsync {said.get('appendfsync')}; CONFIG SET appendfsync always"
    if why:
        raise ConfigError(f"durability={level.name} is refused: the server at {where} {why}")
