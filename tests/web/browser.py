"""A minimal browser that calls the application in this process, keeps its cookie and submits forms."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from html import unescape
from typing import Any
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from starlette.types import ASGIApp, Message

__all__ = ["Answer", "Browser"]


@dataclass(frozen=True)
class Answer:
    """The response to one request."""

    status: int
    headers: Mapping[str, str]
    text: str

    @property
    def words(self) -> str:
        """The visible text, without tags and with whitespace collapsed."""
        main = re.sub(r"(?s)\A.*<main", "<main", self.text)
        return " ".join(unescape(re.sub(r"(?s)<[^>]*>", " ", main)).split())

    @property
    def hidden(self) -> list[tuple[str, str]]:
        """The hidden form fields, except the CSRF token (`word`) and the form ID."""
        found = re.findall(r'type="hidden" name="([^"]*)" value="([^"]*)"', self.text)
        return [(unescape(name), unescape(text)) for name, text in found if name not in ("word", "form_id")]


@dataclass
class Browser:
    """Sends requests like a browser that is showing a console page."""

    app: ASGIApp
    cookie: str = ""
    host: str = "127.0.0.1:8080"
    root: str = ""
    #: Headers that a proxy adds to every request.
    added: Mapping[str, str] = field(default_factory=dict)
    #: The last page, from which forms are submitted.
    page: Answer = field(default_factory=lambda: Answer(0, {}, ""))

    async def request(self, method: str, url: str, body: bytes | str = b"", **headers: str) -> Answer:
        """Send one request. Only the host and cookie headers are added automatically."""
        parts = urlsplit(url)
        named = {"host": self.host, "cookie": self.cookie, "accept": "text/html", **self.added} | {
            name.replace("_", "-"): value for name, value in headers.items()
        }
        scope: dict[str, Any] = {
            "type": "http",
            "asgi": {"version": "3.0"},
            "http_version": "1.1",
            "method": method,
            "scheme": "http",
            "path": self.root + unquote(parts.path),
            "raw_path": parts.path.encode(),
            "root_path": self.root,
            "query_string": parts.query.encode(),
            "headers": [(name.encode(), value.encode()) for name, value in named.items() if value],
            "client": ("127.0.0.1", 5000),
            "server": ("127.0.0.1", 8080),
        }
        sent: list[Message] = []

        parts_left = [
            {"type": "http.request", "body": body.encode() if isinstance(body, str) else body, "more_body": False}
        ]

        async def receive() -> Message:
            if not parts_left:
                # The browser never disconnects.
                await asyncio.Event().wait()
            return parts_left.pop()

        async def send(message: Message) -> None:
            sent.append(message)

        await self.app(scope, receive, send)
        fields = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
        text = b"".join(message.get("body", b"") for message in sent[1:]).decode()
        return Answer(sent[0]["status"], fields, text)

    async def get(self, url: str, **headers: str) -> Answer:
        """Load a page, following up to five redirects."""
        answer = await self.request("GET", url, **headers)
        for _ in range(5):
            self._keep(answer)
            if answer.status == 303:
                answer = await self.request("GET", answer.headers["location"].removeprefix(self.root), **headers)
        self.page = answer
        return answer

    async def submit(self, url: str, *fields: tuple[str, str], **more: str) -> Answer:
        """Submit a form of the last page with its CSRF token, and load the resulting page."""
        word = re.search(r'name="word" value="(\w+)"', self.page.text)
        said = [*fields, *more.items(), *([("word", word[1])] if word else [])]
        answer = await self.request("POST", url, urlencode(said).encode(), sec_fetch_site="same-origin")
        self._keep(answer)
        return await self.get(answer.headers["location"].removeprefix(self.root)) if answer.status == 303 else answer

    def _keep(self, answer: Answer) -> None:
        if said := answer.headers.get("set-cookie"):
            self.cookie = said.partition(";")[0]


def query(url: str) -> dict[str, str]:
    """Return the query parameters of a URL."""
    return dict(parse_qsl(urlsplit(url).query))
