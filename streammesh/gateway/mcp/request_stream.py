"""The event stream of a tool call in an HTTP session, which carries forms and can be resumed on any replica."""

from __future__ import annotations

import asyncio
import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import suppress
from typing import Any, Self

from pydantic import BaseModel, FiniteFloat
from starlette.types import Message, Send

from streammesh.gateway.mcp.sessions import McpSession

#: The key of a request's `RequestStream` in its ASGI scope.
STREAM = "streammesh.mcp_stream"
#: The official clients try to resume only twice, so leave a proxy or a gateway some time to restart.
RETRY_MS = 3000


class ResumePoint(BaseModel):
    """The content of an event ID. It needs no seal, because the call's owner is checked at each use."""

    request: int | str
    call: str
    #: The Unix time at which the request returns a pending result.
    until: FiniteFloat
    #: The ID of the form that the client is showing.
    form: str = ""

    @classmethod
    def parse(cls, event_id: str) -> Self:
        """Raises ValueError."""
        return cls.model_validate_json(urlsafe_b64decode(event_id))

    def event_id(self) -> str:
        return urlsafe_b64encode(self.model_dump_json().encode()).decode()


class RequestStream:
    """Wraps an ASGI ``send``, to add events between those of the SDK. ``resumed`` is set after a reconnection."""

    def __init__(self, session: McpSession, send: Send, version: str, resumed: ResumePoint | None = None) -> None:
        self.session, self.resumed, self._send = session, resumed, send
        #: Whether the request returns while the client still shows a form.
        self.form_open = False
        # Earlier clients fail on an event without data.
        self._resumable = version >= "2025-11-25"
        self._started, self._ended = asyncio.Event(), False

    async def __call__(self, message: Message) -> None:
        self._ended = message["type"] == "http.response.body" and not message.get("more_body")
        await self._send(message)
        self._started.set()

    async def emit(self, point: ResumePoint, message: dict[str, Any] | None = None) -> None:
        """Tell the client where to resume, optionally with a JSON-RPC message."""
        head = f"id: {point.event_id()}\r\nretry: {RETRY_MS}\r\n" if self._resumable else ""
        data = json.dumps({"jsonrpc": "2.0", **message}) if message else ""
        await self._started.wait()
        if (head or data) and not self._ended:
            body = f"{head}event: message\r\ndata: {data}\r\n\r\n".encode()
            with suppress(OSError):  # The client has disconnected.
                await self._send({"type": "http.response.body", "body": body, "more_body": True})
