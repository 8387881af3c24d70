"""Finds the process of an embedded server."""

from __future__ import annotations

from streammesh.store.embedded import Embedded


def pid_of(server: Embedded) -> int | None:
    """Return the server's process ID, or None if it is not running."""
    for line in server._command(b"INFO server\r\n").splitlines():
        if line.startswith(b"process_id:"):
            return int(line.partition(b":")[2])
    return None
