"""Finds out why a TLS server reset a new connection.

In TLS 1.3, the client finishes its handshake before the server has checked the client's certificate. If the server
rejects it, the client's first write fails with a reset, and the alert that gives the reason is lost.
"""

from __future__ import annotations

import socket
import ssl

WAIT_S = 1.0


def was_reset(error: BaseException | None) -> bool:
    """Return True if the error was caused by a reset connection."""
    while error is not None and not isinstance(error, ConnectionResetError | BrokenPipeError):
        error = error.__cause__ or error.__context__
    return error is not None


def read_alert(host: str, port: int, context: ssl.SSLContext) -> ssl.SSLError | None:
    """Connect again and read without writing. Return the server's alert, if it sends one. This call blocks."""
    try:
        with (
            socket.create_connection((host, port), WAIT_S) as plain,
            context.wrap_socket(plain, server_hostname=host) as secured,
        ):
            secured.recv(1)
    except OSError as error:
        return error if isinstance(error, ssl.SSLError) and "_ALERT_" in str(error) else None
    return None
