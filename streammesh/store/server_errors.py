"""Translates a server's refusal: which error of ours it is, and whether it is temporary."""

from __future__ import annotations

import errno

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
from streammesh.store.server_fitness import inability
from streammesh.store.tls_errors import tls_mistake

__all__ = [
    "StoodStill",
    "forbidden",
    "meaning",
    "outdated",
    "passing",
    "unknown_command",
]


class StoodStill(TimeoutError):
    """The event loop did nothing for so long that the time of a call was over: the server may have answered."""


#: How a reply begins that says: this server is not the one to ask. It became a replica, has lost its primary, loads its
#: data, or does not hold the slot. A new connection may lead to the right one; this one never will.
_OUTDATED = ("READONLY", "MASTERDOWN", "LOADING", "MOVED", "UNBLOCKED force unblock")

#: How a server's reply begins when it cannot serve now but may soon; the rest of the text differs between servers. ASK
#: and TRYAGAIN are said of a slot that is half moved. Who follows ASK runs scripts on half of their keys: so it is
#: waited for.
_PASSING = (
    *_OUTDATED,
    "BUSY ",
    "NOREPLICAS",
    "MISCONF",
    "CLUSTERDOWN",
    "TRYAGAIN",
    "ASK",
    "ERR max number of clients",
)

#: The texts of a missing right within a script: Redis 7.0, then later ones and Valkey.
_FORBIDDEN = ("The user executing the script can't", "ACL failure in script")


def _said(error: BaseException) -> str:
    """The server's text, with its first word, which redis-py removes where it has a class for it."""
    code, text = getattr(error, "status_code", None), str(error)
    return f"{code} {text}" if code and not text.startswith(code) else text


def meaning(error: BaseException, where: str) -> MeshError:
    """The error of ours for a redis-py error, with cause and cure."""
    said = _said(error)
    if isinstance(error, DataError):
        # redis-py refused it before anything was sent.
        return InvalidPayload(f"one of the arguments can be no id, name, text or number: {said} Nothing was sent")
    if isinstance(error, ResponseError) and said.startswith(("OOM", "server:OOM")):
        return ServerFull(
            f"the server at {where} is out of memory and refused the write; raise maxmemory or finish waiting work"
        )
    if forbidden(error):
        return Forbidden(f"the server at {where} refuses this user a right: {said}; see the ACL (ACL GETUSER)")
    if isinstance(error, AuthenticationError) or said.startswith(("NOAUTH", "WRONGPASS")):
        return ConfigError(
            f"the server at {where} refuses this user: {said}; check user and password in the URL, and the ACL"
        )
    if said.startswith("MISCONF"):
        return StoreUnavailable(
            f"the server at {where} cannot write to its disk and refuses writes: make room there, and look at its log "
            f"({said})"
        )
    if said.startswith("ASK "):
        slot = said.split()[1]
        return StoreUnavailable(
            f"slot {slot} of the cluster at {where} is half moved, and waited for; end its move, or give it up: "
            f"CLUSTER SETSLOT {slot} STABLE on both servers ({said})"
        )
    if said.startswith(_PASSING):
        return StoreUnavailable(f"the server at {where} refuses for now: {said}")
    if _no_file_left(error):
        return StoreUnavailable(
            f"no connection to the server at {where}: this process has as many files open as it may; close what it "
            "leaves open (see /proc/PID/fd), or raise its limit (ulimit -n)"
        )
    if isinstance(error, ResponseError) and (why := inability(said)):
        return ServerUnfit(
            f"the server at {where} cannot run the scripts of a mesh: {why}; Redis 7.0 or Valkey 8 is needed ({said})"
        )
    if mistake := tls_mistake(error):
        return ConfigError(f"no connection to the server at {where}: {mistake}")
    if isinstance(error, ProviderFailed):
        return StoreUnavailable(
            f"cannot log in to the server at {where}: {error}; call its get_credentials() yourself to see why"
        )
    if isinstance(error, StoodStill):
        return StoreUnavailable(
            f"the answer of the server at {where} was not read in time: this process {error}; code in an async def "
            "does that if it blocks, as time.sleep and requests.get do: write it as a plain def"
        )
    if isinstance(error, RedisConnectionError | RedisTimeoutError | OSError | TimeoutError):
        # A port with TLS resets a plain connection, and one without never answers a greeting in TLS.
        other = "rediss://" if "reset by peer" in said and where.startswith("redis:") else ""
        other = "redis://" if isinstance(error, TimeoutError) and where.startswith("rediss:") else other
        hint = f" Or is that port one for {other}?" if other else ""
        return StoreUnavailable(
            f"no answer from the server at {where}: {said.rstrip('.') or type(error).__name__}; is it running?{hint}"
        )
    return MeshError(f"the server at {where} answered: {said}")


def _no_file_left(error: BaseException | None) -> bool:
    """Whether it is this process that can open no connection, and not the server."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
            return True
        error = error.__cause__ or error.__context__
    return False


def forbidden(error: BaseException) -> bool:
    """Whether the user lacks a right; within a script the servers say it in other words."""
    said = _said(error)
    return said.startswith("NOPERM") or any(word in said for word in _FORBIDDEN)


def unknown_command(error: BaseException) -> bool:
    """Whether the server lacks the command, or its operator has disabled it."""
    return str(error).lower().removeprefix("err ").startswith(("unknown command", "unknown subcommand"))


def outdated(error: BaseException) -> bool:
    """Whether the connection leads to a server that is not, or no longer, the one to ask."""
    return isinstance(error, ResponseError) and _said(error).startswith(_OUTDATED)


def passing(error: BaseException) -> bool:
    if isinstance(error, AuthenticationError) or tls_mistake(error):
        return False
    if isinstance(error, RedisConnectionError | RedisTimeoutError | OSError | TimeoutError):
        return True
    return isinstance(error, ResponseError) and _said(error).startswith(_PASSING)
