"""Creates redis-py connections from a URL."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from functools import cache, partial
from pathlib import Path
from typing import Any, Protocol, Self, cast
from urllib.parse import urlsplit

import redis.asyncio.connection as aconn
import redis.connection as sconn
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import ResponseError
from redis.retry import Retry as SyncRetry

from streammesh.errors import (
    ConfigError,
    InvalidURL,
)
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.credentials import RECHECK_WAIT, Credentials, credentials_for, without_option
from streammesh.store.redis_internals import SharedContext, ThreadResolver, transport_of
from streammesh.store.redis_py_versions import LOG_IN, WITHOUT_SETINFO, socket_defaults
from streammesh.store.server_errors import is_transient
from streammesh.store.tls_alerts import read_alert, was_reset
from streammesh.store.tls_contexts import shared_context
from streammesh.store.topology.topology_url import KINDS, Address, TopologyURL, topology_url
from streammesh.text.text_files import read_text_file

#: The timeout of an ordinary call, in seconds.
CALL_TIMEOUT = 5.0

_ENCODING_HINT = (
    "if the username or password contains a character such as '/', '?', '#' or '[', percent-encode it; otherwise, "
    "check the port, the database number and the options"
)


class URLInFile(str):
    """A URL read from ``file``. Each new connection rereads the credentials from the file, so they can be rotated."""

    file: Path

    @classmethod
    def read(cls, file: Path) -> Self:
        """Read the URL from ``file``. Raises OSError or UnicodeDecodeError."""
        url = cls(read_text_file(file).strip())
        url.file = file
        return url


class Connections(Protocol):
    """A factory for socket or fakeredis connections. ``to`` selects one of the servers that ``topology`` describes."""

    where: str
    is_real_server: bool
    topology: TopologyURL | None
    database: int
    #: The durability level given in the URL, if any.
    durability: str
    #: Whether the URL has ``unconfirmed=wait``.
    waits: bool
    #: Set if a credential provider supplies the username and password.
    credentials: Credentials | None

    def asynchronous(self, name: str, to: Address | None = None) -> Any: ...

    def synchronous(self, name: str, to: Address | None = None, timeout: float = CALL_TIMEOUT) -> Any: ...


class _Handshake:
    """Authenticates and names a new async connection.

    redis-py's ``client_name`` fails on a server without CLIENT, and its ``redis_connect_func`` warns on Python 3.14.
    """

    def __init__(self, name: str, credentials: Credentials | None, **options: Any) -> None:
        super().__init__(**options)
        self._name, self._credentials = name, credentials

    async def on_connect_check_health(self, check_health: bool = True) -> None:
        await self._log_in()

    on_connect = on_connect_check_health

    async def _log_in(self: Any) -> None:
        if self._credentials is not None:
            _set_auth(self, await in_own_thread(partial(self._credentials.fetch, CALL_TIMEOUT - 1)))
        await getattr(super(), LOG_IN)()
        await self.send_command("CLIENT", "SETNAME", self._name, check_health=False)
        try:
            await self.read_response()
        except ResponseError as error:
            if is_transient(error):
                raise


class _UnixConnection(_Handshake, aconn.UnixDomainSocketConnection):
    """A ``unix://`` connection."""


class _TCPConnection(_Handshake, ThreadResolver, aconn.Connection):
    """A ``redis://`` connection."""


class _TLSConnection(_Handshake, ThreadResolver, aconn.SSLConnection):
    """A ``rediss://`` connection."""

    def __init__(self, name: str, credentials: Credentials | None, **options: Any) -> None:
        super().__init__(name, credentials, **options)
        self.ssl_context = shared_context(options)

    async def _log_in(self) -> None:
        try:
            await super()._log_in()
        except RedisConnectionError as error:
            read = partial(read_alert, self.host, self.port, self.ssl_context.get())
            if was_reset(error) and (alert := await in_own_thread(read)):
                raise RedisConnectionError(str(alert)) from alert
            raise

    async def disconnect(self, nowait: bool = False, *args: Any, **more: Any) -> None:
        transport = transport_of(self)
        await super().disconnect(nowait, *args, **more)
        if nowait and transport is not None:
            # Otherwise the socket stays open until the server completes the TLS shutdown, which a dead one never does.
            transport.abort()


