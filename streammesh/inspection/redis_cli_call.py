"""Builds `redis-cli` commands that connect to a mesh's server."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit


def redis_cli(url: str) -> str:
    """Return the `redis-cli` command for `url` without its password, or an empty string for an in-process mesh."""
    program = "redis-cli" if shutil.which("redis-cli") or not shutil.which("valkey-cli") else "valkey-cli"
    parts = urlsplit(url)
    arguments = [program]
    if parts.scheme == "unix":
        arguments += ["-s", unquote(parts.path)]
        database = parse_qs(parts.query).get("db", ["0"])[0]
    elif parts.scheme in ("redis", "rediss"):
        if parts.hostname and parts.hostname != "localhost":
            arguments += ["-h", parts.hostname]
        if parts.port and parts.port != 6379:
            arguments += ["-p", str(parts.port)]
        arguments += ["--tls"] if parts.scheme == "rediss" else []
        database = parse_qs(parts.query).get("db", [parts.path.strip("/") or "0"])[0]
    else:
        return ""
    if parts.username:
        arguments += ["--user", unquote(parts.username)]
    if database != "0":
        arguments += ["-n", database]
    return shlex.join(arguments)


def redis_auth(url: str) -> str:
    """Return a shell line that sets the password for `redis-cli` without revealing it. Empty if there is no password.

    `streammesh dev --port` stores the password in a file next to its socket.
    """
    parts = urlsplit(url)
    if not parts.password:
        return ""
    password_file = Path(unquote(parts.path)).parent / "password"
    password = (
        f"$(cat {shlex.quote(str(password_file))})" if parts.scheme == "unix" and password_file.is_file() else "…"
    )
    return f"export REDISCLI_AUTH={password}"
