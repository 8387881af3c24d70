"""Adds sessions to the SDK's stateless HTTP transport, for the revisions before 2026-07-28.

The SDK's own sessions live in one process. They would need sticky routing, and would end at each deployment.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import mcp_types as types
from mcp_types.version import HANDSHAKE_PROTOCOL_VERSIONS
from pydantic import ValidationError
from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from streammesh.gateway.callers import caller_of
from streammesh.gateway.calls import Calls
from streammesh.gateway.mcp.elicitation import declares_forms, take_reply
from streammesh.gateway.mcp.request_stream import STREAM, RequestStream, ResumePoint
from streammesh.gateway.mcp.results import CONTINUE
from streammesh.gateway.mcp.sessions import McpSession, new_session_id
from streammesh.gateway.problems import CallError, UnknownCall

SESSION_HEADER = "mcp-session-id"


def refuse(request: Request, status: int, message: str) -> Response:
    """Return the error for a request that does not reach the SDK."""
    error = {"code": types.INTERNAL_ERROR if status >= 500 else types.INVALID_REQUEST, "message": message}
    return JSONResponse({"jsonrpc": "2.0", "id": None, "error": error}, status)


class SessionTransport:
    """ASGI middleware around the SDK's application, which still validates and answers every message."""

    def __init__(self, app: ASGIApp, calls: Calls) -> None:
        self._app, self._calls = app, calls

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        version = request.headers.get("mcp-protocol-version", "")
        if version and version not in HANDSHAKE_PROTOCOL_VERSIONS:
            await self._app(scope, receive, send)
            return
        body = await request.body()
        message = _parsed(body) if request.method == "POST" else None
        if isinstance(message, types.JSONRPCRequest) and message.method == "initialize":
            send = _with_session_id(send, message.params or {})
        elif id := request.headers.get(SESSION_HEADER):
            session = McpSession(self._calls, caller_of(request), id)
            try:
                await self._deliver(session, message)
                resumed = _resume_point(request)
            except CallError as error:
                await refuse(request, error.status, str(error))(scope, receive, send)
                return
            if resumed:
                scope, body = _as_continuation(scope, resumed)
            send = scope[STREAM] = RequestStream(session, send, version, resumed)
        unread = [body]

        async def replay() -> Message:
            return {"type": "http.request", "body": unread.pop()} if unread else await receive()

        await self._app(scope, replay, send)

    async def _deliver(self, session: McpSession, message: types.JSONRPCMessage | None) -> None:
        """Apply a cancellation or the reply to a form, before the SDK acknowledges and drops it."""
        # Status 404 would tell the client that its session has ended.
        with suppress(UnknownCall):
            match message:
                case types.JSONRPCNotification(method="notifications/cancelled", params={"requestId": request}):
                    await session.cancel(request)
                case types.JSONRPCResponse(id=str(form), result=result):
                    await take_reply(self._calls, session, form, result)
                case types.JSONRPCError(id=str(form)):
                    await take_reply(self._calls, session, form, None)


def _parsed(body: bytes) -> types.JSONRPCMessage | None:
    with suppress(ValidationError):
        return types.jsonrpc_message_adapter.validate_json(body)
    return None


def _with_session_id(send: Send, params: dict[str, Any]) -> Send:
    forms = False
    with suppress(ValidationError):
        forms = declares_forms(types.ClientCapabilities.model_validate(params.get("capabilities")))

    async def sending(message: Message) -> None:
        if message["type"] == "http.response.start" and message["status"] == 200:
            MutableHeaders(scope=message)[SESSION_HEADER] = new_session_id(forms=forms)
        await send(message)

    return sending


def _resume_point(request: Request) -> ResumePoint | None:
    if request.method != "GET" or not (event_id := request.headers.get("last-event-id")):
        return None
    try:
        return ResumePoint.parse(event_id)
    except ValueError:
        raise CallError("the Last-Event-ID header is invalid; send the ID of the last event of a tool call") from None


def _as_continuation(scope: Scope, point: ResumePoint) -> tuple[Scope, bytes]:
    """Turn a reconnection into a call of `mesh_continue` with the ID of the original request."""
    params = {"name": CONTINUE, "arguments": {"id": point.call}}
    body = json.dumps({"jsonrpc": "2.0", "id": point.request, "method": "tools/call", "params": params}).encode()
    scope = {**scope, "method": "POST"}
    headers = MutableHeaders(scope=scope)
    headers.update({"accept": "application/json, text/event-stream", "content-type": "application/json"})
    return scope, body
