"""Classifies redis-py errors and translates them to streammesh errors."""

from __future__ import annotations

import errno
import re
import ssl

from redis.exceptions import AuthenticationError, DataError, ResponseError
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import TimeoutError as RedisTimeoutError

from streammesh.errors import (
    ConfigError,
    Forbidden,
    InvalidPayload,
    MeshError,
    ServerFull,
    ServerUnfit,
    StoreUnavailable,
)
from streammesh.store.credentials import ProviderFailed
from streammesh.store.redis_py_versions import server_message
from streammesh.store.server_fitness import script_incompatibility


class LoopBlocked(TimeoutError):
    """The call timed out because the event loop was blocked. The server may have answered in time."""


#: Errors that only a new connection can fix: the server became a replica, lost its primary, is loading its data or does
#: not hold the slot.
_WRONG_SERVER_PREFIXES = ("READONLY", "MASTERDOWN", "LOADING", "MOVED", "UNBLOCKED force unblock")

#: Errors that a retry can fix. Only prefixes are stable across servers. ASK and TRYAGAIN mean that a slot is migrating.
#: Following ASK would run a script on only some of its keys, so the call waits for the migration instead.
_TRANSIENT_PREFIXES = (
    *_WRONG_SERVER_PREFIXES,
    "BUSY ",
    "NOREPLICAS",
    "MISCONF",
    "CLUSTERDOWN",
    "TRYAGAIN",
    "ASK",
    "ERR max number of clients",
)

#: ACL failures inside a script, as reported by Redis 7.0 and by later versions and Valkey.
_FORBIDDEN = ("The user executing the script can't", "ACL failure in script")

_WRONG_HOST = (
    "its certificate does not match the hostname in the URL: use the certificate's hostname, or set "
    "ssl_check_hostname=false"
)
_CONNECTION_LIMIT_FIX = "raise maxclients, choose a plan with more connections, or run fewer processes"
#: Part of an OpenSSL message -> the cause and the fix.
_TLS_HINTS = {
    "not valid for": _WRONG_HOST,
    "Hostname mismatch": _WRONG_HOST,
    "has expired": "its certificate has expired: renew it",
    "CERTIFICATE_VERIFY_FAILED": "its certificate is not signed by an authority that this machine trusts: add "
    "ssl_ca_certs=/path/ca.crt to the URL. If your provider publishes no CA file, ssl_cert_reqs=none turns the check "
    "off, but then anyone on the network path can impersonate the server",
    "CERTIFICATE_REQUIRED": "it requires a client certificate: add ssl_certfile=…&ssl_keyfile=… to the URL",
    "UNKNOWN_CA": "it does not trust the client's certificate (ssl_certfile): have it signed by the server's authority",
    "KEY_VALUES_MISMATCH": "ssl_certfile and ssl_keyfile in the URL do not match",
    "WRONG_VERSION_NUMBER": "it does not use TLS on this port: use redis://, or its TLS port",
}


def translate_error(error: BaseException, where: str) -> MeshError:
    """Translate a redis-py error to a MeshError that gives the cause and the fix."""
    message = server_message(error)
    if isinstance(error, DataError):
        # redis-py rejected it before sending anything.
        return InvalidPayload(f"an argument is not a valid ID, name, string or number: {message} Nothing was sent")
    if out_of_memory(error):
        return ServerFull(
            f"the server at {where} is out of memory and refused the write; raise maxmemory or finish waiting work"
        )
    if forbidden(error):
        return Forbidden(f"the server at {where} denied a permission: {message}; check the ACL (ACL GETUSER)")
    if isinstance(error, AuthenticationError) or message.startswith(("NOAUTH", "WRONGPASS")):
        return ConfigError(
            f"the server at {where} rejected the login: {message}; check the username and password in the URL, and "
            "the ACL"
        )
    # Older versions of redis-py remove the error code.
    if message.startswith((*_TRANSIENT_PREFIXES, "max number of clients")):
        return _temporary_refusal(where, message)
    if _out_of_descriptors(error):
        return StoreUnavailable(
            f"no connection to the server at {where}: this process has too many open files; look for a leak in "
            "/proc/PID/fd, or raise the limit (ulimit -n)"
        )
    if isinstance(error, ResponseError) and (reason := script_incompatibility(message)):
        return ServerUnfit(
            f"the server at {where} cannot run streammesh's scripts: {reason}; Redis 7.0 or Valkey 8 is needed "
            f"({message})"
        )
    if mistake := _tls_mistake(error):
        return ConfigError(f"no connection to the server at {where}: {_announced_address(message, where) or mistake}")
    if isinstance(error, ProviderFailed):
        return StoreUnavailable(
            f"cannot log in to the server at {where}: {error}; call its get_credentials() yourself to see why"
        )
    if isinstance(error, LoopBlocked):
        return StoreUnavailable(
            f"the reply from the server at {where} was not read in time: the event loop {error}. Blocking calls such "
            "as time.sleep or requests.get in an async def cause this; use a plain def instead"
        )
    if isinstance(error, RedisConnectionError | RedisTimeoutError | OSError | TimeoutError):
        return _no_answer(error, where, message)
    return MeshError(f"the server at {where} answered: {message}")


