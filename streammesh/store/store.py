"""Access to the server: scripts, commands, errors. Nothing outside of this folder imports redis.

All other code uses scripts (`run`) and few plain commands (`command`). redis-py's own retries are off, because they
would silently send a write twice; ours repeat only what is safe to repeat: every script of the project is.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from redis.exceptions import MovedError, NoScriptError, RedisError, ResponseError
from tenacity import AsyncRetrying, retry_if_exception_type, stop_after_delay, wait_random_exponential

from streammesh.errors import ConfigError, Forbidden, MeshError, ServerUnfit, Unconfirmed
from streammesh.store.confirmations import CONFIRM, Confirmations
from streammesh.store.connections import CALL_TIMEOUT
from streammesh.store.fork_and_loop_guard import ProcessGuard, uncopied
from streammesh.store.lenient_replies import fields_of
from streammesh.store.link import Link, Reply, ServerLinks
from streammesh.store.long_calls import MAX_ARGUMENTS, within_limit
from streammesh.store.permission_check import RIGHTS, calls, lack
from streammesh.store.scripts import Script, load_script
from streammesh.store.server_errors import forbidden, meaning, passing, unknown_command
from streammesh.store.server_fitness import check_fit, doubts
from streammesh.store.server_of_key import Servers, key_in
from streammesh.store.shared_reads import READS, SHARED, Read, as_read
from streammesh.store.topology.topology_url import Address
from streammesh.wire.durability import Durability
from streammesh.wire.printable import logger
from streammesh.wire.text_checks import check_sendable

__all__ = [
    "BLOCK",
    "Store",
]


#: The text that Redis 7.0 sends in place of the name of a command.
_UNNAMED = "The user executing the script can't run this command"
#: Seconds between two checks of the rights of an agent at work.
AGAIN = 30.0
#: Connections for single calls, shared out among the servers; each has at least one.
CALLS = 6
#: The longest blocking read, in seconds; its connection waits 3 s longer before it is given up.
BLOCK = 2.0

_log = logger("streammesh.store")


#: Scripts whose arguments come from clients. The others pass on data of the server, which may be anything.
_FROM_CLIENTS = frozenset(
    (
        "auction_cancel",
        "auction_open",
        "message_send",
        "run_act",
        "run_answer",
        "run_deliver",
        "run_skip_step",
        "run_start",
        "schedule_act",
        "schedule_put",
        "task_cancel",
        "task_enqueue",
        "task_progress",
        "topic_open",
        "vote_cast",
        "vote_close",
        "vote_open",
    )
)


#: Scripts whose writes are confirmed, at the mesh's level of durability, before their call returns. An agent that
#: cannot confirm an outcome or a commit goes on: to do the work again would be worse.
_PROMISED = _FROM_CLIENTS - {"task_progress", "topic_open"}
_RECORDED = frozenset(("task_settle", "run_commit"))


class _Unserved(Exception):
    """Carries a temporary refusal through tenacity."""


class Store:
    """A server and the connections to it.

    ``patience`` is how long, in seconds, a call goes on trying while the server is away or refuses for now, before it
    raises StoreUnavailable; ``None`` means for ever (agents). ``prefix`` is that of the mesh's first shard: commands
    without a key go to the server that holds it. ``durability`` is the name of a level (`Durability`).
    """

    def __init__(
        self,
        url: str,
        *,
        name: str = "streammesh",
        patience: float | None = 10.0,
        prefix: str = "",
        durability: str | None = None,
    ) -> None:
        self.servers = Servers(url, prefix, self._follow_switch)
        self.name = name
        self.patience = patience
        #: Set when the store is closed, for the tasks that work on it.
        self.over = asyncio.Event()
        #: Set for a moment when another server has become a primary.
        self.switched = asyncio.Event()
        own = durability or self.servers.connections.durability or "primary"
        self.confirmations = Confirmations(own, self.settings, self.ask_each)
        #: False once a server has rejected CLIENT ID or CLIENT UNBLOCK: blocking reads cannot be interrupted.
        self.can_unblock = True
        #: Whether the mesh is under test, and its clock may be moved.
        self.movable = False
        #: When the server last refused a right (monotonic), and when the log last said so.
        self.forbidden_at = self._told = -math.inf
        #: When a server last did not answer, or refused for now, and when the log last said so (monotonic).
        self.failed_at = self._warned = -math.inf
        self._links: list[Link] = []
        #: Connections for single calls: free ones, and the number of calls that use each of the others.
        self._idle: list[Link] = []
        self._lent: Counter[Link] = Counter()
        #: The connections for all that is written in batches.
        self.writes = self.links("write")

    @property
    def genuine(self) -> bool:
        """Whether this is a real server, rather than fakeredis."""
        return self.servers.connections.genuine

    @property
    def where(self) -> str:
        """The URL, without its secrets."""
        return self.servers.connections.where

    @property
    def closed(self) -> bool:
        return self.servers.closed

    @property
    def home(self) -> ProcessGuard | None:
        """The process and loop of the first call."""
        return self.servers.home

    __reduce__ = uncopied

    def script(self, name: str) -> Script:
        return load_script(name, shebang=self.genuine, movable=self.movable)

    async def ahead(self, key: str) -> int:
        """By how many ms the mesh's clock is ahead of the server's;
        ``key`` holds it in meshes under test, elsewhere it is not read."""
        return int(await self.command("GET", key) or 0) if self.movable else 0

    def link(self, role: str, owner: str = "") -> Link:
        """A connection of its own: for blocking reads, or for one stream of calls. The server knows it as
        ``owner:role``.
        """
        link = Link(self.servers, f"{owner or self.name}:{role}")
        self._links.append(link)
        return link

    def links(self, role: str, owner: str = "") -> ServerLinks:
        """A connection as `link` makes them, to each server that is needed."""
        return ServerLinks(self.servers, partial(self.link, role, owner))

    @asynccontextmanager
    async def _borrowed(self, key: str | None, server: Address | None = None) -> AsyncIterator[Link]:
        """A connection to the server that holds ``key``, or to ``server``: a free one, while there are enough."""
        server = server or self.servers.owner(key)
        at = next((at for at in reversed(range(len(self._idle))) if self._idle[at].server in (server, None)), None)
        link = self._idle.pop(at) if at is not None else self._another(server)
        link.server = link.server or server
        self._lent[link] += 1
        try:
            yield link
        finally:
            self._lent[link] -= 1
            if not self._lent[link]:
                del self._lent[link]
                self._idle.append(link)

    def _another(self, server: Address | None) -> Link:
        """A new connection, or the least used of those that lead to ``server``: its calls take turns."""
        there = [link for link in self._lent if link.server == server]
        if len(there) < max(1, CALLS // max(1, len(self.servers.all()))):
            return self.link("call")
        return min(there, key=self._lent.__getitem__)

    async def run(
        self,
        name: str,
        keys: Sequence[Any],
        args: Sequence[Any],
        link: Link | ServerLinks | None = None,
        durability: Durability | None = None,
    ) -> Reply:
        """Run a script; try again while the server is away (every script is safe to repeat).

        Raises InvalidPayload, before anything is sent, where a client gave a text that UTF-8 cannot carry; Unconfirmed,
        which holds the reply, where its writes could not be confirmed at the level ``durability`` (the store's own).
        """
        if name in _FROM_CLIENTS:
            check_sendable(args)
        if link is None:
            async with self._borrowed(str(keys[0])) as borrowed:
                return await self.run(name, keys, args, borrowed, durability)
        script, args = self.script(name), within_limit(keys, args)
        level = durability or self.confirmations.own
        if level.name != "primary" and (name in _PROMISED or name in _RECORDED):
            return await self._run_confirmed(name, script, keys, args, link, level)

        async def once() -> Reply:
            try:
                return await link.call(script.by_digest, script.digest, len(keys), *keys, *args)
            except NoScriptError:
                return await link.call(script.by_text, script.text, len(keys), *keys, *args)

        return await self._allowed(once, str(keys[0]))

    async def _allowed(self, once: Callable[[], Any], prefix: str) -> Reply:
        """Call a script; the error for a missing right names it."""
        try:
            return await self._patiently(once)
        except Forbidden as error:
            # Some servers do not say which command of the script it was.
            try:
                await self.check_rights(prefix)
            except Forbidden as named:
                self.lacking(named)
                raise named from error
            raise

    async def _run_confirmed(
        self,
        name: str,
        script: Script,
        keys: Sequence[Any],
        args: Sequence[Any],
        link: Link | ServerLinks,
        level: Durability,
    ) -> Reply:
        async def once() -> tuple[Reply, bool]:
            confirm, words = partial(self.confirmations.confirm, str(keys[0]), link, level), [len(keys), *keys, *args]
            reply, reached = await confirm(["EVALSHA", script.digest, *words])
            if isinstance(reply, NoScriptError):
                reply, reached = await confirm(["EVAL", script.text, *words])
            if isinstance(reply, ResponseError):
                raise reply
            return reply, reached

        reply, reached = await self._allowed(once, str(keys[0]))
        if reached:
            return reply
        if name in _RECORDED:
            if time.monotonic() - self._warned > 60.0:
                self._warned = time.monotonic()
                _log.warning("%s", _short(self.where, level))
            return reply
        raise Unconfirmed(_short(self.where, level), written=reply)

    async def view(self, name: str, prefix: str, *args: Any) -> Reply:
        """A list or numbers that the script `look` makes of the shard with that ``prefix``: one call, which changes
        nothing."""
        read = (prefix, (name, *map(str, args)))
        shared = SHARED.get()
        (reply,) = await (shared.read([read]) if shared else self.read_together([read]))
        return reply

    async def each(self, index: Sequence[Any], *reads: Sequence[Any]) -> tuple[list[Any], list[list[Reply]]]:
        """The reply of a command that finds members, and for each member the replies to ``reads``: one call.

        In their words ``*`` stands for the member, ``*1`` and ``*2`` for what is before and after its last space. Where
        the index has another type, there are no members.
        """
        words = [word for read in reads for word in (";", *read)][1:]
        prefix, _ = as_read(index, self.servers.prefix)
        members, rows = await self.view("each", prefix, len(index), *index, *words)
        return members, rows

    async def read_together(self, reads: Sequence[Read]) -> list[Reply]:
        """The replies to many reads, in order, or their errors: one call for each shard."""
        places: dict[str, list[int]] = {}
        for at, (prefix, _) in enumerate(reads):
            places.setdefault(prefix, []).append(at)

        async def ask(prefix: str, some: list[int]) -> list[Reply]:
            words = [word for at in some for word in (len(reads[at][1]), *reads[at][1])]
            return list(await self.run("look", [prefix], words))

        replies: list[Reply] = [None] * len(reads)
        asked = await asyncio.gather(*(ask(prefix, some) for prefix, some in places.items()))
        for some, found in zip(places.values(), asked, strict=True):
            for at, reply in zip(some, found, strict=True):
                replies[at] = reply
        return replies

    async def command(
        self,
        *args: Any,
        link: Link | None = None,
        timeout: float = CALL_TIMEOUT,
        patient: bool = True,
        server: Address | None = None,
    ) -> Reply:
        """One plain command that is safe to repeat. Without a key it goes to ``server``, or to the one that holds the
        first shard."""
        if len(args) > MAX_ARGUMENTS and args[0] == "HMGET":
            read = partial(self.command, *args[:2], link=link, timeout=timeout, patient=patient)
            return [*await read(*args[2:MAX_ARGUMENTS]), *await read(*args[MAX_ARGUMENTS:])]
        shares = link is None and args[0] in READS and SHARED.get() is not None
        if link is None and not shares:
            async with self._borrowed(key_in(args), server) as borrowed:
                return await self.command(*args, link=borrowed, timeout=timeout, patient=patient)

        async def once() -> Reply:
            if link is not None:
                return await link.call(*args, timeout=timeout)
            (reply,) = await self.commands([args])
            if isinstance(reply, ResponseError):
                raise reply
            return reply

        if patient:
            try:
                return await self._patiently(once)
            except MeshError as error:
                if "WRONGTYPE" not in str(error):
                    raise
                key = await self._misused(args)
                raise MeshError(
                    f"the key {key} holds something else than it should; look at it, and DEL it ({error})"
                ) from error
        try:
            return await once()
        except (RedisError, OSError, TimeoutError) as error:
            # A caller that is not patient can do without the reply.
            raise meaning(error, self.where) from error

    async def _misused(self, args: Sequence[Any]) -> str:
        """The key of a refused command that holds another type: a read of several streams does not say which."""
        if args[0] == "XREADGROUP":
            streams = args[args.index("STREAMS") + 1 :]
            streams = streams[: len(streams) // 2]
            kinds = await self.commands([("TYPE", stream) for stream in streams])
            for stream, kind in zip(streams, kinds, strict=True):
                if kind not in ("stream", "none"):
                    return str(stream)
        return key_in(args) or ""

    def meaning(self, error: BaseException) -> MeshError:
        """The error of ours for a redis-py error; a refused right is noted."""
        found = meaning(error, self.where)
        if isinstance(found, Forbidden):
            self.lacking(found, told=_UNNAMED in str(found))
        return found

    async def check_rights(self, prefix: str) -> None:
        """Raise Forbidden, which names them, where the user lacks rights in the mesh with that ``prefix``.
        Raises ServerUnfit if the server lacks a command. One round trip, changes nothing."""
        if not self.genuine:
            return
        replies = await self.commands(calls(prefix), strict=False)
        refused = {
            name: str(reply)
            for name, reply in zip(RIGHTS, replies, strict=True)
            if isinstance(reply, ResponseError) and forbidden(reply)
        }
        if refused:
            raise lack(self.where, prefix, refused)
        errors = {name: reply for name, reply in zip(RIGHTS, replies, strict=True) if isinstance(reply, ResponseError)}
        if missing := [name for name, error in errors.items() if unknown_command(error)]:
            raise ServerUnfit(
                f"the server at {self.where} lacks commands that agents need: {', '.join(missing)}; enable them, or "
                "use another server"
            )

    async def watch_rights(self, prefix: str) -> None:
        """Check the rights again and again, for ever, once `check_rights` has done so:
        one that was taken away is noted and logged before it is needed."""
        pause = AGAIN
        while self.genuine:
            await asyncio.sleep(pause * random.uniform(0.8, 1.0))
            try:
                await self.check_rights(prefix)
                pause = AGAIN
            except Forbidden as error:
                self.lacking(error)
                pause = 5.0

    def lacking(self, right: Forbidden, *, told: bool = False) -> None:
        """Note a refused right, and log it at most once a minute;
        not with ``told``, when a later error will name it."""
        now = self.forbidden_at = time.monotonic()
        if now - self._told > 60 and not told:
            self._told = now
            _log.error("%s", right)

    async def commands(self, commands: Iterable[Sequence[Any]], *, strict: bool = True) -> list[Reply]:
        """Many reads in one round trip; the error of a refused one stands in its place.
        Raises Forbidden for a missing right, if ``strict``."""
        listed = list(commands)
        if not listed:
            return []
        shared = SHARED.get()
        if shared is not None and READS.issuperset(words[0] for words in listed):
            return await shared.read([as_read(words, self.servers.prefix) for words in listed])
        replies: list[Reply] = await self._patiently(lambda: self._pipelines(listed))
        for reply in replies if strict else ():
            if isinstance(reply, ResponseError) and forbidden(reply):
                raise self.meaning(reply) from reply
        return replies

    async def _pipelines(self, commands: Sequence[Sequence[Any]]) -> list[Reply]:
        """One pipeline for each server, side by side; the replies are in the order of the commands."""
        if self.servers.primaries is None:
            async with self._borrowed(None) as link:
                return await link.pipeline(commands)
        by_server: dict[Address | None, list[int]] = {}
        for at, command in enumerate(commands):
            by_server.setdefault(self.servers.owner(key_in(command)), []).append(at)

        async def ask(server: Address | None, places: list[int]) -> list[Reply]:
            async with self._borrowed(None, server) as link:
                return await link.pipeline([commands[at] for at in places])

        replies: list[Reply] = [None] * len(commands)
        asked = await asyncio.gather(*(ask(server, places) for server, places in by_server.items()))
        for places, some in zip(by_server.values(), asked, strict=True):
            for at, reply in zip(places, some, strict=True):
                replies[at] = reply
        return replies

    async def look(self, *args: Any) -> Reply:
        """One read for inspection: None where its key has another type."""
        (reply,) = await self.commands([args])
        return None if isinstance(reply, ResponseError) else reply

    def _passing(self, error: Exception) -> Exception:
        """The error, if another try may succeed; raises its meaning if none will."""
        if not passing(error):
            raise self.meaning(error) from error
        return error

    async def _patiently(self, once: Callable[[], Any]) -> Reply:
        try:
            return await once()
        except (RedisError, OSError, TimeoutError) as error:
            first = self._passing(error)
            if not isinstance(error, MovedError):
                self.failed_at = time.monotonic()
                # A server that is away is noticed by many calls at once.
                if self.failed_at - self._warned > 1.0 and not self.closed:
                    self._warned = self.failed_at
                    _log.warning("%s; trying again", meaning(error, self.where))
        if self.servers.primaries is not None:
            self.servers.primaries.doubt()

        async def again() -> Reply:
            nonlocal first
            try:
                return await once()
            except (RedisError, OSError, TimeoutError) as error:
                first = self._passing(error)
                self.failed_at = time.monotonic()
                if self.servers.primaries is not None:
                    self.servers.primaries.doubt()
                raise _Unserved from error

        if self.patience == 0:
            raise self.meaning(first) from first
        options: dict[str, Any] = {} if self.patience is None else {"stop": stop_after_delay(self.patience)}
        try:
            return await AsyncRetrying(
                wait=wait_random_exponential(multiplier=0.05, max=1.0),
                retry=retry_if_exception_type(_Unserved),
                sleep=self._pause,
                reraise=True,
                **options,
            )(again)
        except _Unserved:
            raise self.meaning(first) from first

    async def _pause(self, seconds: float) -> None:
        """Sleep, but not longer than until another server has become a primary."""
        try:
            async with asyncio.timeout(seconds):
                await self.switched.wait()
        except TimeoutError:
            pass

    async def _follow_switch(self) -> None:
        """Close connections that lead to a server which no longer holds their key, also those that wait in a read; let
        calls that wait for a server try at once."""
        for link in list(self._links):
            if link.astray:
                await link.close()
                link.server = None
        self.switched.set()
        self.switched.clear()

    async def judge(self, *, unsafe: bool = False, looking: bool = False) -> None:
        """Refuse servers that would lose work, or cannot do it. Raises ServerUnfit, ConfigError, StoreUnavailable.

        ``unsafe`` accepts one that may evict keys; ``looking`` accepts a replica, and a user without the right to INFO.
        """
        try:
            servers = await self.about()
        except ConfigError as error:
            if looking and "NOPERM" in str(error):
                return
            raise
        level, alone = self.confirmations.own, self.servers.primaries is None
        for server, info in servers.items():
            where = self.named(server)
            check_fit(where, info, level, unsafe=unsafe, looking=looking, alone=alone)
            for text, cure in doubts(info, level):
                _log.warning("the server at %s: %s; %s", where, text, cure)

    async def about(self) -> dict[Address | None, dict[str, str]]:
        """The fields of INFO of each server that holds data; of none for a fakeredis."""
        if not self.genuine:
            return {}
        # The first question finds all servers.
        texts: dict[Address | None, str] = {}
        said = await self.command("INFO")
        texts[self.servers.owner(None)] = said
        for server in self.servers.all():
            if server not in texts:
                texts[server] = await self.command("INFO", server=server)
        return {
            server: dict(line.split(":", 1) for line in text.splitlines() if ":" in line)
            for server, text in texts.items()
        }

    async def settings(self, *names: str) -> dict[str, dict[str, str]]:
        """Settings of each server, by its name; none of one that does not tell them, as many hosted ones."""
        replies = await self.ask_each("CONFIG", "GET", *(names or ("appendonly", "appendfsync")))
        return {where: fields_of(reply) for where, reply in replies.items()}

    async def ask_each(self, *words: Any) -> dict[str, Reply]:
        """Send an optional command to each server. Returns the reply or error by server name, and logs no error."""
        found = {}
        for server in self.servers.all():
            async with self._borrowed(None, server) as link:
                (found[self.named(server)],) = await self._patiently(partial(link.pipeline, [words]))
        return found

    def named(self, server: Address | None) -> str:
        """``host:port`` of one of several servers; the URL of a single one, without its secrets."""
        return f"{server[0]}:{server[1]}" if server else self.where

    async def drop(self, link: Link) -> None:
        """Close a connection that is not needed any more."""
        if link in self._links:
            self._links.remove(link)
        await link.close()

    async def confirm(self, prefix: str, link: Link) -> None:
        """Wait until all that the server of ``link`` has written so far is where the mesh's level of durability says,
        or a replica is missing. Raises MeshError where the connection breaks: another server may not have it."""
        try:
            await self.confirmations.confirm(prefix, link, self.confirmations.own)
        except (RedisError, OSError, TimeoutError) as error:
            raise self.meaning(error) from error

    async def identify(self, link: Link, key: str) -> None:
        """Connect ``link`` to the server that holds ``key``, and ask for the number by which `unblock` finds it.
        Clears `can_unblock` if the server does not support that."""
        if not self.can_unblock:
            return
        probes = [("CLIENT", "ID"), ("CLIENT", "UNBLOCK", 0)] if self.genuine else [("CLIENT", "ID")]
        _, *replies = await self._patiently(lambda: link.pipeline([("EXISTS", key), *probes]))
        if all(isinstance(reply, int) for reply in replies):
            link.client_id = replies[0]
        else:
            self.can_unblock = False

    async def unblock(self, link: Link) -> None:
        """Wake ``link`` from its blocking read, as if the time had run out. Safe when it is not blocked, and when it is
        not known by `identify`."""
        if link.client_id is not None:
            try:
                await self.command("CLIENT", "UNBLOCK", link.client_id, patient=False, server=link.server)
            except Forbidden:
                self.can_unblock, link.client_id = False, None

    async def close(self) -> None:
        """Close every connection; later calls raise StoreUnavailable. Those of another process, or of a loop that has
        ended, are left alone.
        """
        self.servers.closed = True
        self.over.set()
        if self.home is not None and self.home.gone:
            return
        await self.servers.close()
        for link in self._links:
            await link.close()
        self._links.clear()
        self._idle.clear()


def _short(where: str, level: Durability) -> str:
    """The text for a write that was not confirmed."""
    return (
        f"written at {where}, but not confirmed as durability={level.name} within {CONFIRM:g} s: a failover may lose "
        "it; "
        "repeat the call with the same id, and see `streammesh doctor` for the replicas"
    )
