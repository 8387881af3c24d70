"""Adjusts the SDK's HTTP responses: error statuses, keep-alive bytes and logging."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass

from a2a.utils.constants import A2A_JSON_MEDIA_TYPE
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.types import Receive, Scope, Send

from streammesh.gateway.problems import CallError

#: Proxies commonly close a connection that is silent for 30 or 60 seconds.
KEEP_ALIVE_S = 20.0
STATUS_NAMES = {401: "UNAUTHENTICATED", 403: "PERMISSION_DENIED", 429: "RESOURCE_EXHAUSTED", 503: "UNAVAILABLE"}
#: These SDK loggers write request bodies and parse errors, which can quote push credentials.
_SDK_LOGGERS = ("a2a.server.routes.jsonrpc_dispatcher", "a2a.utils.error_handlers", "a2a.compat.v0_3.jsonrpc_adapter")


@dataclass
class Exchange:
    """The handler's notes about a request, which bypass the SDK."""

    #: An error for which A2A has no code, so that the SDK would respond with status 500.
    error: CallError | None = None
    #: The message was accepted, and the response will be its task.
    waiting: bool = False


exchange: ContextVar[Exchange] = ContextVar("a2a_exchange")


class Endpoint:
    """An ASGI application around one of the SDK's endpoints."""

    def __init__(self, endpoint: Callable[[Request], Awaitable[Response]]) -> None:
        self._endpoint = endpoint
        for name in _SDK_LOGGERS:
            logging.getLogger(name).addFilter(_outside_gateway)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request, state, started = Request(scope, receive), Exchange(), False
        token = exchange.set(state)
        responding = asyncio.ensure_future(self._endpoint(request))
        try:
            while not (await asyncio.wait([responding], timeout=KEEP_ALIVE_S))[0]:
                if state.waiting and not started:
                    media_type = "application/json" if _is_jsonrpc(request) else A2A_JSON_MEDIA_TYPE
                    headers = [(b"content-type", media_type.encode()), (b"x-accel-buffering", b"no")]
                    await send({"type": "http.response.start", "status": 200, "headers": headers})
                    started = True
                if started:
                    # JSON may start with whitespace.
                    await send({"type": "http.response.body", "body": b" ", "more_body": True})
            response = responding.result()
            if started:
                await send({"type": "http.response.body", "body": response.body})
            elif state.error and response.status_code == 500:
                await refuse(request, state.error.status, str(state.error))(scope, receive, send)
            else:
                await response(scope, receive, send)
        finally:
            responding.cancel()
            exchange.reset(token)


def _outside_gateway(_: logging.LogRecord) -> bool:
    return exchange.get(None) is None


def _is_jsonrpc(request: Request) -> bool:
    below = request.url.path.rpartition("/a2a")[2]
    return request.method == "POST" and below.count("/") <= 1 and ":" not in below


def refuse(request: Request, status: int, message: str) -> Response:
    """Build an error that the SDK does not produce, in the format of the request's binding."""
    headers = {"retry-after": "1"} if status in (429, 503) else None
    if _is_jsonrpc(request):
        error = {"code": -32005 if status == 415 else -32600, "message": message}
        return JSONResponse({"jsonrpc": "2.0", "id": None, "error": error}, status, headers)
    error = {"code": status, "status": STATUS_NAMES.get(status, "INVALID_ARGUMENT"), "message": message}
    return JSONResponse({"error": error}, status, headers, A2A_JSON_MEDIA_TYPE)
