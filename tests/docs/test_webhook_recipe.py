"""The recipe for outgoing webhooks handles redirects and every form of `Retry-After`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from typing import Any
from urllib.error import HTTPError

import pytest

from streammesh import Throttled
from tests.support import markdown_session as markdown

PAGE = Path(__file__).resolve().parents[2] / "docs" / "howto" / "webhooks.md"


class Receiver(BaseHTTPRequestHandler):
    answer: tuple[int, dict[str, str]]

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(self.answer[0])
        for header in self.answer[1].items():
            self.send_header(*header)
        self.end_headers()

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()


@pytest.fixture(scope="module")
def deliver() -> Iterator[Callable[[int, dict[str, str]], Any]]:
    recipe: dict[str, Any] = {"__name__": "webhooks"}
    exec(markdown.blocks(PAGE.read_text(encoding="utf-8"))[0].text, recipe)  # noqa: S102 (the page's own code)
    recipe |= {"idempotency_key": lambda: "paid-17", "time": SimpleNamespace(time=lambda: 784111777 - 90)}
    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()

        def send(status: int, headers: dict[str, str]) -> Any:
            Receiver.answer = status, headers
            return recipe["deliver"](f"http://127.0.0.1:{server.server_port}/events", {})

        yield send
        server.shutdown()


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_a_redirect_fails_the_delivery(deliver, status):
    with pytest.raises(HTTPError, match=str(status)):
        deliver(status, {"Location": "/login"})


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("120", 120),
        ("Sun, 06 Nov 1994 08:49:37 GMT", 90),
        ("Sunday, 06-Nov-94 08:49:37 GMT", 90),
        ("Sun Nov  6 08:49:37 1994", 90),
        ("Sat, 05 Nov 1994 08:49:37 GMT", 1),
        ("Sun, 06 Nov 99999 08:49:37 GMT", 60),
        ("9" * 400, 3600),
        ("-5", 1),
        ("nan", 60),
        (None, 60),
    ],
    ids=lambda value: str(value)[:32],
)
def test_retry_after_pauses_the_host_for_a_bounded_time(deliver, header, seconds):
    with pytest.raises(Throttled) as raised:
        deliver(429, {"Retry-After": header} if header else {})
    assert raised.value.after == seconds
