"""A loopback proxy that gives a local server the restrictions of a hosted one."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from queue import SimpleQueue
from typing import Self

import hiredis


class HostedProxy:
    """Forwards to 127.0.0.1:``upstream``.

    Commands that start with one of ``missing``, or have more than ``max_arguments`` words, get "unknown command" and
    are listed in ``rejected``. Replies are delayed by ``delay`` seconds. INFO lacks the fields in ``hidden``.
    """

    def __init__(
        self,
        upstream: int,
        *,
        missing: Iterable[str] = (),
        max_arguments: int = 3999,
        delay: float = 0.0,
        hidden: Iterable[str] = (),
    ) -> None:
        self.missing = list(missing)
        self.rejected: list[str] = []
        self._upstream, self._max_arguments, self._delay = upstream, max_arguments, delay
        self._hidden = [f"\n{field}:".encode() for field in hidden]
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self.port = self._listener.getsockname()[1]
        self.url = f"redis://127.0.0.1:{self.port}/1"

    def __enter__(self) -> Self:
        self._start(self._accept)
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._threads[0].join(1)
        self.close_connections()
        for thread in self._threads[1:]:
            thread.join(5)
        for end in self._sockets:
            end.close()

    def close_connections(self) -> None:
        """Close all connections in an orderly way, as an idle timeout does."""
        _shut(*self._sockets)

    def _start(self, work, *args) -> None:
        thread = threading.Thread(target=work, args=args, daemon=True)
        thread.start()
        self._threads.append(thread)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._sockets.append(client)
                server = socket.create_connection(("127.0.0.1", self._upstream))
                self._sockets.append(server)
                for end in (client, server):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                replies: SimpleQueue[tuple[float, bytes]] = SimpleQueue()
                self._start(self._forward_commands, client, server)
                self._start(self._read_replies, server, replies)
                self._start(self._send_replies, client, replies)

    def _forward_commands(self, client: socket.socket, server: socket.socket) -> None:
        reader = hiredis.Reader()
        with suppress(OSError):
            while data := client.recv(1 << 20):
                reader.feed(data)
                while words := reader.gets():
                    name = b" ".join(words[:2]).decode(errors="replace").upper() + " "
                    if len(words) > self._max_arguments or name.startswith(
                        tuple(f"{prefix} " for prefix in self.missing)
                    ):
                        self.rejected.append(name.strip())
                        # The server produces the error, so that replies stay in order.
                        words = [b"DISABLED"]
                    server.sendall(hiredis.pack_command(tuple(words)))
        _shut(client, server)

    def _read_replies(self, server: socket.socket, replies: SimpleQueue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            while data := server.recv(1 << 20):
                for field in self._hidden:
                    data = data.replace(field, b"\n_" + field[2:])
                replies.put((time.monotonic() + self._delay, data))
        replies.put((0.0, b""))

    def _send_replies(self, client: socket.socket, replies: SimpleQueue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            while (reply := replies.get())[1]:
                time.sleep(max(0.0, reply[0] - time.monotonic()))
                client.sendall(reply[1])
        _shut(client)


def _shut(*ends: socket.socket) -> None:
    for end in ends:
        with suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)
