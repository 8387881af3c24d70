"""Makes connections from a URL. With `store` and `server_errors`, the only importer of redis."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Protocol, Self
from urllib.parse import urlsplit

import redis.asyncio.connection as aconn
import redis.connection as sconn
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.exceptions import ResponseError
from redis.retry import Retry as SyncRetry

from streammesh.errors import (
    ConfigError,
    InvalidURL,
)
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.credentials import RECHECK_WAIT, Credentials, credentials_for, without_option
from streammesh.store.server_errors import passing
from streammesh.store.topology.topology_url import KINDS, Address, TopologyURL, topology_url
from streammesh.wire.text_files import read_text_file

__all__ = [
    "CALL_TIMEOUT",
    "Connections",
    "URLInFile",
    "connections_for",
    "for_redis_py",
    "reauthenticate",
    "reauthenticate_sync",
    "redacted",
]


#: How long one ordinary call may take, in seconds.
CALL_TIMEOUT = 5.0

_ENCODE = (
    "port, database or an option is wrong, or user or password hold a character such as / ? # [ that has to be "
    "percent-encoded"
)


class URLInFile(str):
    """A URL as it was in ``file``. User and password are read there anew for each connection: they may change."""

    file: Path

    @classmethod
    def read(cls, file: Path) -> Self:
        """Raises OSError and UnicodeDecodeError."""
        made = cls(read_text_file(file).strip())
        made.file = file
        return made


class Connections(Protocol):
    """How connections are made: over a socket, or to a fakeredis in this process. ``to`` is one of several servers;
    ``topology`` says where those are."""

    where: str
    genuine: bool
    topology: TopologyURL | None
    #: The level of durability that the URL names, if any.
    durability: str
    #: Set if a credential provider supplies the username and password.
    credentials: Credentials | None

    def asynchronous(self, name: str, to: Address | None = None) -> Any: ...

    def synchronous(self, name: str, to: Address | None = None, timeout: float = CALL_TIMEOUT) -> Any: ...


class _Resolved:
    """A connection whose host is looked up in a thread of its own: those of the loop may all be in use by handlers."""

    host: str
    port: int
    _address = ""

    async def _connect(self) -> None:
        failure = OSError(f"{self.host} has no address")
        for address in await self._addresses():
            self._address = address
            try:
                await super()._connect()  # type: ignore[misc]
            except OSError as error:
                failure = error
            else:
                return
        raise failure

    async def _addresses(self) -> Iterable[str]:
        with suppress(ValueError):
            return [str(ip_address(self.host))]
        look_up = partial(socket.getaddrinfo, self.host, self.port, type=socket.SOCK_STREAM)
        async with asyncio.timeout(CALL_TIMEOUT):
            return dict.fromkeys(str(one[4][0]) for one in await in_own_thread(look_up))

    def _connection_arguments(self) -> dict[str, Any]:
        arguments = dict(super()._connection_arguments())  # type: ignore[misc]
        if arguments.get("ssl"):
            # The certificate is for the name.
            arguments["server_hostname"] = self.host
        return {**arguments, "host": self._address}


class _Plain(_Resolved, aconn.Connection):
    """To ``redis://``."""


class _Encrypted(_Resolved, aconn.SSLConnection):
    """To ``rediss://``."""

    async def disconnect(self, nowait: bool = False, *args: Any, **more: Any) -> None:
        writer = self._writer
        await super().disconnect(nowait, *args, **more)
        if nowait and writer is not None:
            # Else the socket stays open until the server has answered the end of TLS, which a lost one never does.
            writer.transport.abort()


