"""Shares one TLS context among the connections with the same options.

Building a context loads the system's certificates. That blocks the event loop, and the copy stays in memory.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from redis.asyncio.connection import RedisSSLContext, SSLConnection

_FILE_OPTIONS = ("ssl_ca_certs", "ssl_ca_path", "ssl_certfile", "ssl_keyfile")


def shared_context(options: Mapping[str, Any]) -> RedisSSLContext:
    """Return the lazy context for a connection's ``options``. It is replaced when a certificate file changes.

    Raises TypeError for an option that this version of redis-py does not have.
    """
    settings = {name: value for name, value in options.items() if name.startswith("ssl_")}
    system = ssl.get_default_verify_paths()
    files = (*map(settings.get, _FILE_OPTIONS), system.cafile, system.capath)
    hashable = ((name, tuple(value) if isinstance(value, list) else value) for name, value in settings.items())
    return _context(frozenset(hashable), tuple(map(_version_of, files)))


@lru_cache(8)
def _context(settings: frozenset[tuple[str, Any]], file_versions: object) -> RedisSSLContext:
    return SSLConnection(**dict(settings)).ssl_context


def _version_of(path: str | None) -> tuple[int, ...]:
    try:
        found = os.stat(path or "")
    except OSError:
        return ()
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
