"""The Model Context Protocol (MCP) adapter, which offers each exposed name as a tool."""

from __future__ import annotations

from hashlib import sha256

from mcp.server.streamable_http_manager import StreamableHTTPASGIApp, StreamableHTTPSessionManager
from starlette.routing import Route

from streammesh.gateway.application import Adapter, Gateway
from streammesh.gateway.callers import caller_of
from streammesh.gateway.mcp.server import ToolServer
from streammesh.gateway.mcp.transport import SessionTransport, refuse


def adapter(gateway: Gateway) -> Adapter:
    """Serve MCP at /mcp. Any replica can answer any request."""
    key = sha256(b"mcp request state:" + gateway.secret).digest() if gateway.options.get("sealed") else None
    tools = ToolServer(gateway.calls, lambda ctx: caller_of(ctx.request), key, gateway.options.get("pending_after"))
    tools.server.name, tools.server.description = gateway.name, gateway.description
    tools.server.instructions = gateway.instructions or None
    sessions = StreamableHTTPSessionManager(tools.server, stateless=True, max_request_body_size=gateway.max_body)
    app = SessionTransport(StreamableHTTPASGIApp(sessions), gateway.calls)
    return Adapter(routes=[Route("/mcp", app)], lifespan=sessions.run, refuse=refuse)
