"""Blocking connections for a thread of its own."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from redis.exceptions import NoScriptError, RedisError, ResponseError

from streammesh.errors import MeshError
from streammesh.store.connections import CALL_TIMEOUT, reauthenticate_sync
from streammesh.store.link import Reply, as_bytes
from streammesh.store.long_calls import within_limit
from streammesh.store.server_errors import outdated
from streammesh.store.store import Store
from streammesh.store.topology.topology_url import Address

__all__ = ["ThreadLink"]


class ThreadLink:
    """Blocking connections for a thread of its own, one to each server that it needs. Not shared.

    ``timeout`` is how long one server may take to connect or to reply, in seconds.
    """

    def __init__(self, store: Store, role: str, owner: str = "", timeout: float = CALL_TIMEOUT) -> None:
        self._store = store
        self._name = f"{owner or store.name}:{role}"
        self._timeout = timeout
        self._open: dict[Address | None, Any] = {}

    def run(self, name: str, keys: Sequence[Any], args: Sequence[Any]) -> Reply:
        """Run a script once. Raises StoreUnavailable and other MeshErrors; the caller decides when to try again."""
        (reply,) = self.run_all([(name, keys, args)])
        if isinstance(reply, MeshError):
            raise reply
        return reply

    def run_all(self, calls: Sequence[tuple[str, Sequence[Any], Sequence[Any]]]) -> list[Reply | MeshError]:
        """Run scripts, given as (name, keys, arguments), each once; returns their replies, or errors, in that order.

        All are sent before the first reply is read: a server that does not answer keeps none of the others waiting.
        """
        calls = [(name, keys, within_limit(keys, args)) for name, keys, args in calls]
        if (credentials := self._store.servers.connections.credentials) is not None:
            for server, connection in list(self._open.items()):
                try:
                    reauthenticate_sync(connection, credentials)
                except (RedisError, OSError):
                    self._hang_up(server)
        servers = [self._store.servers.owner(keys[0]) for _, keys, _ in calls]
        # Connecting may take long: servers that are connected come first.
        order = sorted(range(len(calls)), key=lambda at: servers[at] not in self._open)
        replies: dict[int, Any] = {}
        #: The connection by which each was sent: one that breaks between two calls takes the first reply with it.
        lines: dict[int, Any] = {}
        for at in order:
            name, keys, args = calls[at]
            script = self._store.script(name)
            words = (script.by_digest, script.digest, len(keys), *keys, *args)
            replies[at] = self._attempt(self._send, servers[at], words)
            lines[at] = self._open.get(servers[at])
        for at in order:
            if replies[at] is None and self._open.get(servers[at]) is not lines[at]:
                replies[at] = ConnectionError("the connection was lost")
            elif replies[at] is None:
                replies[at] = self._attempt(self._read, servers[at])
        for at in order:
            if isinstance(replies[at], NoScriptError):
                name, keys, args = calls[at]
                script = self._store.script(name)
                words = (script.by_text, script.text, len(keys), *keys, *args)
                replies[at] = self._attempt(self._send, servers[at], words) or self._attempt(self._read, servers[at])
        for at, reply in replies.items():
            if isinstance(reply, Exception):
                error = self._store.meaning(reply)
                error.__cause__ = reply
                replies[at] = error
        return [replies[at] for at in range(len(calls))]

    def _attempt(self, act: Callable[..., Any], server: Address | None, *args: Any) -> Any:
        """The result of ``act``, or its error; the connection is closed after any but a refusal of the one call."""
        try:
            return act(server, *args)
        except (RedisError, OSError, KeyError) as error:
            if not isinstance(error, ResponseError) or outdated(error):
                self._hang_up(server)
            # Closed by the error of an earlier call.
            return ConnectionError("the connection was lost") if isinstance(error, KeyError) else error

    def _send(self, server: Address | None, words: Sequence[Any]) -> None:
        if server is None and self._store.servers.primaries is not None:
            raise ConnectionError("no server is known to serve this shard")
        if server not in self._open:
            connections = self._store.servers.connections
            connection = connections.synchronous(self._name, server, self._timeout)
            connection.connect()
            self._open[server] = connection
        try:
            self._open[server].send_command(*words, check_health=False)
        except UnicodeEncodeError:
            self._open[server].send_command(*as_bytes(words), check_health=False)

    def _read(self, server: Address | None) -> Any:
        return self._open[server].read_response()

    def _hang_up(self, server: Address | None) -> None:
        connection = self._open.pop(server, None)
        if connection is not None:
            connection.disconnect()

    def broken(self) -> bool:
        """Whether a server has closed its connection while nothing was asked of it;
        then the next call makes a new one.
        """
        if not self._store.genuine:
            return False
        ended = []
        for server, connection in self._open.items():
            try:
                # No reply is expected: if anything can be read, the connection has ended.
                if connection.can_read(0):
                    ended.append(server)
            except (RedisError, OSError):
                ended.append(server)
        for server in ended:
            self._hang_up(server)
        return bool(ended)

    def close(self) -> None:
        for server in list(self._open):
            self._hang_up(server)
