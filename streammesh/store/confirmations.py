"""Waits for writes to reach the replicas and disks that a durability level requires."""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from redis.exceptions import ResponseError

from streammesh.errors import ConfigError, Forbidden
from streammesh.store.connections import CALL_TIMEOUT
from streammesh.store.link import Link, Reply, ServerLinks
from streammesh.store.replica_count import LIST_REPLICAS, ReplicaCount
from streammesh.store.scripts import load_script
from streammesh.store.server_errors import forbidden, out_of_memory
from streammesh.store.server_of_key import Servers
from streammesh.store.shortages import Shortages
from streammesh.text.printable import logger
from streammesh.wire.durability import AUTO, Durability

CONFIRM_TIMEOUT_S = 1.0
#: The timeout for one second after a failed confirmation, so that a missing replica does not stall every batch.
DEGRADED_TIMEOUT_S = 0.02
#: The timeout of the default level. After it, the replicas are counted again.
RECOUNT_AFTER_S = 0.25
WARNING_INTERVAL_S = 60.0
#: Auctions tell from the remaining time of this key when writes last waited. See lua/lib/auctions.lua.
WAITING_KEY, WAITING_TTL_MS = "by-producer:waiting", 60_000

_log = logger("streammesh.store")


class UnconfirmedReply(str):
    """A script reply whose writes could not be confirmed."""

    __slots__ = ()


