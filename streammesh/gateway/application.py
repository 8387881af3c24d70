"""The gateway's ASGI application, which puts one guard in front of the protocol adapters."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass
from importlib import import_module
from typing import Any, Self
from urllib.parse import urlsplit

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Route
from starlette.types import Receive, Scope, Send

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, MeshError
from streammesh.gateway.callers import Caller, IdentifyCaller, by_token
from streammesh.gateway.calls import Calls
from streammesh.gateway.guard import GatewayGuard, path_of, problem
from streammesh.gateway.problems import CallError

#: Protocol -> the extra that installs it. A2A is last, because one of its routes matches every path.
PROTOCOLS = {"http": "web", "mcp": "mcp", "a2a": "a2a"}
#: The keyword arguments that adapters read from `Gateway.options`.
OPTIONS = ("signals", "hooks", "push_to")
HEALTH_TIMEOUT_S = 2.0


@dataclass
class Adapter:
    """The parts that the function ``adapter(gateway)`` of a protocol's module adds to a gateway.

    ``well_known`` routes belong at the root of the host. ``public(method, path)`` selects requests that need no token.
    ``refuse`` formats the guard's rejections for paths below ``/<protocol>``.
    """

    routes: Sequence[BaseRoute]
    lifespan: Callable[[], AbstractAsyncContextManager[Any]] | None = None
    well_known: Sequence[Route] = ()
    public: Callable[[str, str], bool] | None = None
    refuse: Callable[[Request, int, str], Response] | None = None


class Gateway:
    """An ASGI application that serves the names in ``expose``. Use it inside ``async with mesh, gateway``.

    - ``tokens`` maps bearer tokens to callers. Alternatively, ``identify(request)`` returns the caller, or None.
    - ``secret`` seals state that MCP clients hold. All replicas need the same secret.
    - ``url`` is the public URL. Its host, loopback and ``hosts`` are accepted in `Host` and `Origin`.
    - ``max_calls`` and ``max_streams`` limit each caller's open calls, and its streams on this replica.
    - ``signals`` lists the signals that callers may send. ``hooks`` maps names to webhook secrets.
    """

    def __init__(
        self,
        mesh: Mesh,
        *,
        expose: Iterable[str] = (),
        tokens: Mapping[str, Caller | str] | None = None,
        identify: IdentifyCaller | None = None,
        protocols: Iterable[str] = ("http",),
        secret: bytes | str | None = None,
        url: str = "",
        hosts: Iterable[str] = (),
        max_calls: int = 1000,
        max_streams: int = 100,
        **options: Any,
    ) -> None:
        wanted = set(protocols)
        if unknown := sorted(options.keys() - set(OPTIONS)):
            raise TypeError(f"Gateway() got an unexpected keyword argument {unknown[0]!r}")
        if not wanted or wanted - PROTOCOLS.keys():
            raise ConfigError(f"invalid protocols {sorted(wanted)}; choose from {', '.join(PROTOCOLS)}")
        if (tokens is None) == (identify is None):
            raise ConfigError(
                "a gateway needs either tokens= or identify= to authenticate its callers; pass exactly one of them"
            )
        if url and not url.startswith(("http://", "https://")):
            raise ConfigError(f"invalid public URL {url!r}; expected a URL such as https://mesh.example.com")
        self.secret = (
            secrets.token_bytes(32) if secret is None else secret.encode() if isinstance(secret, str) else secret
        )
        if len(self.secret) < 16:
            raise ConfigError(
                "the gateway's secret is too short: it needs at least 16 bytes; generate one with `openssl rand -hex "
                "32`"
            )
        self.mesh = mesh
        self.url = url.rstrip("/")
        self.options: Mapping[str, Any] = options
        self.calls = Calls(mesh, expose, max_calls=max_calls, max_streams=max_streams)
        self.stopping = self.calls.stopping
        self._exits = AsyncExitStack()
        self._adapters = {name: self._load(name) for name in PROTOCOLS if name in wanted}
        well_known = [route for adapter in self._adapters.values() for route in adapter.well_known]
        routes = [route for adapter in self._adapters.values() for route in adapter.routes]
        app = Starlette(
            routes=[Route("/healthz", self._health), *well_known, *routes],
            exception_handlers={CallError: _error, HTTPException: _error},
        )
        app.router.redirect_slashes = False
        names = [*hosts, *([urlsplit(url).netloc] if url else [])]
        self._app = GatewayGuard(app, names, identify or by_token(tokens or {}), self._is_public, self._refuse)
        #: Routes to add at the root of an application that mounts the gateway below a path.
        self.well_known = [Route(route.path, self) for route in well_known]

    def _load(self, protocol: str) -> Adapter:
        try:
            adapter: Adapter = import_module(f"streammesh.gateway.{protocol}").adapter(self)
        except ModuleNotFoundError as error:
            raise ConfigError(
                f"the protocol {protocol} needs {error.name}: pip install '/path/to/streammesh[{PROTOCOLS[protocol]}]'"
            ) from None
        return adapter

    def base_url(self, request: Request) -> str:
        """Return the URL at which the caller reaches the gateway, without a trailing slash."""
        return self.url or f"{request.url.scheme}://{request.url.netloc}{request.scope.get('root_path', '')}".rstrip(
            "/"
        )

    def _is_public(self, method: str, path: str) -> bool:
        return any(adapter.public and adapter.public(method, path) for adapter in self._adapters.values())

    def _refuse(self, request: Request, status: int, detail: str) -> Response:
        adapter = self._adapters.get(path_of(request).lstrip("/").partition("/")[0])
        return (adapter.refuse if adapter and adapter.refuse else problem)(request, status, detail)

    async def _health(self, request: Request) -> Response:
        try:
            async with asyncio.timeout(HEALTH_TIMEOUT_S):
                await self.mesh.store.command("EXISTS", self.mesh.keys.caps())
        except (MeshError, TimeoutError):
            return problem(request, 503, "Redis is unavailable")
        return JSONResponse({"status": "ok"})

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            await self._app(scope, receive, send)

    async def __aenter__(self) -> Self:
        self.stopping.clear()
        async with AsyncExitStack() as stack:
            for adapter in self._adapters.values():
                if adapter.lifespan is not None:
                    await stack.enter_async_context(adapter.lifespan())
            self._exits = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.stopping.set()
        await self._exits.aclose()


async def _error(request: Request, error: Exception) -> Response:
    if isinstance(error, HTTPException):
        response = problem(request, error.status_code, error.detail)
        response.headers.update(error.headers or {})
        return response
    return problem(request, getattr(error, "status", 500), str(error))