class _Sockets:
    """Connections by URL: ``redis://``, ``rediss://``, ``unix://``; to several servers ``redis+sentinel://`` and
    ``redis+cluster://``. With ``asking`` they are for those who know which servers are primaries."""

    genuine = True

    def __init__(self, url: str, *, asking: bool = False) -> None:
        self.where = redacted(url)
        self._file, self._asking = url.file if isinstance(url, URLInFile) else None, asking
        given, url = url, for_redis_py(url)
        self.durability = without_option(given, "durability")[1]
        self.topology = topology_url(url)
        url = self._plain(url)
        self.credentials: Credentials | None = None
        if without_option(url, "ssl_cert_reqs")[1] not in ("", "none", "optional", "required"):
            raise InvalidURL(f"the URL {self.where} cannot be used: ssl_cert_reqs must be required, optional or none")
        try:
            parts = urlsplit(url)
            if "@" in url.partition("?")[0] and "@" not in parts.netloc + (
                parts.path if parts.scheme == "unix" else ""
            ):
                raise ValueError
            if parts.scheme != "unix" and not re.fullmatch(r"(/\d*)?", parts.path):
                raise ValueError("the database is a number, as in redis://localhost:6379/0")
            self._async = dict(aconn.parse_url(url))
            _check_files(self._async)
            self._sync = dict(sconn.parse_url(url))  # type: ignore[no-untyped-call]
            self.synchronous("")
        except (ValueError, TypeError) as error:
            # The error text of a parser may quote half a password.
            cause = (
                _ENCODE if "@" in url else re.sub(r".*unexpected keyword argument", "there is no option", str(error))
            )
            raise InvalidURL(f"the URL {self.where} cannot be used: {cause}") from None
        # Sentinels have separate credentials.
        if not (asking and self.topology and self.topology.kind == "sentinel"):
            self.credentials = credentials_for(given, str(self._async.get("username", "")))

    def _plain(self, url: str) -> str:
        """The URL of one server, whose host is to be replaced where there are several."""
        topology = topology_url(url)
        return (topology.asked if self._asking else topology.servers) if topology else url

    def _renewed(self) -> dict[str, Any]:
        """User and password as the file has them now; nothing where there is no file, or no URL in it."""
        try:
            parsed = (
                aconn.parse_url(self._plain(for_redis_py(read_text_file(self._file).strip()))) if self._file else {}
            )
        except (OSError, ValueError, InvalidURL):
            return {}
        return {name: value for name, value in parsed.items() if name in ("username", "password")}

    def _options(self, parsed: dict[str, Any], default: Any, retry: Any, handshake: Callable[[Any], Any]) -> Any:
        options = dict(parsed) | self._renewed()
        kind = options.pop("connection_class", default)
        options.update(
            protocol=2,
            decode_responses=True,
            encoding_errors="surrogateescape",
            redis_connect_func=handshake,
            # Saves the round trip of CLIENT SETINFO.
            driver_info=None,
            retry=retry,
            socket_timeout=None,
            socket_connect_timeout=CALL_TIMEOUT,
            health_check_interval=0,
        )
        return kind, options

    def asynchronous(self, name: str, to: Address | None = None) -> Any:
        kind, options = self._options(self._async, _Plain, AsyncRetry(NoBackoff(), 0), partial(self._handshake, name))
        return (_Encrypted if kind is aconn.SSLConnection else kind)(**options | _at(to))

    def synchronous(self, name: str, to: Address | None = None, timeout: float = CALL_TIMEOUT) -> Any:
        handshake = partial(self._handshake_sync, name, timeout)
        kind, options = self._options(self._sync, sconn.Connection, SyncRetry(NoBackoff(), 0), handshake)
        return kind(**options | _at(to) | {"socket_timeout": timeout, "socket_connect_timeout": timeout})

    async def _handshake(self, name: str, connection: Any) -> None:
        """Authenticate and name a new connection. redis-py's ``client_name`` would fail on a server without CLIENT."""
        if self.credentials is not None:
            _set_auth(connection, await in_own_thread(partial(self.credentials.fetch, CALL_TIMEOUT - 1)))
        await connection.on_connect_check_health(check_health=False)
        await connection.send_command("CLIENT", "SETNAME", name, check_health=False)
        try:
            await connection.read_response()
        except ResponseError as error:
            if passing(error):
                raise

    def _handshake_sync(self, name: str, timeout: float, connection: Any) -> None:
        if self.credentials is not None:
            _set_auth(connection, self.credentials.fetch(timeout))
        connection.on_connect_check_health(check_health=False)
        connection.send_command("CLIENT", "SETNAME", name, check_health=False)
        try:
            connection.read_response()
        except ResponseError as error:
            if passing(error):
                raise


def _set_auth(connection: Any, words: tuple[str, ...]) -> None:
    connection.auth = words
    connection.username, connection.password = words if len(words) == 2 else (None, words[0])


async def reauthenticate(connection: Any, credentials: Credentials) -> None:
    """Send AUTH on an open connection if the provider has a new token. Servers cut connections whose token expired."""
    if credentials.stale:
        await in_own_thread(partial(credentials.fetch, RECHECK_WAIT))
    if (words := credentials.latest) != connection.auth:
        await connection.send_command("AUTH", *words, check_health=False)
        await connection.read_response()
        connection.auth = words


