"""A TCP proxy that cuts the connection at a chosen request, either after forwarding it or halfway through.

    async with Line(port) as line:
        line.lose_reply_to(b"XADD")    # the server executes the command, but the reply is lost
        line.tear(b"XADD")             # the server receives half of the request
        line.hold(); line.release()    # blocks all traffic in between, without closing connections
        line.redirect(port)            # new connections go to another server

Chaos runs use a separate proxy, which injects faults at random.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Self

_CHUNK = 1 << 20


class Line:
    """Listens on a loopback port and forwards to 127.0.0.1:``upstream``. ``cuts`` counts the injected faults."""

    def __init__(self, upstream: int) -> None:
        self._upstream = upstream
        self._lose_reply_words: list[bytes] = []
        self._truncate_words: list[bytes] = []
        self._forwarding = asyncio.Event()
        self._forwarding.set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self.cuts = 0

    @property
    def url(self) -> str:
        assert self._server
        return f"redis://127.0.0.1:{self._server.sockets[0].getsockname()[1]}/0"

    def lose_reply_to(self, word: bytes | str, times: int = 1) -> None:
        """Drop the replies to the next ``times`` requests that contain ``word``, and close their connections."""
        self._lose_reply_words += [word if isinstance(word, bytes) else word.encode()] * times

    def tear(self, word: bytes | str) -> None:
        """Forward half of the next request that contains ``word``, then close its connection."""
        self._truncate_words.append(word if isinstance(word, bytes) else word.encode())

    def hold(self) -> None:
        self._forwarding.clear()

    def release(self) -> None:
        self._forwarding.set()

    def redirect(self, upstream: int) -> None:
        self._upstream = upstream

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._connected, "127.0.0.1", 0)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._server
        self._server.close()
        for work in self._tasks:
            work.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            server_reader, server_writer = await asyncio.open_connection("127.0.0.1", self._upstream)
        except OSError:
            writer.transport.abort()
            return
        lost = asyncio.Event()
        work = asyncio.gather(
            self._forward_requests(reader, server_writer, lost), self._forward_replies(server_reader, writer, lost)
        )
        task = asyncio.create_task(self._close_when_done(work, writer, server_writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _close_when_done(self, work: asyncio.Future[tuple[None, None]], *sides: asyncio.StreamWriter) -> None:
        try:
            with contextlib.suppress(OSError, EOFError):
                await work
        finally:
            for side in sides:
                side.transport.abort()

    async def _forward_requests(
        self, reader: asyncio.StreamReader, server_writer: asyncio.StreamWriter, lost: asyncio.Event
    ) -> None:
        while chunk := await reader.read(_CHUNK):
            await self._forwarding.wait()
            torn = next((word for word in self._truncate_words if word in chunk), None)
            if torn is not None:
                self._truncate_words.remove(torn)
                self.cuts += 1
                server_writer.write(chunk[: len(chunk) // 2])
                await server_writer.drain()
                server_writer.close()
                raise EOFError
            matched = next((word for word in self._lose_reply_words if word in chunk), None)
            # Pipelined requests share one cut, even if they arrive in separate chunks.
            if matched is not None and not lost.is_set():
                self._lose_reply_words.remove(matched)
                lost.set()
            server_writer.write(chunk)
            await server_writer.drain()
        raise EOFError

    async def _forward_replies(
        self, server_reader: asyncio.StreamReader, writer: asyncio.StreamWriter, lost: asyncio.Event
    ) -> None:
        while chunk := await server_reader.read(_CHUNK):
            await self._forwarding.wait()
            if lost.is_set():
                self.cuts += 1
                raise EOFError
            writer.write(chunk)
            await writer.drain()
        raise EOFError
