"""Blocking connections for use by a single thread."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from redis.exceptions import NoScriptError, RedisError, ResponseError
from redis.exceptions import TimeoutError as RedisTimeoutError

from streammesh.errors import MeshError
from streammesh.store.connections import CALL_TIMEOUT, reauthenticate_sync
from streammesh.store.link import Reply, as_bytes
from streammesh.store.long_calls import within_limit
from streammesh.store.server_errors import is_wrong_server
from streammesh.store.store import Store
from streammesh.store.topology.topology_url import Address


class ThreadLink:
    """Blocking connections, one per server. Not thread-safe.

    ``timeout`` is how many seconds a server may take to connect or reply.
    """

    def __init__(self, store: Store, role: str, owner: str = "", timeout: float = CALL_TIMEOUT) -> None:
        self._store = store
        self._name = f"{owner or store.name}:{role}"
        self._timeout = timeout
        self._open: dict[Address | None, Any] = {}

    def run(self, name: str, keys: Sequence[Any], args: Sequence[Any]) -> Reply:
        """Run a script without retries. Raises StoreUnavailable or another MeshError."""
        (reply,) = self.run_all([(name, keys, args)])
        if isinstance(reply, MeshError):
            raise reply
        return reply

    def run_all(self, calls: Sequence[tuple[str, Sequence[Any], Sequence[Any]]]) -> list[Reply | MeshError]:
        """Run scripts, given as (name, keys, arguments), without retries. Returns a reply or error for each.

        All scripts are sent before any reply is read, so an unresponsive server does not delay the others.
        """
        calls = [(name, keys, within_limit(keys, args)) for name, keys, args in calls]
        if (credentials := self._store.servers.connections.credentials) is not None:
            for server, connection in list(self._open.items()):
                try:
                    reauthenticate_sync(connection, credentials)
                except (RedisError, OSError):
                    self._disconnect(server)
        servers = [self._store.servers.owner(keys[0]) for _, keys, _ in calls]
        # Send to connected servers first, because connecting can be slow.
        order = sorted(range(len(calls)), key=lambda at: servers[at] not in self._open)
        replies: dict[int, Any] = {}
        # If a connection breaks between two sends, the reply to the first is lost. Track which connection each used.
        sent_on: dict[int, Any] = {}
        for index in order:
            name, keys, args = calls[index]
            script = self._store.script(name)
            command = (script.by_digest, script.digest, len(keys), *keys, *args)
            replies[index] = self._attempt(self._send, servers[index], command)
            sent_on[index] = self._open.get(servers[index])
        for index in order:
            if replies[index] is None and self._open.get(servers[index]) is not sent_on[index]:
                replies[index] = ConnectionError("the connection was lost")
            elif replies[index] is None:
                replies[index] = self._attempt(self._read, servers[index])
        for index in order:
            if isinstance(replies[index], NoScriptError):
                name, keys, args = calls[index]
                script = self._store.script(name)
                command = (script.by_text, script.text, len(keys), *keys, *args)
                replies[index] = self._attempt(self._send, servers[index], command) or self._attempt(
                    self._read, servers[index]
                )
        for index, reply in replies.items():
            if isinstance(reply, Exception):
                error = self._store.translate(reply)
                error.__cause__ = reply
                replies[index] = error
        return [replies[at] for at in range(len(calls))]

    def _attempt(self, operation: Callable[..., Any], server: Address | None, *args: Any) -> Any:
        """Return the result or error of ``operation``. Disconnects after a transport error or a redirect."""
        try:
            return operation(server, *args)
        except (RedisError, OSError, KeyError) as error:
            if not isinstance(error, ResponseError) or is_wrong_server(error):
                self._disconnect(server)
            # KeyError means that an earlier call's error closed the connection.
            return ConnectionError("the connection was lost") if isinstance(error, KeyError) else error

    def _send(self, server: Address | None, command: Sequence[Any]) -> None:
        if server is None and self._store.servers.primaries is not None:
            raise ConnectionError(
                "the primary Redis server of this shard is not known; check that the cluster or the sentinels are "
                "reachable"
            )
        if server not in self._open:
            connections = self._store.servers.connections
            connection = connections.synchronous(self._name, server, self._timeout)
            connection.connect()
            self._open[server] = connection
        try:
            self._open[server].send_command(*command, check_health=False)
        except UnicodeEncodeError:
            self._open[server].send_command(*as_bytes(command), check_health=False)

    def _read(self, server: Address | None) -> Any:
        return self._open[server].read_response()

    def _disconnect(self, server: Address | None) -> None:
        connection = self._open.pop(server, None)
        if connection is not None:
            connection.disconnect()

    def broken(self) -> bool:
        """Return True if a server has closed an idle connection. The next call then reconnects."""
        if not self._store.is_real_server:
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
            self._disconnect(server)
        return bool(ended)

    def close(self) -> None:
        for server in list(self._open):
            self._disconnect(server)


class LateReply:
    """A connection whose call has timed out, but may still be answered."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def read(self) -> Reply:
        """Return the reply, or None after an error or another timeout."""
        try:
            return self._connection.read_response()
        except (RedisError, OSError):
            return None

    def close(self) -> None:
        self._connection.disconnect()


class ImpatientLink(ThreadLink):
    """A link with a short timeout, after which the caller can still learn what its call did."""

    _late: LateReply | None = None

    def _read(self, server: Address | None) -> Any:
        try:
            return self._open[server].read_response(disconnect_on_error=False)
        except RedisTimeoutError:
            self._late = LateReply(self._open.pop(server))
            raise

    def take_late_reply(self) -> LateReply | None:
        """Return the connection of a call that has just timed out. The caller must close it."""
        late, self._late = self._late, None
        return late
