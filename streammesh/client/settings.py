"""The server's address and how a process uses it: read once, at the start, and passed on."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from streammesh.errors import ConfigError
from streammesh.store.connections import URLInFile
from streammesh.wire.text_files import describe_read_error

__all__ = [
    "DEFAULT_EMBEDDED",
    "Settings",
    "from_env",
]


#: Where the embedded server keeps its data when no URL is given.
DEFAULT_EMBEDDED = "embedded://.streammesh"
#: The words of a variable that say no.
NO = ("0", "no", "false", "off")


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings with which a process finds its mesh."""

    url: str = DEFAULT_EMBEDDED
    namespace: str = "mesh"
    #: Whether no server was named, so that ``url`` is the embedded one.
    implied: bool = False
    #: Whether the embedded server may be used where no server is named.
    embedded: bool = True
    #: Whether there are spans for OpenTelemetry.
    tracing: bool = False
    #: Whether a server that may evict keys is accepted.
    unsafe: bool = False

    def server(self, url: str | None = None) -> str:
        """``url``, else the environment's, else the embedded one. Raises ConfigError where the embedded one is
        refused."""
        if not url and self.implied and not self.embedded:
            raise ConfigError(
                "no server is named, and STREAMMESH_EMBEDDED=0 refuses one of its own for this process; "
                "set STREAMMESH_REDIS_URL=redis://HOST:6379, or give a URL (Mesh.connect(url), --url)"
            )
        return url or self.url


def from_env(environ: Mapping[str, str] | None = None) -> Settings:
    """Settings from ``STREAMMESH_REDIS_URL`` (or ``REDIS_URL``) and ``STREAMMESH_NAMESPACE``.

    ``STREAMMESH_REDIS_URL_FILE`` names a file that holds the URL, for container secrets; ``STREAMMESH_EMBEDDED=0``
    refuses the embedded server where no URL is given; ``STREAMMESH_TRACING=1`` asks for spans. The environment is the
    process's own unless another one is given.
    """
    environ = os.environ if environ is None else environ
    url = (
        environ.get("STREAMMESH_REDIS_URL") or _secret(environ, "STREAMMESH_REDIS_URL_FILE") or environ.get("REDIS_URL")
    )
    return Settings(
        url=url or DEFAULT_EMBEDDED,
        namespace=environ.get("STREAMMESH_NAMESPACE") or "mesh",
        implied=not url,
        embedded=environ.get("STREAMMESH_EMBEDDED", "1").strip().lower() not in NO,
        unsafe=(environ.get("STREAMMESH_UNSAFE") or "0").strip().lower() not in NO,
        tracing=(environ.get("STREAMMESH_TRACING") or "0").strip().lower() not in NO,
    )


def _secret(environ: Mapping[str, str], name: str) -> str:
    path = environ.get(name)
    if not path:
        return ""
    try:
        return URLInFile.read(Path(path))
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{name} names {path}, which cannot be read: {describe_read_error(error)}") from None
