"""The A2A routes: the SDK's JSON-RPC and HTTP+JSON bindings at ``/a2a``, and again at ``/a2a/<skill>``."""

from __future__ import annotations

from a2a.server.context import ServerCallContext
from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes, create_rest_routes
from a2a.server.routes.common import DefaultServerCallContextBuilder
from a2a.utils.constants import AGENT_CARD_WELL_KNOWN_PATH
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from streammesh.gateway.a2a.card import card_for
from streammesh.gateway.a2a.handler import A2aHandler
from streammesh.gateway.a2a.responses import Endpoint, refuse
from streammesh.gateway.application import Adapter, Gateway
from streammesh.gateway.problems import CallError
from streammesh.gateway.push_guard import PushTargets


class _RequestContextBuilder(DefaultServerCallContextBuilder):
    def build(self, request: Request) -> ServerCallContext:
        context = super().build(request)
        context.state["request"] = request
        return context


def adapter(gateway: Gateway) -> Adapter:
    push_to = gateway.options.get("push_to")
    targets = push_to if isinstance(push_to, PushTargets) else PushTargets(push_to) if push_to else None
    handler, builder = A2aHandler(gateway, targets), _RequestContextBuilder()

    async def card(request: Request) -> Response:
        try:
            built = await card_for(gateway, request, push=targets is not None)
        except CallError as error:
            return refuse(request, error.status, str(error))
        # The SDK's route adds the ETag and answers conditional requests.
        response: Response = await create_agent_card_routes(built, cache_control="private, no-cache")[0].endpoint(
            request
        )
        return response

    routes = []
    for prefix in ("/a2a", "/a2a/{skill}"):
        routes.append(Route(prefix + AGENT_CARD_WELL_KNOWN_PATH, card))
        bindings = [
            *create_jsonrpc_routes(handler, prefix, builder, enable_v0_3_compat=True),
            *create_rest_routes(handler, builder, False, prefix),
        ]
        # Leave out the SDK's mount at /{tenant}, which matches every path.
        routes += [
            Route(route.path, Endpoint(route.endpoint), methods=route.methods)
            for route in bindings
            if isinstance(route, Route)
        ]
    return Adapter(
        routes,
        well_known=[Route(AGENT_CARD_WELL_KNOWN_PATH, card)],
        public=lambda method, path: method in ("GET", "HEAD") and path.endswith(AGENT_CARD_WELL_KNOWN_PATH),
        refuse=refuse,
    )
