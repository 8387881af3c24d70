"""An in-memory S3 server on loopback that has only the core calls, and can fail like real servers and their proxies."""

from __future__ import annotations

import html
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

from tests.support.external_storage import s3_url_at


class FakeS3(ThreadingHTTPServer):
    """`answering` is cleared to hold all requests. `denied` has HTTP methods. `proxy_down` makes every reply a 404."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects, self.requests = {}, []
        self.answering, self.denied, self.proxy_down = threading.Event(), set(), False
        #: Uploads wait for this event, while other requests are answered.
        self.uploading = threading.Event()
        self.answering.set()
        self.uploading.set()
        self.address = f"127.0.0.1:{self.server_port}"
        self.url = s3_url_at(self.address)

    def handle_error(self, request, client_address):
        """Clients that time out close their connections."""

    def answer(self, method, path, body):
        target = urlsplit(path)
        key, query = unquote(target.path).removeprefix("/bucket/"), dict(parse_qsl(target.query))
        if self.proxy_down:
            return 404, b"no upstream"
        if method in self.denied:
            return 403, b"<Error><Code>AccessDenied</Code></Error>"
        if method == "PUT":
            self.uploading.wait(120)
            self.objects[key] = body
            return 200, b""
        if method == "DELETE":
            self.objects.pop(key, None)
            return 204, b""
        if method not in ("GET", "HEAD"):
            return 400, b"<Error><Code>NotImplemented</Code></Error>"
        if "list-type" in query:
            row = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            found = sorted(item for item in self.objects.copy().items() if item[0].startswith(query["prefix"]))
            rows = "".join(row.format(html.escape(name), len(data)) for name, data in found)
            return 200, f"<ListBucketResult>{rows}</ListBucketResult>".encode()
        data = self.objects.get(key)
        return (404, b"<Error><Code>NoSuchKey</Code></Error>") if data is None else (200, data)


class _Handler(BaseHTTPRequestHandler):
    def _serve(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.command, self.path, self.headers))
        self.server.answering.wait(120)
        status, reply = self.server.answer(self.command, self.path, body)
        self.send_response(status)
        self.send_header("Content-Length", str(len(reply)))
        self.send_header("ETag", '"0"')
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(reply)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve

    def log_message(self, *_):
        """Keep the test output clean."""


def serve_fake_s3() -> Iterator[FakeS3]:
    pytest.importorskip("obstore")
    with FakeS3() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server
        finally:
            server.answering.set()
            server.uploading.set()
            server.shutdown()


fake_s3 = pytest.fixture(name="fake_s3")(serve_fake_s3)
