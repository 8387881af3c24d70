"""Serves the console with uvicorn in the caller's event loop."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Iterator

import uvicorn
from starlette.types import ASGIApp, Receive, Scope, Send

from streammesh.errors import ConfigError

#: How long open requests may take to finish when the console stops.
SHUTDOWN_TIMEOUT_S = 2


class _Server(uvicorn.Server):
    """A uvicorn server that leaves signal handling to the caller."""

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


def listen(host: str, port: int, what: str = "console", option: str = "--port") -> socket.socket:
    """Open a listening socket. Port 0 picks a free port. Raises `ConfigError`."""
    try:
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        listening = socket.create_server((host, port), family=family)
    except OSError as error:
        raise ConfigError(
            f"the {what} cannot listen on {host} port {port}: {error.strerror}; use {option} 0 to pick a free port"
        ) from None
    # Connections inherit this option, which asyncio does not set for a socket from `create_server`. Without it, a
    # response body waits about 40 ms for the client to acknowledge the headers.
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listening


def url_of(listening: socket.socket) -> str:
    host, port = listening.getsockname()[:2]
    shown = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}.get(host, f"[{host}]" if ":" in host else host)
    return f"http://{shown}:{port}"


def _with_base_path(base: str, app: ASGIApp) -> ASGIApp:
    """Wrap `app` so that its links start with `base`.

    Requests may omit the prefix, because some proxies strip it, and probes and Prometheus bypass the proxy.
    """

    async def mounted(scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["path"]
        if f"{path}/".startswith(f"{base}/"):
            path = path.removeprefix(base) or "/"
        await app({**scope, "root_path": base, "path": base + path}, receive, send)

    return mounted


@contextlib.asynccontextmanager
async def served(app: ASGIApp, listening: socket.socket, base: str = "", *, keep_alive: int = 5) -> AsyncIterator[None]:
    """Serve `app` on the socket, under the path prefix `base`, until the context exits.

    An idle connection is closed after `keep_alive` seconds.
    """
    if base:
        app = _with_base_path(base, app)
    # The access log is off because URLs contain IDs and one-time login codes.
    config = uvicorn.Config(
        app,
        lifespan="off",
        log_config=None,
        log_level="warning",
        access_log=False,
        server_header=False,
        timeout_keep_alive=keep_alive,
        timeout_graceful_shutdown=SHUTDOWN_TIMEOUT_S,
    )
    server = _Server(config)
    serving = asyncio.create_task(server.serve([listening]), name="console")
    try:
        yield
    finally:
        server.should_exit = True
        await serving