class Confirmations:
    """Confirms writes. ``default`` names the default durability level.

    ``settings`` returns each server's configuration. ``ask_each`` sends a command to each server. ``waits`` stands for
    ``unconfirmed=wait``. ``probe_links`` connect only while a level of the form `majority:N` lacks a replica.
    """

    def __init__(
        self,
        default: str,
        settings: Callable[[], Awaitable[Mapping[str, Mapping[str, str]]]],
        ask_each: Callable[..., Awaitable[Mapping[str, Reply]]],
        servers: Servers,
        probe_links: ServerLinks,
        *,
        waits: bool = False,
    ) -> None:
        self.waits = waits
        self._ask_each, self._servers = ask_each, servers
        self.replicas = ReplicaCount(servers)
        self._has_logged_rejection = False
        self.default = Durability.named(default)
        self._settings = settings
        #: Level name -> the cheapest equivalent level on these servers.
        self._effective: dict[str, Durability] = {}
        #: Shard prefix -> the monotonic time until which the short timeout applies.
        self._degraded_until: dict[str, float] = {}
        #: Shard prefix -> why its work waits, and the monotonic time at which that was logged.
        self._waiting: dict[str, tuple[str, float]] = {}
        self.shortages = Shortages(servers, probe_links, self.count)

    @property
    def writes_ahead(self) -> bool:
        """Whether work and results wait for replicas."""
        return self.default is AUTO or (self.waits and self.default.replicas > 0)

    def waits_for(self, level: Durability) -> bool:
        """Return whether a write that has missed ``level`` keeps waiting for it."""
        return self.waits or level is AUTO

    def why_waiting(self, prefix: str) -> str:
        """Return why a shard's writes are not being confirmed, or ''."""
        return self._waiting[prefix][0] if prefix in self._waiting else ""

    async def effective_level(self, level: Durability) -> Durability:
        """Return the cheapest equivalent of ``level`` on these servers. Raises ConfigError if they cannot offer it."""
        effective = self._effective.get(level.name)
        if effective is None:
            if level.disk:
                for where, config in (await self._settings()).items():
                    _check_disk(where, config, level)
            # With appendfsync always, a write is on disk before its reply, so only replicas need a wait.
            effective = Durability(level.name) if level.disk and not level.replicas else level
            if effective.replicas:
                await self._check_wait(level)
            self._effective[level.name] = effective
        return effective

    async def _check_wait(self, level: Durability) -> None:
        """Raise ConfigError if a server rejects the command that confirms writes. The probe waits for nothing."""
        probe = ("WAITAOF", 0, 0, 1) if level.disk else ("WAIT", 0, 1)
        for where, reply in (await self._ask_each(*probe)).items():
            if isinstance(reply, ResponseError):
                raise (Forbidden if forbidden(reply) else ConfigError)(
                    f"durability={level.name} needs the {probe[0]} command, but the server at {where} rejects it with "
                    f'"{reply}"; use durability=primary, or a server and user that allow {probe[0]}'
                )

    async def confirm(
        self, prefix: str, link: Link, level: Durability, command: Sequence[Any] = ()
    ) -> tuple[Reply, bool]:
        """Send ``command`` and wait for the link's writes to reach ``level``. Return the reply and whether they did."""
        waiting = bool(self._waiting) and link.confirming.locked()
        if level is AUTO:
            return await self._confirm_by_default(
                prefix, link, command, DEGRADED_TIMEOUT_S if waiting else RECOUNT_AFTER_S
            )
        level = await self.effective_level(level)
        degraded = waiting or time.monotonic() < self._degraded_until.get(prefix, -math.inf)
        wait = self._wait(prefix, level, DEGRADED_TIMEOUT_S if degraded else CONFIRM_TIMEOUT_S)
        commands = [*([command] if command else []), *([_mark(prefix), wait] if wait else [])]
        replies = await link.pipeline(commands, timeout=CALL_TIMEOUT + CONFIRM_TIMEOUT_S) if commands else []
        reply = replies[0] if command else None
        if wait is None:
            return reply, True
        # The script has run even if WAIT was rejected. Raising here would make the caller repeat finished work.
        rejected = isinstance(replies[-1], ResponseError) or (self.waits and isinstance(replies[-2], ResponseError))
        reached = not rejected and (
            level.reached(replies[-1]) or await self._has_majority(prefix, link, level, replies[-1], wait)
        )
        if not reached and not degraded:
            self._degraded_until[prefix] = time.monotonic() + 1.0
        if reached and self._waiting and level == self.default:
            self._note(prefix, "")
        return reply, reached

    async def _confirm_by_default(
        self, prefix: str, link: Link, command: Sequence[Any], seconds: float
    ) -> tuple[Reply, bool]:
        server, needed = self._servers.owner(prefix), await self.replicas.expected(prefix, link)
        waits = [_mark(prefix), ("WAIT", needed, int(1000 * seconds)), LIST_REPLICAS] if needed else []
        reply, *after = await link.pipeline([command, *waits], timeout=CALL_TIMEOUT + CONFIRM_TIMEOUT_S)
        reached = not needed or self._suffices(_count_in(*after[:2]), self.replicas.after_wait(link, after[2]))
        if reached and self._waiting:
            self._note(prefix, "")
        # A replaced primary may still have replicas.
        return reply, reached and server == self._servers.owner(prefix)

    def _suffices(self, count: Reply, needed: int) -> bool:
        """The default level does without WAIT if the server rejects it."""
        if not isinstance(count, ResponseError):
            return bool(count >= needed)
        if out_of_memory(count):
            return False
        if not self._has_logged_rejection:
            self._has_logged_rejection = True
            _log.warning('writes cannot wait for replicas, so a failover may lose some; Redis says "%s"', count)
        return True

    async def confirm_again(self, prefix: str, link: Link, level: Durability) -> bool:
        """Return whether the server's writes reach ``level`` within the full timeout. If not, log the reason."""
        reason = await (self._lacks_default(prefix, link) if level is AUTO else self._lacks(prefix, link, level))
        if self.waits_for(level):
            self._note(prefix, reason)
            if reason:
                # A user without this key still works, so its error reply is ignored.
                await link.pipeline([("SET", prefix + WAITING_KEY, "", "PX", WAITING_TTL_MS)])
        return not reason

    async def _lacks_default(self, prefix: str, link: Link) -> str:
        wait = "WAIT", await self.replicas.expected(prefix, link), int(1000 * RECOUNT_AFTER_S)
        # Even if no replica is needed, the write shows that the server is still a primary.
        count, info = await _mark_and_wait(prefix, link, wait, LIST_REPLICAS)
        if self._suffices(count, needed := self.replicas.after_wait(link, info)):
            return ""
        if self._servers.primaries is not None:
            # Another sentinel or node may already know of a new primary.
            self._servers.primaries.request_refresh()
        return f"{count} of {needed} replicas have the writes" if isinstance(count, int) else f'Redis says "{count}"'

    async def _lacks(self, prefix: str, link: Link, level: Durability) -> str:
        wait = self._wait(prefix, level, CONFIRM_TIMEOUT_S)
        assert wait is not None
        (reply,) = await _mark_and_wait(prefix, link, wait)
        if isinstance(reply, ResponseError):
            return f'the server refuses to confirm durability={level.name} with "{reply}"'
        if level.reached(reply) or await self._has_majority(prefix, link, level, reply, wait):
            return ""
        count = level.count(reply)
        return f"durability={level.name} is not reached: {count} of {level.replicas} replicas have the writes"

    async def count(self, prefix: str, link: Link, level: Durability) -> int:
        """Return how many replicas confirm a new write within the full timeout. Raises untranslated errors."""
        wait = level.wait(int(1000 * CONFIRM_TIMEOUT_S))
        assert wait is not None
        (reply,) = await _mark_and_wait(prefix, link, wait)
        if isinstance(reply, ResponseError):
            raise reply
        return level.count(reply)

    def _wait(self, prefix: str, level: Durability, seconds: float) -> tuple[Any, ...] | None:
        if level.majority:
            return "WAIT", self.shortages.needed(prefix, level), int(1000 * seconds)
        return level.wait(int(1000 * seconds))

    async def _has_majority(self, prefix: str, link: Link, level: Durability, count: int, wait: Sequence[Any]) -> bool:
        """Return whether ``count`` replicas, which are not all, suffice. ``wait`` is the command that counted them."""
        if not level.majority:
            return False
        # A shorter or smaller wait says nothing about the other replicas.
        complete = wait == level.wait(int(1000 * CONFIRM_TIMEOUT_S))
        return await self.shortages.suffice(prefix, link, level, count, waited_for_all=complete)

    def _note(self, prefix: str, reason: str) -> None:
        if not reason:
            if self._waiting.pop(prefix, None):
                _log.info("shard=%s writes are confirmed again, and work resumes", prefix.rstrip(":"))
            return
        _, logged_at = self._waiting.get(prefix, ("", -math.inf))
        if time.monotonic() - logged_at > WARNING_INTERVAL_S:
            logged_at = time.monotonic()
            message = "shard=%s work and results wait, because %s; run `streammesh doctor`"
            _log.warning(message, prefix.rstrip(":"), reason)
        self._waiting[prefix] = reason, logged_at