def reauthenticate_sync(connection: Any, credentials: Credentials) -> None:
    """`reauthenticate` for a blocking connection."""
    if credentials.stale:
        credentials.fetch(RECHECK_WAIT)
    if (words := credentials.latest) != connection.auth:
        connection.send_command("AUTH", *words, check_health=False)
        connection.read_response()
        connection.auth = words


def for_redis_py(url: str) -> str:
    """``url`` without the options that only streammesh knows."""
    return without_option(without_option(url, "durability")[0], "credential_provider")[0]


def _check_files(options: dict[str, Any]) -> None:
    """Raise ValueError for a file that the URL names, and that is not there: else it would look like a lost server."""
    for name in ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile"):
        if options.get(name) and not Path(options[name]).is_file():
            raise ValueError(f"{name} names {options[name]}, and there is no such file")


def _at(to: Address | None) -> dict[str, Any]:
    return {"host": to[0], "port": to[1]} if to else {}


class _Memory:
    """Connections to a fakeredis, which all of this process share by its name."""

    genuine = False
    topology: TopologyURL | None = None
    durability = ""
    credentials: Credentials | None = None

    def __init__(self, name: str) -> None:
        try:
            from fakeredis import FakeAsyncRedis, FakeRedis, FakeServer
        except ImportError:
            raise ConfigError("memory:// needs fakeredis: pip install '/path/to/streammesh[memory]'") from None
        self.where = f"memory://{name}"
        server = _memory_server(name, FakeServer)
        options: dict[str, Any] = {
            "server": server,
            "decode_responses": True,
            "protocol": 2,
            "encoding_errors": "surrogateescape",
        }
        self._async = FakeAsyncRedis(**options)
        self._sync = FakeRedis(**options)

    def asynchronous(self, name: str, to: Address | None = None) -> Any:
        return self._async.connection_pool.make_connection()  # type: ignore[no-untyped-call]

    def synchronous(self, name: str, to: Address | None = None, timeout: float = CALL_TIMEOUT) -> Any:
        return self._sync.connection_pool.make_connection()


@cache
def _memory_server(name: str, make: Callable[[], Any]) -> Any:
    return make()


def redacted(url: str) -> str:
    """``url`` with ``***`` for its password and for everything in its query but database, port and durability;
    also where it is malformed."""
    secret, at, host = url.rpartition("@")
    place, mark, query = re.split(r"([?#]|$)", host, maxsplit=1)
    host = (
        place
        + mark
        + re.sub(r"(?<![^&])(?!(?:db|port)=\d+(?:&|$)|durability=[\w:]+(?:&|$))([^=&]*=)?[^&]+", r"\1***", query)
    )
    if not at:
        return host
    # Everything before the last @ may be a password that was not percent-encoded, even with slashes.
    scheme, who = re.match(r"([\w.+-]*:?/{1,2})?(.*)", secret, re.DOTALL).groups()  # type: ignore[union-attr]
    user, colon, _ = who.partition(":")
    return f"{scheme or ''}{user if colon else ''}{colon}***@{host}"


def connections_for(url: str, *, asking: bool = False) -> Connections:
    """Connections to the servers at ``url``; with ``asking`` to those who know which of them are primaries."""
    scheme, separator, rest = url.partition("://")
    if not separator:
        known = redacted("redis://" + url)
        raise InvalidURL(
            f"{known.removeprefix('redis://')} is no URL of a server, which begins with redis:// rediss:// unix:// "
            f"memory:// or embedded://; did you mean {known}?"
        )
    if scheme == "memory":
        return _Memory(rest or "default")
    if scheme in ("redis", "rediss", "unix", *(f"{one}+{kind}" for one in ("redis", "rediss") for kind in KINDS)):
        return _Sockets(url, asking=asking)
    close = {
        "reds": "redis",
        "rdis": "redis",
        "redis+ssl": "rediss",
        "redis-ssl": "rediss",
        "valkey": "redis",
        "valkeys": "rediss",
        "sentinel": "redis+sentinel",
        "cluster": "redis+cluster",
        "redis-sentinel": "redis+sentinel",
        "redis-cluster": "redis+cluster",
    }
    hint = f"; did you mean {close[scheme]}://?" if scheme in close else ""
    raise InvalidURL(
        f"{scheme}:// is not known{hint} (known: redis:// rediss:// unix:// redis+sentinel:// "
        "redis+cluster:// memory:// embedded://)"
    )
