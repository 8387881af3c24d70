"""The part of an outbound request that both protocols share. Addresses and credentials do not leave this module."""

from __future__ import annotations

import asyncio
import inspect
import logging
import ssl
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from streammesh.errors import ConfigError
from streammesh.text.printable import logger
from streammesh.wire import option_checks
from streammesh.wire.names import check_name

RequestHeaders = Mapping[str, str] | Callable[[], Mapping[str, str] | Awaitable[Mapping[str, str]]]
#: Requests and replies are journaled, so their fields may only grow. A request has an `action`: start, read, answer or
#: cancel. A reply has a `state`:
#: - working or asking, with the remote `task`, the protocol's `context`, `questions` and a poll `interval`
#: - succeeded, with the `result`
#: - failed, rejected (the remote server refused the request) or unavailable (worth retrying), with an `error`
Json = dict[str, Any]

#: These libraries log URLs and headers.
_LIBRARIES = ("httpx", "httpcore", "mcp.client", "a2a.client", "client")
_in_request: ContextVar[bool] = ContextVar("in_outbound_request", default=False)
_log = logger("streammesh.gateway")


class RemoteRefusal(Exception):
    """A protocol error. ``temporary`` marks an internal error of the remote server."""

    def __init__(self, message: str, temporary: bool = False) -> None:
        super().__init__(message)
        self.temporary = temporary


@dataclass(repr=False)
class RemoteAttempt:
    """The HTTP requests of one step."""

    headers: dict[str, str] = field(default_factory=dict)
    #: The status of the last response, or 0 while waiting for it.
    status: int = 0
    #: Whether a request may have started work that must not be repeated.
    risky: bool = False
    #: Set before the client closes, because an error while closing must not lose the reply.
    reply: Json | None = None

    def client(self, kind: Any) -> Any:
        """Return an HTTP client of the class ``kind``. The SDKs use different HTTP libraries."""

        async def sending(request: Any) -> None:
            self.status = 0 if request.method == "POST" else self.status

        async def received(response: Any) -> None:
            # MCP opens an optional GET stream and ends its session with DELETE. Both may be refused.
            if response.request.method == "POST" or not self.status:
                self.status = response.status_code

        hooks = {"request": [sending], "response": [received]}
        client = kind(headers=self.headers, timeout=None, verify=_tls(), event_hooks=hooks)
        for name in list(logging.root.manager.loggerDict):
            if name.startswith(_LIBRARIES):
                logging.getLogger(name).addFilter(_outside_request)
        return client


class RemoteServer(ABC):
    """A remote tool or agent. ``target`` is the tool's or skill's name."""

    def __init__(
        self,
        name: str,
        url: str,
        target: str,
        headers: RequestHeaders | None,
        idempotent: bool,
        timeout: float | timedelta,
        patience: float | timedelta,
    ) -> None:
        self.name, self.url, self.target = check_name(name, "outbound name"), url, target
        try:
            parts = urlsplit(url)
            valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
        except (ValueError, AttributeError):
            valid = False
        if not valid:
            raise ConfigError(f"outbound call {name!r}: url must be an http:// or https:// URL with a host")
        self._headers = headers if callable(headers) else self._checked({} if headers is None else headers)
        self.idempotent = option_checks.switch(idempotent, "idempotent")
        self._timeout = option_checks.seconds(timeout, "timeout")
        self._patience = option_checks.seconds_left(patience, "patience")

    @abstractmethod
    async def exchange(self, request: Json, attempt: RemoteAttempt) -> None:
        """Send the request and set ``attempt.reply``. Raise RemoteRefusal for a protocol error."""

    async def send(self, request: Json, unavailable_for: float) -> Json:
        """Return the reply to a request. A failure is a reply too, because tracebacks would quote the URL."""
        attempt, failure = RemoteAttempt(), None
        token = _in_request.set(True)
        try:
            async with asyncio.timeout(self._timeout):
                given = await asyncio.to_thread(self._headers) if callable(self._headers) else self._headers
                attempt.headers = self._checked(await given if inspect.isawaitable(given) else given)
                await self.exchange(request, attempt)
        except Exception as error:
            failure = error
        finally:
            _in_request.reset(token)
        reply = attempt.reply or self._failure(failure, attempt, unavailable_for)
        if "error" in reply:
            reply["error"] = self._redacted(reply["error"], attempt.headers)[:1000]
        if reply["state"] == "unavailable" and not unavailable_for:
            _log.warning("outbound call %r: the server is unavailable (%s); retrying", self.name, reply["error"])
        return reply

    def _checked(self, headers: Any) -> dict[str, str]:
        texts = [*headers, *headers.values()] if isinstance(headers, Mapping) else [None]
        if not all(isinstance(text, str) and text.isascii() and text.isprintable() for text in texts):
            raise ConfigError(
                f"outbound call {self.name!r}: headers must be a dict whose names and values are ASCII strings "
                "without line breaks"
            )
        return dict(headers)

    def _failure(self, error: BaseException | None, attempt: RemoteAttempt, unavailable_for: float) -> Json:
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        status = attempt.status
        if isinstance(error, ConfigError):
            return {"state": "failed", "error": str(error)}
        if 300 <= status < 400 or status in (401, 403):
            return {"state": "failed", "error": f"HTTP {status}; check the url and headers"}
        refused = 400 <= status < 500 and status not in (408, 429)
        if isinstance(error, RemoteRefusal) and (refused or (status < 400 and not error.temporary)):
            return {"state": "rejected", "error": f"{error} (HTTP {status})" if refused else str(error)}
        if refused:
            return {"state": "failed", "error": f"HTTP {status}; check the url and headers"}
        cause = type(error.__cause__ or error).__name__ if error else "no reply"
        cause = f"HTTP {status}" if status >= 400 else str(error) if isinstance(error, RemoteRefusal) else cause
        if attempt.risky and not self.idempotent and status != 429:
            advice = "the tool may have run; pass idempotent=True if it is safe to repeat"
            return {"state": "failed", "error": f"{cause}; {advice}"}
        if isinstance(error, LookupError | TypeError | AttributeError):
            return {"state": "failed", "error": f"{cause} while building the headers or reading the reply"}
        if unavailable_for >= self._patience:
            return {"state": "failed", "error": f"the server was unavailable for {self._patience:g} s ({cause})"}
        return {"state": "unavailable", "error": cause}

    def _redacted(self, text: str, headers: Mapping[str, str]) -> str:
        """Remove the address and credentials, which a remote error may quote."""
        url = urlsplit(self.url)
        values = [*(value for _, value in parse_qsl(url.query)), *" ".join(headers.values()).split(), url.path]
        secrets = {self.url, url.netloc, url.hostname, url.password, *(value for value in values if len(value) >= 8)}
        for secret in sorted(filter(None, secrets), key=len, reverse=True):
            text = text.replace(secret, "***")
        return text


@cache
def _tls() -> ssl.SSLContext:
    """Load the certificates once, because loading blocks the event loop."""
    return ssl.create_default_context()


def _outside_request(_: logging.LogRecord) -> bool:
    return not _in_request.get()
