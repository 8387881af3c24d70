"""The gateway's ASGI application, which puts one guard in front of the protocol adapters."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from dataclasses import dataclass
from importlib import import_module
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import unquote, urlsplit

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Route
from starlette.types import Receive, Scope, Send

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, MeshError
from streammesh.gateway.call_labels import CallLabels, Label
from streammesh.gateway.callers import Caller, IdentifyCaller, by_function, by_token
from streammesh.gateway.calls import Calls
from streammesh.gateway.guard import GatewayCors, GatewayGuard, problem
from streammesh.gateway.monitoring import RequestMonitor, notes_of
from streammesh.gateway.oauth import OAuth
from streammesh.gateway.paths import path_of, routed
from streammesh.gateway.problems import BadRequest, CallError
from streammesh.gateway.shutdown import before_server_stops
from streammesh.gateway.webhooks import parse_hooks
from streammesh.inspection.metrics.prometheus_text import CONTENT_TYPE, prometheus_text
from streammesh.serialization import codec
from streammesh.web.access import LOOPBACK, host_name
from streammesh.wire.option_checks import whole

if TYPE_CHECKING:
    from streammesh.gateway.oauth.resource_server import ResourceServer

#: Protocol -> the extra that installs it. A2A is last, because one of its routes matches every path.
PROTOCOLS = {"http": "web", "mcp": "mcp", "a2a": "a2a"}
#: The module that has the `adapter` function of each protocol.
_ADAPTERS = {"http": "http", "mcp": "mcp", "a2a": "a2a.routes"}
#: The keyword arguments that adapters read from `Gateway.options`.
OPTIONS = ("signals", "hooks", "push_to", "pending_after")
HEALTH_TIMEOUT_S = 2.0
#: How long a signal is held back from the server, so that waiting requests can respond.
DRAIN_TIMEOUT_S = 2.0


@dataclass
class Adapter:
    """The parts that the function ``adapter(gateway)`` of a protocol's module adds to a gateway.

    ``well_known`` routes belong at the root of the host. ``public(method, path)`` selects requests that need no token.
    ``signed(request)`` selects requests whose endpoint checks a signature instead.
    ``refuse`` formats the guard's rejections for paths below ``/<protocol>``.
    """

    routes: Sequence[BaseRoute]
    lifespan: Callable[[], AbstractAsyncContextManager[Any]] | None = None
    well_known: Sequence[Route] = ()
    public: Callable[[str, str], bool] | None = None
    refuse: Callable[[Request, int, str], Response] | None = None
    signed: Callable[[Request], bool] | None = None


class Gateway:
    """An ASGI application that serves the names in ``expose``. Use it inside ``async with mesh, gateway``.

    - ``tokens`` maps bearer tokens to callers. Alternatively, ``identify(request)`` returns the caller, or None.
    - ``oauth`` accepts the access tokens of an issuer, alone or in addition to one of those.
    - ``pending_after`` is the number of seconds after which an MCP request returns a pending result (default: 45).
    - ``secret`` is optional. It seals the state that MCP clients hold, and must then be the same on all replicas.
    - ``url`` is the public URL. Its host, loopback and ``hosts`` are accepted in `Host` and `Origin`.
    - ``cors`` sends CORS headers to those origins. Leave it off if your application or proxy has a CORS policy.
    - ``max_calls`` and ``max_streams`` limit each caller's open calls, and its streams on this replica.
    - ``signals`` lists the signals that callers may send. ``hooks`` maps ``NAME[:SCHEME]`` to webhook secrets.
    - ``abandon_after`` is the age in seconds at which an unanswered question's call stops counting as open.
    - ``max_body`` limits a request, in bytes. ``retention`` is the minimum time in seconds to keep a finished call.
    - ``hook_retention`` replaces ``retention`` for webhooks. For events with an ID, its default is at least 4 days.
    - ``call_headers`` maps header names to templates, such as ``{claim.org}``. ``call_keys`` maps patterns of names to
      templates for the key. A function of the caller, the name and the input can replace a template.
    - ``name``, ``description`` and ``instructions`` present the gateway to clients and models.
    """

    def __init__(
        self,
        mesh: Mesh,
        *,
        expose: Iterable[str] = (),
        tokens: Mapping[str, Caller | str] | None = None,
        identify: IdentifyCaller | None = None,
        oauth: OAuth | None = None,
        protocols: Iterable[str] = ("http",),
        secret: bytes | str | None = None,
        url: str = "",
        hosts: Iterable[str] = (),
        max_calls: int = 1000,
        max_streams: int = 100,
        abandon_after: float = 86400.0,
        max_body: int = codec.MAX_BYTES,
        retention: float = 86400.0,
        hook_retention: float | None = None,
        call_headers: Mapping[str, Label] | None = None,
        call_keys: Mapping[str, Label] | None = None,
        name: str = "streammesh",
        description: str = "Durable tasks and workflows.",
        instructions: str = "",
        cors: bool = False,
        **options: Any,
    ) -> None:
        if unknown := sorted(options.keys() - set(OPTIONS)):
            raise TypeError(f"Gateway() got an unexpected keyword argument {unknown[0]!r}")
        if (tokens is None) == (identify is None) and (oauth is None or tokens is not None):
            raise ConfigError("a gateway needs tokens=, identify= or oauth=; do not combine tokens= with identify=")
        if url and not url.startswith(("http://", "https://")):
            raise ConfigError(f"invalid public URL {url!r}; expected a URL such as https://mesh.example.com")
        self.secret = _checked_secret(secret)
        self.mesh, self.url = mesh, url.rstrip("/")
        self.name, self.description, self.instructions = name, description, instructions
        self.max_body = whole(max_body, "max_body", least=1, most=codec.MAX_VALUE_BYTES)
        self.options: Mapping[str, Any] = {**options, "sealed": secret is not None}
        self.hooks = parse_hooks(options.get("hooks") or {}, hook_retention)
        self.calls = Calls(
            mesh,
            expose,
            max_calls=max_calls,
            max_streams=max_streams,
            abandon_after=abandon_after,
            retention=retention,
            labels=CallLabels(call_headers, call_keys),
            hooks=self.hooks,
        )
        self.stopping = self.calls.stopping
        other_tokens = bool(tokens or identify)
        self.resource_server = None if oauth is None else _resource_server(oauth, self.url, name, other_tokens)
        self._authenticators = [by_token(tokens or {}) if identify is None else by_function(identify)]
        self._exits, self._monitor = AsyncExitStack(), RequestMonitor()
        self._assemble(set(protocols), hosts, cors)

    def _assemble(self, protocols: set[str], hosts: Iterable[str], cors: bool) -> None:
        if not protocols or protocols - PROTOCOLS.keys():
            raise ConfigError(f"invalid protocols {sorted(protocols)}; choose from {', '.join(PROTOCOLS)}")
        self._adapters = {name: self._load(name) for name in PROTOCOLS if name in protocols}
        if server := self.resource_server:
            self._authenticators.append(server.identify)
            # Clients probe several of these paths, and continue only after a 404.
            self._adapters["oauth"] = Adapter(
                (), well_known=server.routes, public=lambda _, path: path.startswith("/.well-known/oauth-")
            )
        well_known = [route for adapter in self._adapters.values() for route in adapter.well_known]
        routes = [route for adapter in self._adapters.values() for route in adapter.routes]
        self._routes = [Route("/healthz", self._health), *well_known, *routes]
        app = Starlette(routes=self._routes, exception_handlers={CallError: _error, HTTPException: _error})
        app.router.redirect_slashes = False
        public = urlsplit(self.url)
        self._prefix = unquote(public.path)
        names = {host_name(host) for host in (*hosts, public.netloc) if host} | LOOPBACK
        guard = GatewayGuard(app, names, self._authenticators, self._is_public, self._refuse, self.max_body)
        self._app = GatewayCors(guard, names) if cors else guard
        #: Routes to add at the root of an application that mounts the gateway below a path.
        self.well_known = [Route(route.path, self) for route in well_known]

    def _load(self, protocol: str) -> Adapter:
        try:
            adapter: Adapter = import_module(f"streammesh.gateway.{_ADAPTERS[protocol]}").adapter(self)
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

    async def metrics(self, request: Request) -> Response:
        """A Starlette endpoint with this replica's Prometheus metrics. It checks no token."""
        return Response(prometheus_text(self._monitor.metrics(), self.mesh.namespace), media_type=CONTENT_TYPE)

    def _is_public(self, request: Request) -> bool:
        path = path_of(request.scope)
        return any(
            (adapter.public and adapter.public(request.method, path)) or (adapter.signed and adapter.signed(request))
            for adapter in self._adapters.values()
        )

    def _refuse(self, request: Request, error: BadRequest) -> Response:
        adapter = self._adapters.get(path_of(request.scope).lstrip("/").partition("/")[0])
        response = (adapter.refuse if adapter and adapter.refuse else problem)(request, error.status, str(error))
        if error.status == 401 or error.token_error:
            server = self.resource_server
            response.headers["www-authenticate"] = server.challenge(request, error.token_error) if server else "Bearer"
        return response

    async def _drain(self) -> None:
        self.stopping.set()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._monitor.idle.wait(), DRAIN_TIMEOUT_S)

    async def _health(self, request: Request) -> Response:
        if self.stopping.is_set():
            return problem(request, 503, "the gateway is shutting down")
        try:
            async with asyncio.timeout(HEALTH_TIMEOUT_S):
                await self.mesh.store.command("EXISTS", self.mesh.keys.caps())
        except (MeshError, TimeoutError):
            return problem(request, 503, "Redis is unavailable")
        return JSONResponse({"status": "ok"})

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            scope, route = routed(scope, self._prefix, self._routes)
            await self._monitor.observe(self._app, route, scope, receive, send)

    async def __aenter__(self) -> Self:
        self.stopping.clear()
        async with AsyncExitStack() as stack:
            stack.enter_context(before_server_stops(self._drain))
            if self.resource_server:
                # A wrong issuer is logged now, and not only when the first token arrives.
                self.resource_server.keys.refresh()
                stack.push_async_callback(self.resource_server.keys.aclose)
            for adapter in self._adapters.values():
                if adapter.lifespan is not None:
                    await stack.enter_async_context(adapter.lifespan())
            self._exits = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.stopping.set()
        await self._exits.aclose()


def _checked_secret(secret: bytes | str | None) -> bytes:
    key = secrets.token_bytes(32) if secret is None else secret.encode() if isinstance(secret, str) else secret
    if len(key) < 16:
        raise ConfigError(
            "the gateway's secret is too short: it needs at least 16 bytes; generate one with `openssl rand -hex 32`"
        )
    return key


def _resource_server(oauth: OAuth, url: str, name: str, other_tokens: bool) -> ResourceServer:
    try:
        from streammesh.gateway.oauth.resource_server import ResourceServer
    except ModuleNotFoundError as error:
        raise ConfigError(f"OAuth needs {error.name}: pip install '/path/to/streammesh[mcp]'") from None
    return ResourceServer(oauth, url, name, other_tokens=other_tokens)


async def _error(request: Request, error: Exception) -> Response:
    if isinstance(error, HTTPException):
        response = problem(request, error.status_code, error.detail)
        response.headers.update(error.headers or {})
        return response
    if isinstance(error, BadRequest) and error.status == 403:
        # Other errors may quote the input.
        notes_of(request.scope).problem = str(error)
    return problem(request, getattr(error, "status", 500), str(error))
