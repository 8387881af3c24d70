"""Addresses that refuse connections. The ports are bound but not listening, so no other program can answer there."""

import atexit
import socket


def closed_address() -> str:
    """Reserve a loopback port until the process exits, and return ``host:port``."""
    reserved = socket.socket()
    reserved.bind(("127.0.0.1", 0))
    atexit.register(reserved.close)
    return f"127.0.0.1:{reserved.getsockname()[1]}"


CLOSED = closed_address()
