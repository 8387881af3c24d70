"""A loopback proxy with a limited bandwidth, which all of its connections share."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Any, Self

UP, DOWN = 0, 1


class SlowLink:
    """Forwards ``rate`` bytes per second in each direction between its ``url`` and 127.0.0.1:``upstream``.

    ``carried`` counts the bytes by direction.
    """

    def __init__(self, upstream: int, rate: float) -> None:
        self.carried = [0, 0]
        self._upstream, self._rate = upstream, rate
        self._free_at = [0.0, 0.0]
        self._writers: list[asyncio.StreamWriter] = []
        self._tasks: list[Any] = []

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"redis://127.0.0.1:{self._server.sockets[0].getsockname()[1]}/1"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.gather(*self._tasks)

    async def _serve(self, client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        self._tasks.append(asyncio.current_task())
        self._writers.append(to_client)
        server, to_server = await asyncio.open_connection("127.0.0.1", self._upstream)
        await asyncio.gather(self._copy(client, to_server, UP), self._copy(server, to_client, DOWN))

    async def _copy(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, way: int) -> None:
        with suppress(OSError):
            while (data := await source.read(16_384)) and not sink.is_closing():
                # Catch up after a late wake-up, so that a busy machine does not lower the rate.
                self._free_at[way] = max(self._free_at[way], time.monotonic() - 0.05) + len(data) / self._rate
                await asyncio.sleep(self._free_at[way] - time.monotonic())
                self.carried[way] += len(data)
                if not sink.is_closing():
                    sink.write(data)
        sink.close()