class _BlockingTLSConnection(SharedContext, sconn.SSLConnection):
    """A blocking ``rediss://`` connection."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.ssl_context = shared_context(options)


class _Sockets:
    """Creates socket connections. With ``asking``, they go to the sentinels or nodes that report the primaries."""

    is_real_server = True

    def __init__(self, url: str, *, asking: bool = False) -> None:
        self.where = redacted(url)
        self._file, self._asking = url.file if isinstance(url, URLInFile) else None, asking
        given, url = url, for_redis_py(url)
        self.durability = without_option(given, "durability")[1]
        rest, unconfirmed = without_option(given, "unconfirmed")
        self.waits = unconfirmed == "wait"
        if rest != given and not self.waits:
            raise InvalidURL(f"the URL {self.where} cannot be used: write unconfirmed=wait, or remove the option")
        self.topology = topology_url(url)
        url = self._single_server_url(url)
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
                raise ValueError("the database must be a number, as in redis://localhost:6379/0")
            self._async = dict(aconn.parse_url(url))
            self._sync = dict(sconn.parse_url(url))  # type: ignore[no-untyped-call]
            self.synchronous("")
        except (ValueError, TypeError) as error:
            # A parser's error message could quote part of the password.
            cause = (
                _ENCODING_HINT
                if "@" in url
                else re.sub(r".*unexpected keyword argument", "there is no option", str(error))
            )
            raise InvalidURL(f"the URL {self.where} cannot be used: {cause}") from None
        _check_files(self._async, self.where)
        self.database = cast("int", self._async.get("db", 0))
        # Sentinels have separate credentials.
        if not (asking and self.topology and self.topology.kind == "sentinel"):
            self.credentials = credentials_for(given, str(self._async.get("username", "")))

    def _single_server_url(self, url: str) -> str:
        """Return a single-server URL. For Sentinel or Cluster, its host is a placeholder."""
        topology = topology_url(url)
        return (topology.asked if self._asking else topology.servers) if topology else url

    def _credentials_from_file(self) -> dict[str, Any]:
        """Return the current username and password from the URL file, or an empty dict if there is no usable file."""
        try:
            parsed = (
                aconn.parse_url(self._single_server_url(for_redis_py(read_text_file(self._file).strip())))
                if self._file
                else {}
            )
        except (OSError, ValueError, InvalidURL):
            return {}
        return {name: value for name, value in parsed.items() if name in ("username", "password")}

    def _options(self, parsed: dict[str, Any], default: Any, retry: Any) -> Any:
        options = dict(parsed) | self._credentials_from_file()
        kind = options.pop("connection_class", default)
        options |= socket_defaults(options, tls=kind in (aconn.SSLConnection, sconn.SSLConnection))
        options.update(
            WITHOUT_SETINFO,
            protocol=2,
            decode_responses=True,
            encoding_errors="surrogateescape",
            retry=retry,
            socket_timeout=None,
            socket_connect_timeout=CALL_TIMEOUT,
            health_check_interval=0,
        )
        return kind, options

    def asynchronous(self, name: str, to: Address | None = None) -> Any:
        kind, options = self._options(self._async, _TCPConnection, AsyncRetry(NoBackoff(), 0))
        kind = {aconn.SSLConnection: _TLSConnection, aconn.UnixDomainSocketConnection: _UnixConnection}.get(kind, kind)
        return kind(name, self.credentials, **options | _address_options(to))

    def synchronous(self, name: str, to: Address | None = None, timeout: float = CALL_TIMEOUT) -> Any:
        kind, options = self._options(self._sync, sconn.Connection, SyncRetry(NoBackoff(), 0))
        kind = _BlockingTLSConnection if kind is sconn.SSLConnection else kind
        options["redis_connect_func"] = partial(self._handshake_sync, name, timeout)
        return kind(**options | _address_options(to) | {"socket_timeout": timeout, "socket_connect_timeout": timeout})

    def _handshake_sync(self, name: str, timeout: float, connection: Any) -> None:
        """Do the same as `_Handshake` on a blocking connection."""
        if self.credentials is not None:
            _set_auth(connection, self.credentials.fetch(timeout))
        connection.on_connect()
        connection.send_command("CLIENT", "SETNAME", name, check_health=False)
        try:
            connection.read_response()
        except ResponseError as error:
            if is_transient(error):
                raise


def _set_auth(connection: Any, auth: tuple[str, ...]) -> None:
    connection.auth = auth
    connection.username, connection.password = auth if len(auth) == 2 else (None, auth[0])


def is_authenticated(connection: Any, credentials: Credentials | None) -> bool:
    """Return True if `reauthenticate` has nothing to do for an open connection."""
    return credentials is None or (not credentials.stale and credentials.latest == connection.auth)


async def reauthenticate(connection: Any, credentials: Credentials, call: Callable[..., Awaitable[object]]) -> None:
    """Send AUTH with ``call`` if the provider has a new token. Servers cut connections whose token expired."""
    if credentials.stale:
        await in_own_thread(partial(credentials.fetch, RECHECK_WAIT))
    if (auth := credentials.latest) != connection.auth:
        await call("AUTH", *auth)
        connection.auth = auth


def reauthenticate_sync(connection: Any, credentials: Credentials) -> None:
    """Do the same as `reauthenticate` on a blocking connection."""
    if credentials.stale:
        credentials.fetch(RECHECK_WAIT)
    if (auth := credentials.latest) != connection.auth:
        connection.send_command("AUTH", *auth, check_health=False)
        connection.read_response()
        connection.auth = auth


def for_redis_py(url: str) -> str:
    """Return ``url`` without the options that are specific to streammesh."""
    for name in ("durability", "unconfirmed", "credential_provider"):
        url = without_option(url, name)[0]
    return url


def _check_files(options: dict[str, Any], where: str) -> None:
    """Raise InvalidURL if a TLS file is missing. Otherwise the failure would look like an unreachable server."""
    for name in ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile"):
        if options.get(name) and not Path(options[name]).is_file():
            raise InvalidURL(
                f"the URL {where} cannot be used: the file {options[name]} given as {name}= does not exist"
            )


def _address_options(to: Address | None) -> dict[str, Any]:
    return {"host": to[0], "port": to[1]} if to else {}


class _Memory:
    """Creates connections to an in-process fakeredis server. Clients that use the same name share it."""

    is_real_server = False
    topology: TopologyURL | None = None
    database = 0
    durability = ""
    waits = False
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
    """Mask the password and the query values that may be secret, even in a malformed URL."""
    secret, at, host = url.rpartition("@")
    location, mark, query = re.split(r"([?#]|$)", host, maxsplit=1)
    shown = r"(?:(?:db|port)=\d+|durability=[\w:]+|unconfirmed=wait)(?:&|$)"
    host = location + mark + re.sub(rf"(?<![^&])(?!{shown})([^=&]*=)?[^&]+", r"\1***", query)
    if not at:
        return host
    # Everything before the last @ may be a password that was not percent-encoded, even with slashes.
    scheme, userinfo = re.match(r"([\w.+-]*:?/{1,2})?(.*)", secret, re.DOTALL).groups()  # type: ignore[union-attr]
    user, colon, _ = userinfo.partition(":")
    return f"{scheme or ''}{user if colon else ''}{colon}***@{host}"


def connections_for(url: str, *, asking: bool = False) -> Connections:
    """Return a connection factory for ``url``. With ``asking``, it connects to the servers that report primaries."""
    scheme, separator, rest = url.partition("://")
    if not separator:
        suggestion = redacted("redis://" + url)
        raise InvalidURL(
            f"{suggestion.removeprefix('redis://')} is not a server URL; a URL starts with redis://, rediss://, "
            f"unix://, memory:// or embedded://; did you mean {suggestion}?"
        )
    if scheme == "memory":
        return _Memory(rest or "default")
    if scheme in ("redis", "rediss", "unix", *(f"{base}+{kind}" for base in ("redis", "rediss") for kind in KINDS)):
        return _Sockets(url, asking=asking)
    corrections = {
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
    hint = f"; did you mean {corrections[scheme]}://?" if scheme in corrections else ""
    raise InvalidURL(
        f"{scheme}:// is not supported{hint} (supported: redis:// rediss:// unix:// redis+sentinel:// "
        "redis+cluster:// memory:// embedded://)"
    )
