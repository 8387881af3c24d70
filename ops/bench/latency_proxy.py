"""Puts a local Redis at a distance: ``python latency_proxy.py proxy URL OPTIONS`` prints the URL to use instead.

It uses threads, because an event loop rounds its timers up to whole milliseconds.
"""

from __future__ import annotations

import json
import socket
import sys
import time
from contextlib import suppress
from threading import Thread
from urllib.parse import urlsplit

#: Enough for a whole request, which would otherwise be delayed once for each part.
BUFFER_BYTES = 1 << 20


def forward(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    buffer = memoryview(bytearray(BUFFER_BYTES))
    with suppress(OSError):
        while size := source.recv_into(buffer):
            if delay_s:
                time.sleep(delay_s)
            target.sendall(buffer[:size])
        target.shutdown(socket.SHUT_WR)


def serve(url: str, round_trip_ms: float) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        print(json.dumps(f"redis://127.0.0.1:{listener.getsockname()[1]}/0"), flush=True)
        while True:
            client, _ = listener.accept()
            server = socket.create_connection(("127.0.0.1", urlsplit(url).port or 6379))
            Thread(target=forward, args=(client, server, round_trip_ms / 1000), daemon=True).start()
            Thread(target=forward, args=(server, client, 0.0), daemon=True).start()


if __name__ == "__main__":
    serve(sys.argv[2], **json.loads(sys.argv[3]))
