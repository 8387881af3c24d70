"""Serves the console on a port of its own, within the event loop of the caller."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Iterator

import uvicorn
from starlette.types import ASGIApp, Receive, Scope, Send

from streammesh.errors import ConfigError

#: Seconds that open requests have to end when the console stops.
GRACE = 2


class _Server(uvicorn.Server):
    """One that leaves the signals to the caller."""

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


def listen(host: str, port: int) -> socket.socket:
    """A socket that listens there; port 0 is any free one. Raises ConfigError."""
    try:
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        return socket.create_server((host, port), family=family)
    except OSError as error:
        raise ConfigError(
            f"the console cannot listen on {host} port {port}: {error.strerror}; --port 0 takes a free one"
        ) from None


def _below(base: str, app: ASGIApp) -> ASGIApp:
    """``app`` with its links below ``base``. Requests may come with or without that prefix: some proxies strip it, and
    probes and Prometheus bypass the proxy."""

    async def mounted(scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["path"]
        if f"{path}/".startswith(f"{base}/"):
            path = path.removeprefix(base) or "/"
        await app({**scope, "root_path": base, "path": base + path}, receive, send)

    return mounted


@contextlib.asynccontextmanager
async def served(app: ASGIApp, listening: socket.socket, base: str = "") -> AsyncIterator[None]:
    """Answer requests on that socket, for paths below ``base``, as long as the body runs."""
    if base:
        app = _below(base, app)
    # The application has no access log: ids and one-time codes are in its paths.
    config = uvicorn.Config(
        app,
        lifespan="off",
        log_config=None,
        log_level="warning",
        access_log=False,
        server_header=False,
        timeout_graceful_shutdown=GRACE,
    )
    server = _Server(config)
    serving = asyncio.create_task(server.serve([listening]), name="console")
    try:
        yield
    finally:
        server.should_exit = True
        await serving
