"""The redis-cli call that reaches the server of a mesh, for people who look by hand."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit


def redis_cli(url: str) -> str:
    """The redis-cli call that reaches the server at ``url``; '' for a mesh inside a process.
    The password is left out.
    """
    program = "redis-cli" if shutil.which("redis-cli") or not shutil.which("valkey-cli") else "valkey-cli"
    parts = urlsplit(url)
    words = [program]
    if parts.scheme == "unix":
        words += ["-s", unquote(parts.path)]
        database = parse_qs(parts.query).get("db", ["0"])[0]
    elif parts.scheme in ("redis", "rediss"):
        if parts.hostname and parts.hostname != "localhost":
            words += ["-h", parts.hostname]
        if parts.port and parts.port != 6379:
            words += ["-p", str(parts.port)]
        words += ["--tls"] if parts.scheme == "rediss" else []
        database = parse_qs(parts.query).get("db", [parts.path.strip("/") or "0"])[0]
    else:
        return ""
    if parts.username:
        words += ["--user", unquote(parts.username)]
    if database != "0":
        words += ["-n", database]
    return shlex.join(words)


def redis_auth(url: str) -> str:
    """The line of a shell that tells redis-cli the password, which its call leaves out; '' for a server without one.
    A server of `streammesh dev --port` keeps it in a file beside its socket."""
    parts = urlsplit(url)
    if not parts.password:
        return ""
    kept = Path(unquote(parts.path)).parent / "password"
    said = f"$(cat {shlex.quote(str(kept))})" if parts.scheme == "unix" and kept.is_file() else "…"
    return f"export REDISCLI_AUTH={said}"
