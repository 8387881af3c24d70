"""Every use of redis-py's private names.

If a release of redis-py renames one, its ordinary client does the work instead. That is slower, but gives the same
results. tests/store/test_redis_internals.py fails in that case.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import Any

from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.name_lookups import between_forks


def transport_of(connection: Any) -> asyncio.Transport | None:
    """Return the transport of an async connection, or None if it is closed or redis-py keeps it elsewhere."""
    return getattr(getattr(connection, "_writer", None), "transport", None)


def error_parser_of(connection: Any) -> Callable[[str], Exception] | None:
    """Return the function that turns an error reply into redis-py's exception, or None if it has moved."""
    return getattr(getattr(connection, "_parser", None), "parse_error", None)


class ThreadResolver:
    """A mixin for TCP connections that resolves the hostname in a dedicated thread.

    Handlers can exhaust the event loop's thread pool, which redis-py would use.
    """

    host: str
    port: int
    socket_connect_timeout: float | None
    _address = ""

    async def _connect(self) -> None:
        failure = OSError(f"{self.host} has no address")
        for address in await self._addresses():
            self._address = address
            try:
                await super()._connect()  # type: ignore[misc]
            except OSError as error:
                failure = error
            else:
                return
        raise failure

    async def _addresses(self) -> Iterable[str]:
        with suppress(ValueError):
            return [str(ip_address(self.host))]
        look_up = partial(socket.getaddrinfo, self.host, self.port, type=socket.SOCK_STREAM)
        async with asyncio.timeout(self.socket_connect_timeout):
            return dict.fromkeys(str(info[4][0]) for info in await in_own_thread(partial(between_forks, look_up)))

    def _connection_arguments(self) -> dict[str, Any]:
        arguments = dict(super()._connection_arguments())  # type: ignore[misc]
        if arguments.get("ssl"):
            # Verify the certificate against the hostname, not the resolved address.
            arguments["server_hostname"] = self.host
        return {**arguments, "host": self._address or self.host}


class SharedContext:
    """A mixin for blocking TLS connections that uses ``ssl_context``, as async connections do."""

    host: str
    ssl_context: Any

    def _wrap_socket_with_ssl(self, plain: socket.socket) -> socket.socket:
        secured: socket.socket = self.ssl_context.get().wrap_socket(plain, server_hostname=self.host)
        return secured