def _mark(prefix: str) -> tuple[Any, ...]:
    """WAIT covers only this connection's last write. There may have been none, or it went to another server."""
    return "SET", f"{prefix}confirmed", "", "PX", 60_000


async def _mark_and_wait(prefix: str, link: Link, *commands: Sequence[Any]) -> list[Reply]:
    """Return the replies to ``commands``. The first one waits, and gets the error if the server refuses the mark."""
    send, mark = partial(link.pipeline, timeout=CALL_TIMEOUT + CONFIRM_TIMEOUT_S), _mark(prefix)
    marked, *replies = await send([mark, *commands])
    if isinstance(marked, ResponseError) and out_of_memory(marked):
        marked, *replies = await send([("EVAL", load_script("write_when_full").text, 1, mark[1], *mark), *commands])
    return [_count_in(marked, replies[0]), *replies[1:]]


def _count_in(marked: Reply, waited: Reply) -> Reply:
    return marked if isinstance(marked, ResponseError) else waited


def _check_disk(where: str, config: Mapping[str, str], level: Durability) -> None:
    """Raise ConfigError unless the server syncs every write to disk.

    With ``appendfsync everysec``, most versions confirm a write up to a second too early (redis #12622).
    """
    problem = "does not report its appendfsync setting"
    if config:
        problem = "has no append-only file; CONFIG SET appendonly yes" if config.get("appendonly") != "yes" else ""
        if not problem and config.get("appendfsync") != "always":
            problem = f"has appendfsync {config.get('appendfsync')}; CONFIG SET appendfsync always"
    if problem:
        raise ConfigError(f"durability={level.name} is unavailable: the server at {where} {problem}")
