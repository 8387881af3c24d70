"""The A2A routes: the SDK's JSON-RPC and HTTP+JSON bindings at ``/a2a``, and again at ``/a2a/<skill>``."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar

from a2a.server.context import ServerCallContext
from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes, create_rest_routes
from a2a.server.routes.common import DefaultServerCallContextBuilder
from a2a.utils.constants import A2A_JSON_MEDIA_TYPE, AGENT_CARD_WELL_KNOWN_PATH
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from streammesh.gateway.a2a_card import card_for
from streammesh.gateway.a2a_handler import A2aHandler
from streammesh.gateway.application import Adapter, Gateway
from streammesh.gateway.problems import CallError
from streammesh.gateway.push_guard import PushTargets

_STATUS_NAMES = {401: "UNAUTHENTICATED", 403: "PERMISSION_DENIED", 429: "RESOURCE_EXHAUSTED", 503: "UNAVAILABLE"}
#: These SDK loggers write request bodies and parse errors, which can quote push credentials.
_SDK_LOGGERS = ("a2a.server.routes.jsonrpc_dispatcher", "a2a.utils.error_handlers")
_in_gateway: ContextVar[bool] = ContextVar("in_a2a_gateway", default=False)


class _RequestContextBuilder(DefaultServerCallContextBuilder):
    def build(self, request: Request) -> ServerCallContext:
        context = super().build(request)
        context.state["request"] = request
        return context


def adapter(gateway: Gateway) -> Adapter:
    push_to = gateway.options.get("push_to")
    targets = push_to if isinstance(push_to, PushTargets) else PushTargets(push_to) if push_to else None
    handler, builder = A2aHandler(gateway, targets), _RequestContextBuilder()
    for name in _SDK_LOGGERS:
        logging.getLogger(name).addFilter(_outside_gateway)

    async def card(request: Request) -> Response:
        try:
            built = await card_for(gateway, request, push=targets is not None)
        except CallError as error:
            return _refuse(request, error.status, str(error))
        # The SDK's route adds the ETag and answers conditional requests.
        response: Response = await create_agent_card_routes(built, cache_control="private, no-cache")[0].endpoint(
            request
        )
        return response

    routes = []
    for prefix in ("/a2a", "/a2a/{skill}"):
        routes.append(Route(prefix + AGENT_CARD_WELL_KNOWN_PATH, card))
        bindings = [
            *create_jsonrpc_routes(handler, prefix, builder),
            *create_rest_routes(handler, builder, False, prefix),
        ]
        # Leave out the SDK's mount at /{tenant}, which matches every path.
        routes += [
            Route(route.path, _quiet(route.endpoint), methods=route.methods)
            for route in bindings
            if isinstance(route, Route)
        ]
    return Adapter(
        routes,
        well_known=[Route(AGENT_CARD_WELL_KNOWN_PATH, card)],
        public=lambda method, path: method in ("GET", "HEAD") and path.endswith(AGENT_CARD_WELL_KNOWN_PATH),
        refuse=_refuse,
    )


def _outside_gateway(_: logging.LogRecord) -> bool:
    return not _in_gateway.get()


def _quiet(endpoint: Callable[[Request], Awaitable[Response]]) -> Callable[[Request], Awaitable[Response]]:
    async def serve(request: Request) -> Response:
        token = _in_gateway.set(True)
        try:
            return await endpoint(request)
        finally:
            _in_gateway.reset(token)

    return serve


def _refuse(request: Request, status: int, message: str) -> Response:
    """Build the error for a request that never reaches the SDK, in the format of the request's binding."""
    below = request.url.path.rpartition("/a2a")[2]
    if request.method == "POST" and below.count("/") <= 1 and ":" not in below:
        error = {"code": -32005 if status == 415 else -32600, "message": message}
        return JSONResponse({"jsonrpc": "2.0", "id": None, "error": error}, status)
    error = {"code": status, "status": _STATUS_NAMES.get(status, "INVALID_ARGUMENT"), "message": message}
    return JSONResponse({"error": error}, status, media_type=A2A_JSON_MEDIA_TYPE)
