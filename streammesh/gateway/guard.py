"""ASGI middleware that checks the host, origin, token, content type and size of every request, for all protocols."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from http import HTTPStatus

from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from streammesh.gateway.callers import UNAUTHENTICATED, Caller, IdentifyCaller
from streammesh.gateway.problems import CallError
from streammesh.web.access import LOOPBACK, host_name

MAX_BODY_BYTES = 1024 * 1024
_JSON = re.compile(r"application/([\w.-]+\+)?json\s*(;.*)?", re.IGNORECASE)


class BadRequest(CallError):
    """An HTTP request is rejected before it reaches the call layer."""

    def __init__(self, status: int, detail: str) -> None:
        super().__init__(detail)
        self.status = status


def problem(request: Request, status: int, detail: str) -> Response:
    """Return an error response in the format of RFC 9457."""
    body = {"title": HTTPStatus(status).phrase, "status": status, "detail": detail}
    headers = {"retry-after": "1"} if status in (429, 503) else None
    return JSONResponse(body, status, headers, "application/problem+json")


def path_of(request: Request) -> str:
    """Return the request's path below the gateway's mount point."""
    return str(request.scope["path"].removeprefix(request.scope.get("root_path", "").rstrip("/")))


class GatewayGuard:
    """Passes a request on to ``app``, or responds with ``refuse``. ``public(method, path)`` waives the token."""

    def __init__(
        self,
        app: ASGIApp,
        hosts: Iterable[str],
        identify: IdentifyCaller,
        public: Callable[[str, str], bool],
        refuse: Callable[[Request, int, str], Response] = problem,
    ) -> None:
        self._app = app
        self._hosts = {host_name(host) for host in hosts} | LOOPBACK
        self._identify = identify
        self._public = public
        self._refuse = refuse

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        try:
            scope["streammesh.caller"] = await self._admit(request)
            unread = [await _body(request)]
        except ClientDisconnect:
            return
        except BadRequest as rejection:
            response = self._refuse(request, rejection.status, str(rejection))
            if rejection.status == 401:
                response.headers["www-authenticate"] = "Bearer"
            await response(scope, receive, send)
            return

        async def replay() -> Message:
            return {"type": "http.request", "body": unread.pop()} if unread else await receive()

        with suppress(ClientDisconnect):
            await self._app(scope, replay, send)

    async def _admit(self, request: Request) -> Caller:
        path, origin = path_of(request), request.headers.get("origin")
        if path == "/healthz":
            # Probes have no token and connect by IP address.
            return UNAUTHENTICATED
        if host_name(request.headers.get("host", "")) not in self._hosts and "*" not in self._hosts:
            raise BadRequest(
                421,
                "the host name in the request's Host header is not allowed; an operator can add it with --allow-host",
            )
        if origin is not None and host_name(origin.partition("://")[2]) not in self._hosts:
            raise BadRequest(
                403, "the request's Origin header is not allowed; an operator can add its host with --allow-host"
            )
        who = self._identify(request)
        who = await who if isinstance(who, Awaitable) else who
        if isinstance(who, Caller):
            return who
        if isinstance(who, str) and who:
            return Caller(who)
        if self._public(request.method, path):
            return UNAUTHENTICATED
        raise BadRequest(
            401, "the request is not authenticated; send a valid token in the header Authorization: Bearer TOKEN"
        )


async def _body(request: Request) -> bytes:
    body = bytearray()
    async for part in request.stream():
        body += part
        if len(body) > MAX_BODY_BYTES:
            raise BadRequest(413, f"the request body is too large; it may have at most {MAX_BODY_BYTES} bytes")
    if body and not _JSON.fullmatch(request.headers.get("content-type", "")):
        raise BadRequest(
            415,
            "the request's content type is not JSON; send the body as JSON, with the header Content-Type: "
            "application/json",
        )
    return bytes(body)