def _temporary_refusal(where: str, message: str) -> StoreUnavailable:
    if message.startswith("MISCONF"):
        return StoreUnavailable(
            f"the server at {where} cannot write to its disk and refuses writes; free disk space and check its log "
            f"({message})"
        )
    if message.startswith("ASK "):
        slot = message.split()[1]
        # `streammesh doctor` matches on "half moved".
        return StoreUnavailable(
            f"slot {slot} of the cluster at {where} is half moved; wait for the migration to end, or finish an "
            f"interrupted one with `redis-cli --cluster fix`. Aborting it loses the keys that have moved ({message})"
        )
    hint = f"; it is at its connection limit: {_CONNECTION_LIMIT_FIX}" if "max number of clients" in message else ""
    return StoreUnavailable(f"the server at {where} is temporarily refusing commands: {message}{hint}")


def _no_answer(error: BaseException, where: str, message: str) -> StoreUnavailable:
    if "The first error was: " in message and ("connection limit" in message or "is it running?" in message):
        # The error of a sentinel or node has its advice already.
        return StoreUnavailable(f"no answer from the server at {where}: {message}")
    # A TLS port resets a plain connection, and a plain port never answers a TLS handshake.
    other = "rediss://" if "reset by peer" in message and where.startswith("redis:") else ""
    other = "redis://" if isinstance(error, TimeoutError) and where.startswith("rediss:") else other
    hint = f" Or does that port expect {other}?" if other else ""
    if where.startswith("rediss") and "connecting to" in message and _closed_by_server(error):
        # Redis cannot send its error before the TLS handshake, so it just closes the connection.
        hint = f" It closed the new connection, as it does at its connection limit: {_CONNECTION_LIMIT_FIX}"
    return StoreUnavailable(
        f"no answer from the server at {where}: {message.rstrip('.') or type(error).__name__}; is it running?{hint}"
    )


def _closed_by_server(error: BaseException) -> bool:
    return isinstance(error.__cause__ or error.__context__, ConnectionResetError | BrokenPipeError | ssl.SSLEOFError)


def _announced_address(message: str, where: str) -> str:
    """Return the cause and fix if a certificate lacks an address that came from the cluster or the sentinels."""
    found = re.search(r"not valid for '([^']+)'", message)
    if not found or not where.startswith(("rediss+cluster:", "rediss+sentinel:")):
        return ""
    hosts = re.split(r"[/?]", where.partition("://")[2].rpartition("@")[2])[0].split(",")
    if found[1] in (re.sub(r":\d+$", "", host).strip("[]") for host in hosts):
        return ""
    return (
        f"a server is announced as {found[1]}, which its certificate does not name: have the servers announce their "
        f"hostnames, or add map={found[1]}:PORT>HOSTNAME:PORT to the URL for each. ssl_check_hostname=false also "
        "works, but accepts any certificate from a trusted authority"
    )


def _tls_mistake(error: BaseException) -> str:
    """Return the cause and fix if the error comes from a wrong certificate, key or port. Otherwise return ''."""
    found: BaseException | None = error
    while found is not None and not isinstance(found, ssl.SSLError):
        found = found.__cause__ or found.__context__
    message = str(found) if found is not None else ""
    return next((hint for fragment, hint in _TLS_HINTS.items() if fragment in message), "")


def _out_of_descriptors(error: BaseException | None) -> bool:
    """Return True if the error was caused by running out of file descriptors."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
            return True
        error = error.__cause__ or error.__context__
    return False


def out_of_memory(error: BaseException) -> bool:
    """Return True if a full server has refused the call."""
    return isinstance(error, ResponseError) and server_message(error).startswith(("OOM", "server:OOM"))


def forbidden(error: BaseException) -> bool:
    """Return True for a permission error, including one raised inside a script."""
    message = server_message(error)
    return message.startswith("NOPERM") or any(text in message for text in _FORBIDDEN)


def unknown_command(error: BaseException) -> bool:
    """Return True if the server lacks the command or has it disabled."""
    return str(error).lower().removeprefix("err ").startswith(("unknown command", "unknown subcommand"))


def is_wrong_server(error: BaseException) -> bool:
    """Return True if the connection leads to a server that cannot serve the key."""
    return isinstance(error, ResponseError) and server_message(error).startswith(_WRONG_SERVER_PREFIXES)


def is_transient(error: BaseException) -> bool:
    """Return True if retrying the call may succeed."""
    if isinstance(error, AuthenticationError) or _tls_mistake(error):
        return False
    if isinstance(error, RedisConnectionError | RedisTimeoutError | OSError | TimeoutError):
        return True
    return isinstance(error, ResponseError) and server_message(error).startswith(_TRANSIENT_PREFIXES)
