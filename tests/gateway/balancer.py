"""A load balancer that sends each request to the next gateway."""

from contextlib import asynccontextmanager
from itertools import cycle

import httpx
from starlette.requests import Request
from starlette.responses import StreamingResponse

from streammesh.web.server import listen, served


@asynccontextmanager
async def balanced(urls, cut=lambda request, received: False):
    """Yield the balancer's URL. A response ends early once ``cut(request body, response body so far)`` is true."""
    turns = cycle(urls)

    async def relayed(body, reply):
        received = b""
        async for part in reply.aiter_raw():
            yield part
            if cut(body, received := received + part):
                return

    async def proxy(scope, receive, send):
        body = await Request(scope, receive).body()
        headers = [(name, value.strip()) for name, value in scope["headers"]]
        async with client.stream(scope["method"], next(turns) + scope["path"], headers=headers, content=body) as reply:
            kept = {name: value for name, value in reply.headers.items() if name in ("content-type", "mcp-session-id")}
            await StreamingResponse(relayed(body, reply), reply.status_code, kept)(scope, receive, send)

    with listen("127.0.0.1", 0) as listening:
        limits = httpx.Limits(max_keepalive_connections=0)
        async with httpx.AsyncClient(timeout=60, limits=limits, trust_env=False) as client, served(proxy, listening):
            yield f"http://127.0.0.1:{listening.getsockname()[1]}"
