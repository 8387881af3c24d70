"""The Model Context Protocol (MCP) adapter, which offers each exposed name as a tool."""

from __future__ import annotations

from hashlib import sha256

from mcp.server.streamable_http_manager import StreamableHTTPASGIApp, StreamableHTTPSessionManager
from mcp_types import INTERNAL_ERROR, INVALID_REQUEST
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from streammesh.gateway.application import Adapter, Gateway
from streammesh.gateway.callers import caller_of
from streammesh.gateway.mcp.server import ToolServer


def adapter(gateway: Gateway) -> Adapter:
    """Serve MCP at /mcp. There are no sessions, so any replica can answer any request."""
    key = sha256(b"mcp request state:" + gateway.secret).digest()
    tools = ToolServer(gateway.calls, lambda ctx: caller_of(ctx.request), key, gateway.stopping)
    tools.server.name, tools.server.description = gateway.name, gateway.description
    tools.server.instructions = gateway.instructions or None
    sessions = StreamableHTTPSessionManager(tools.server, stateless=True, max_request_body_size=gateway.max_body)
    return Adapter(routes=[Route("/mcp", StreamableHTTPASGIApp(sessions))], lifespan=sessions.run, refuse=_refuse)


def _refuse(request: Request, status: int, message: str) -> Response:
    error = {"code": INTERNAL_ERROR if status >= 500 else INVALID_REQUEST, "message": message}
    return JSONResponse({"jsonrpc": "2.0", "id": None, "error": error}, status)
