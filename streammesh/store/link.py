"""One connection of a client: it is made again when it breaks, and goes to the server that holds the key."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from typing import Any

from hiredis import pack_command
from redis.exceptions import DataError, MovedError, RedisError, ResponseError

from streammesh.store.connections import CALL_TIMEOUT, reauthenticate
from streammesh.store.server_errors import StoodStill, outdated, passing
from streammesh.store.server_of_key import Servers, key_in
from streammesh.store.topology.primaries import Primaries
from streammesh.store.topology.topology_url import Address

__all__ = ["Link", "Reply", "ServerLinks", "as_bytes"]


Reply = Any
_Judge = Callable[[ResponseError], bool]

#: Seconds by which a timeout comes late where something has blocked the event loop.
LATE = 0.5
#: Seconds without a call after which the server or a load balancer may have closed a connection.
IDLE = 0.25


def as_bytes(args: Sequence[Any]) -> list[Any]:
    """The same arguments as bytes: a name from the server that is not UTF-8 goes back unchanged."""
    return [word.encode("utf-8", "surrogateescape") if isinstance(word, str) else word for word in args]


def packed(commands: Sequence[Sequence[Any]]) -> list[bytes]:
    """The commands as they are sent; faster than redis-py's own encoder where a script has hundreds of arguments.
    Raises DataError, as that does, for a value that is no text, bytes or number."""
    try:
        return [pack_command(tuple(command)) for command in commands]
    except UnicodeEncodeError:
        return [pack_command(tuple(as_bytes(command))) for command in commands]
    except TypeError as error:
        raise DataError(str(error)) from None


async def _closed_by_peer(connection: Any) -> bool:
    """No reply is outstanding between calls, so anything readable means that the connection has ended."""
    try:
        return bool(connection is not None and connection.is_connected and await connection.can_read())
    except (RedisError, OSError):
        return True


class Link:
    """One connection, used by one call at a time; the servers know it as ``name``."""

    def __init__(self, servers: Servers, name: str, server: Address | None = None) -> None:
        self._servers = servers
        self._name = name
        self._connection: Any = None
        self._lock = asyncio.Lock()
        #: Where it leads, if there are several servers, and the key that it was last used for.
        self.server = server
        self.key: str | None = None
        #: When it was last used, and when the connection was made (monotonic).
        self.used = self.since = time.monotonic()
        #: The server's number for this connection, once asked for; what CLIENT UNBLOCK wants.
        self.client_id: int | None = None

    async def call(self, *args: Any, timeout: float = CALL_TIMEOUT) -> Reply:
        """Send one command and return its reply. Raises redis-py's errors untranslated; closes on a broken call, and
        when the server is no longer the one to ask."""
        return (await self._exchange([args], timeout, lambda _: True))[0]

    async def pipeline(self, commands: Sequence[Sequence[Any]], timeout: float = CALL_TIMEOUT) -> list[Reply]:
        """Send many reads in one write; a refused one leaves its ResponseError in its place, unless the refusal passes:
        then it is raised."""
        return await self._exchange(commands, timeout, passing)

    async def _exchange(self, commands: Sequence[Sequence[Any]], timeout: float, raises: _Judge) -> list[Reply]:
        """Wait until no other call uses the connection, then `_ask`. It waits as long as a call may take, since a
        server that does not answer keeps them all waiting."""
        if self._lock.locked():
            async with asyncio.timeout(timeout):
                await self._lock.acquire()
        else:
            await self._lock.acquire()
        try:
            return await self._ask(commands, timeout, raises)
        finally:
            self._lock.release()

    async def _ask(self, commands: Sequence[Sequence[Any]], timeout: float, raises: _Judge) -> list[Reply]:
        """The replies to the commands; the first refusal that ``raises`` accepts is raised. The connection is opened
        where it is not, and closed after any error but a refusal."""
        servers = self._servers
        servers.check()
        last_used, self.used = self.used, time.monotonic()
        if servers.primaries is not None:
            await self._go_to(key_in(commands[0]), servers.primaries)
        if self.used - last_used > IDLE and servers.connections.genuine and await _closed_by_peer(self._connection):
            await self.close()
        if self._connection is None:
            self._connection = servers.connections.asynchronous(self._name, self.server)
        connection, genuine = self._connection, servers.connections.genuine
        replies: list[Reply] = []
        try:
            async with asyncio.timeout(timeout):
                if not connection.is_connected:
                    self.client_id, self.since = None, time.monotonic()
                    await connection.connect()
                elif servers.connections.credentials is not None:
                    await reauthenticate(connection, servers.connections.credentials)
                if genuine:
                    await connection.send_packed_command(packed(commands), check_health=False)
                for command in commands:
                    if not genuine:
                        await connection.send_command(*command, check_health=False)
                    try:
                        # A real connection needs no second timer.
                        replies.append(await connection.read_response(timeout=None if genuine else timeout))
                    except ResponseError as error:
                        replies.append(error)
            for reply in replies:
                if isinstance(reply, ResponseError) and raises(reply):
                    raise reply
            return replies
        except ResponseError as error:
            if outdated(error):
                await self._leave(error)
            raise
        except BaseException as error:
            late = time.monotonic() - self.used - timeout
            # A late reply would be taken for the next call's answer.
            await self.close()
            if isinstance(error, TimeoutError) and late > LATE:
                raise StoodStill(f"stood still for {late:.1f} s or more") from None
            raise
        finally:
            if self._connection is not connection:
                # It was closed meanwhile, perhaps before it was open.
                await connection.disconnect(nowait=True)

    async def _go_to(self, key: str | None, primaries: Primaries) -> None:
        """Lead to the server that holds ``key``; a command without a key stays where the connection leads to."""
        if key is None and self.server is not None:
            return
        server = await primaries.find(key or self._servers.prefix)
        if server != self.server:
            await self.close()
        self.server, self.key = server, key

    @property
    def astray(self) -> bool:
        """Whether its connection leads to a server that is no longer the one to ask."""
        if self._connection is None:
            return False
        old = self.since <= self._servers.left.get(self.server, -math.inf)
        return old or (self.server is not None and self._servers.owner(self.key) != self.server)

    async def _leave(self, error: ResponseError) -> None:
        """The server is not, or no longer, the one to ask: nor is it for connections that are as old as this one."""
        if isinstance(error, MovedError):
            if self._servers.primaries is not None:
                host = error.host or (self.server[0] if self.server else "")
                self._servers.primaries.moved(error.slot_id, (host, error.port))
        else:
            self._servers.left[self.server] = self.since
        await self.close()
        await self._servers.on_switch()

    async def close(self) -> None:
        """Close the connection; a call that is under way breaks, the next one makes a new connection."""
        connection, self._connection = self._connection, None
        self.client_id = None
        if connection is not None:
            await connection.disconnect(nowait=True)


class ServerLinks:
    """One connection to each server, for calls of one kind in many shards; ``make`` makes one."""

    def __init__(self, servers: Servers, make: Callable[[], Link]) -> None:
        self._servers = servers
        self._make = make
        self._links: dict[Address | None, Link] = {}
        #: The prefix of a shard -> when a call for it was last sent (monotonic).
        self.used: dict[str | None, float] = {}

    def _link(self, words: Sequence[Any]) -> Link:
        key = key_in(words)
        self.used[key] = time.monotonic()
        # Where nobody is known to serve the shard, a connection of its own finds out who does.
        server = self._servers.owner(key)
        if server not in self._links:
            self._links[server] = self._make()
        return self._links[server]

    async def call(self, *args: Any, timeout: float = CALL_TIMEOUT) -> Reply:
        """As `Link.call`, by the connection to the server that holds the first key."""
        return await self._link(args).call(*args, timeout=timeout)

    async def pipeline(self, commands: Sequence[Sequence[Any]], timeout: float = CALL_TIMEOUT) -> list[Reply]:
        """As `Link.pipeline`, by the connection to the server that holds the first key of the first command."""
        return await self._link(commands[0]).pipeline(commands, timeout)
