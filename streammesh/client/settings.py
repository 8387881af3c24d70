"""Connection settings, read once from the environment."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from streammesh.errors import ConfigError
from streammesh.text.text_files import describe_read_error

#: The URL that is used when none is configured.
DEFAULT_EMBEDDED = "embedded://.streammesh"
_FALSE_VALUES = ("0", "no", "false", "off")
_TRUE_VALUES = ("1", "yes", "true", "on")


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings that a process uses to connect to its mesh."""

    url: str = DEFAULT_EMBEDDED
    namespace: str = "mesh"
    #: True if no URL was configured, so ``url`` is the default.
    implied: bool = False
    #: Whether to fall back to the embedded server if no URL is configured.
    embedded: bool = True
    #: Whether that fallback may start the server. Otherwise it only joins one that is in use.
    starts_embedded: bool = False
    #: Whether to create OpenTelemetry spans.
    tracing: bool = False
    #: Whether to accept a server that may evict keys or has no append-only file.
    unsafe: bool = False
    #: Whether the default log handler prints JSON.
    json_logs: bool = False
    #: The URL of the external storage, or '' if there is none.
    storage: str = field(default="", repr=False)

    def server(self, url: str | None = None) -> str:
        """Return ``url`` or the configured URL. Raises ConfigError if that needs the disabled embedded server."""
        if not url and self.implied and not self.embedded:
            raise ConfigError(
                "no Redis URL is configured, and STREAMMESH_EMBEDDED=0 disables the embedded server; "
                "set STREAMMESH_REDIS_URL=redis://HOST:6379, or pass a URL to Mesh.connect() or --url"
            )
        return url or self.url

    def storage_for(self, url: str) -> str:
        """Return the storage for the mesh at ``url``. An in-memory mesh must not use the storage of a real mesh."""
        return "" if url.startswith("memory://") else self.storage


def from_env(environ: Mapping[str, str] | None = None) -> Settings:
    """Read the settings from ``environ``, which defaults to the process environment.

    The URL comes from ``STREAMMESH_REDIS_URL``, the file named by ``STREAMMESH_REDIS_URL_FILE`` (for container
    secrets) or ``REDIS_URL``, in that order.
    """
    environ = os.environ if environ is None else environ
    url = (
        environ.get("STREAMMESH_REDIS_URL")
        or _read_url_file(environ, "STREAMMESH_REDIS_URL_FILE")
        or environ.get("REDIS_URL")
    )
    return Settings(
        url=url or DEFAULT_EMBEDDED,
        namespace=environ.get("STREAMMESH_NAMESPACE") or "mesh",
        implied=not url,
        embedded=_switch(environ, "STREAMMESH_EMBEDDED", default=True),
        starts_embedded=_switch(environ, "STREAMMESH_EMBEDDED"),
        unsafe=_switch(environ, "STREAMMESH_UNSAFE"),
        tracing=_switch(environ, "STREAMMESH_TRACING"),
        json_logs=environ.get("STREAMMESH_LOG_FORMAT") == "json",
        storage=environ.get("STREAMMESH_STORAGE_URL", ""),
    )


def wants_json_logs() -> bool:
    """Return whether the default log handler prints JSON. Invalid settings are reported when a client connects."""
    try:
        return from_env().json_logs
    except ConfigError:
        return False


def _switch(environ: Mapping[str, str], name: str, *, default: bool = False) -> bool:
    value = environ.get(name, "").strip().lower()
    if value and value not in (*_TRUE_VALUES, *_FALSE_VALUES):
        raise ConfigError(
            f"invalid environment variable {name}={environ[name]!r:.40}: expected 1, true, yes or on, or else 0, "
            "false, no or off, without quotes"
        )
    return value in _TRUE_VALUES if value else default


def _read_url_file(environ: Mapping[str, str], name: str) -> str:
    path = environ.get(name)
    if not path:
        return ""
    from streammesh.store.connections import URLInFile

    try:
        url = URLInFile.read(Path(path))
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(
            f"the file {path}, which the environment variable {name} points to, cannot be read: "
            f"{describe_read_error(error)}"
        ) from None
    if not url:
        raise ConfigError(
            f"the file {path}, which the environment variable {name} points to, is empty; write the Redis URL to the "
            "file, or unset the variable"
        )
    return url
