"""A push receiver on loopback, and an allow-list that can reach nothing else."""

from __future__ import annotations

import asyncio
import json
import socket
from dataclasses import dataclass, field
from typing import Any, Self

import httpx

from streammesh.gateway.push_guard import PushTargets

#: A global address that the fake resolver returns. Nothing connects to it.
PUBLIC = "93.184.216.34"


@dataclass
class Receiver:
    """Answers with ``statuses``, then with 204. ``targets`` sends every request here, whatever the guard decides."""

    statuses: list[int] = field(default_factory=list)
    names: dict[str, list[str]] = field(default_factory=lambda: {"hooks.example.test": [PUBLIC]})
    resolved: list[str] = field(default_factory=list)
    #: The requests as the guard addressed them.
    addressed: list[httpx.Request] = field(default_factory=list)
    received: list[tuple[dict[str, str], Any]] = field(default_factory=list)

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port: int = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()

    def targets(self, *patterns: str) -> PushTargets:
        return PushTargets(patterns or ["*.example.test"], resolve=self._resolve, transport=lambda: _Pinned(self))

    def states(self) -> list[str]:
        return [body["task"]["status"]["state"] for _, body in self.received]

    async def _resolve(self, host: str, port: int) -> list[str]:
        self.resolved.append(host)
        if host not in self.names:
            raise socket.gaierror("unknown name")
        return self.names[host]

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        lines = (await reader.readuntil(b"\r\n\r\n")).decode().splitlines()[1:-1]
        headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        self.received.append((headers, json.loads(await reader.readexactly(int(headers["content-length"])))))
        status = self.statuses.pop(0) if self.statuses else 204
        writer.write(f"HTTP/1.1 {status} X\r\nLocation: /moved\r\nContent-Length: 0\r\n\r\n".encode())
        writer.close()


class _Pinned(httpx.AsyncHTTPTransport):
    def __init__(self, receiver: Receiver) -> None:
        super().__init__(verify=False)
        self._receiver = receiver

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        self._receiver.addressed.append(request)
        url = f"http://127.0.0.1:{self._receiver.port}/"
        pinned = httpx.Request("POST", url, headers=request.headers, content=request.content)
        return await super().handle_async_request(pinned)
