"""Every difference between the supported versions of redis-py, which are 5.2.1 to 8."""

from __future__ import annotations

import inspect
import socket
from collections.abc import Mapping
from typing import Any

from redis import exceptions
from redis.connection import AbstractConnection

MAJOR_VERSIONS = range(5, 9)

#: Saves the round trip of CLIENT SETINFO. The option was renamed during version 7.
WITHOUT_SETINFO: Mapping[str, None] = dict.fromkeys(
    ["driver_info"]
    if "driver_info" in inspect.signature(AbstractConnection).parameters
    else ["lib_name", "lib_version"]
)
#: The method that `connect` calls to log in. Version 5 has only the second.
LOG_IN = "on_connect_check_health" if hasattr(AbstractConnection, "on_connect_check_health") else "on_connect"
#: A retry policy sees this error when a connection fails. Version 8 converts it to its own ConnectionError first.
CONNECT_ERROR = OSError

#: The seconds until the first probe, the seconds between probes, and their number. macOS has the second name.
_KEEPALIVE = {"TCP_KEEPIDLE": 30, "TCP_KEEPALIVE": 30, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
#: The error codes that redis-py removes from a message, by exception class. Later versions keep them in `status_code`.
_REMOVED_CODES = {
    exceptions.AskError: "ASK",
    exceptions.BusyLoadingError: "LOADING",
    exceptions.ClusterCrossSlotError: "CROSSSLOT",
    exceptions.ClusterDownError: "CLUSTERDOWN",
    exceptions.ExecAbortError: "EXECABORT",
    exceptions.MasterDownError: "MASTERDOWN",
    exceptions.MovedError: "MOVED",
    exceptions.NoPermissionError: "NOPERM",
    exceptions.NoScriptError: "NOSCRIPT",
    exceptions.OutOfMemoryError: "OOM",
    exceptions.ReadOnlyError: "READONLY",
    exceptions.TryAgainError: "TRYAGAIN",
}


def socket_defaults(url_options: Mapping[str, Any], *, tls: bool) -> dict[str, Any]:
    """Return the options that give each version the defaults of version 8, unless the URL says otherwise.

    Version 5 does not verify the hostname of a certificate, and no version before 8 detects a silent peer.
    """
    if "path" in url_options:
        return {}
    probes = {getattr(socket, name): value for name, value in _KEEPALIVE.items() if hasattr(socket, name)}
    options = {"socket_keepalive": url_options.get("socket_keepalive", True), "socket_keepalive_options": probes}
    if tls:
        verifies = url_options.get("ssl_cert_reqs") != "none"
        options["ssl_check_hostname"] = verifies and url_options.get("ssl_check_hostname", True)
    if tls and "ssl_certfile" in url_options:
        # Without a key file, older async connections ignore a certificate file that contains its key.
        options["ssl_keyfile"] = url_options.get("ssl_keyfile", url_options["ssl_certfile"])
    return options


async def can_read(connection: Any) -> bool:
    """Return whether an async connection has unread data. The method was renamed in version 8."""
    return bool(await (getattr(connection, "can_read", None) or connection.can_read_destructive)())


def server_message(error: BaseException) -> str:
    """Return the server's message with its error code."""
    code, text = getattr(error, "status_code", None) or _REMOVED_CODES.get(type(error)), str(error)
    return f"{code} {text}" if code and not text.startswith(code) else text


def as_moved(error: BaseException) -> exceptions.MovedError | None:
    """Return the redirect that an error reports, if any. Version 5 raises a plain ResponseError for it."""
    code, _, target = server_message(error).partition(" ")
    is_moved = code == "MOVED" and isinstance(error, exceptions.ResponseError)
    return exceptions.MovedError(target) if is_moved else None
