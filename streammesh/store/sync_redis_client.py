"""Creates a plain redis-py client for libraries, such as RQ, that use the mesh's server."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any
from urllib.parse import unquote, urlsplit

from redis import Redis, exceptions
from redis.backoff import ConstantBackoff
from redis.connection import parse_url
from redis.credentials import CredentialProvider
from redis.retry import Retry
from redis.sentinel import Sentinel

from streammesh.errors import Forbidden, InvalidURL
from streammesh.store.connections import CALL_TIMEOUT, URLInFile, for_redis_py, redacted
from streammesh.store.credentials import Credentials, URLWithProvider, credentials_for
from streammesh.store.redis_py_versions import CONNECT_ERROR, socket_defaults
from streammesh.store.topology.topology_url import topology_url

#: The server is unreachable, out of memory or no longer a primary.
_TRANSIENT_ERRORS = [
    exceptions.ConnectionError,
    exceptions.TimeoutError,
    exceptions.OutOfMemoryError,
    exceptions.ReadOnlyError,
]
#: The permissions that RQ needs in addition to an agent's.
_RQ_ACL_RULES = (
    "~rq:* &rq:* +@hash +@list +@set +@sortedset +@stream +@string +@transaction +@pubsub +script|load +expire +ttl "
    "+client|info"
)


class _FileCredentials(CredentialProvider):
    """Rereads the credentials from a URL file, and keeps the previous ones if that fails."""

    def __init__(self, url: URLInFile) -> None:
        self._url = url

    def get_credentials(self) -> Any:
        with suppress(OSError, ValueError):
            self._url = URLInFile.read(self._url.file) or self._url
        parts = urlsplit(self._url)
        password = unquote(parts.password or "")
        return (unquote(parts.username), password) if parts.username else (password,)


class _ProviderCredentials(CredentialProvider):
    """Gives redis-py the credentials of the application's provider."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    def get_credentials(self) -> Any:
        try:
            return self._credentials.fetch(CALL_TIMEOUT)
        except ConnectionError as error:
            raise exceptions.ConnectionError(str(error)) from None


def blocking_client(url: str, *, patient: bool = False) -> Any:
    """Return a blocking, thread-safe client that returns bytes and ignores durability levels.

    With ``patient``, it retries transient errors forever. Raises InvalidURL for unsupported URLs, such as a cluster.
    """
    plain = for_redis_py(url)
    options: dict[str, Any] = {"socket_connect_timeout": CALL_TIMEOUT}
    if patient:
        retry = Retry(ConstantBackoff(0.25), -1, (*_TRANSIENT_ERRORS, CONNECT_ERROR))
        options |= {"retry": retry, "retry_on_error": _TRANSIENT_ERRORS}
    if (credentials := credentials_for(url, unquote(urlsplit(url).username or ""))) is not None:
        options["credential_provider"] = _ProviderCredentials(credentials)
    elif isinstance(url, URLInFile) and urlsplit(url).password:
        options["credential_provider"] = _FileCredentials(url)
    if "credential_provider" in options:
        plain = re.sub(r"(?<=://)[^/]*@", "", plain, count=1)
    topology: Any = topology_url(plain)
    if topology is not None and topology.kind == "sentinel" and not topology.mapped:
        sentinel_options = _options(topology.asked) | {"socket_timeout": CALL_TIMEOUT}
        sentinels: Any = Sentinel
        return sentinels(topology.hosts, sentinel_kwargs=sentinel_options).master_for(
            topology.service, **_options(topology.servers), **options
        )
    if not plain.startswith(("redis://", "rediss://", "unix://")):
        raise InvalidURL(
            f"RQ cannot use {redacted(url)}; RQ supports only redis://, rediss://, unix:// and redis+sentinel:// "
            '(without map=). If you use agent.rq(…), pass a supported URL as url=. If you use isolation="rq", switch '
            'to isolation="process"'
        )
    return Redis.from_url(plain, **options, **_socket_defaults(plain))


def is_passing(error: BaseException) -> bool:
    """Return True if an error from `blocking_client` is transient. A wrong password is not."""
    return isinstance(error, tuple(_TRANSIENT_ERRORS)) and not isinstance(error, exceptions.AuthenticationError)


def _options(url: str) -> dict[str, Any]:
    """Return the connection options in ``url``, without its placeholder host."""
    parsed: dict[str, Any] = parse_url(url)  # type: ignore[no-untyped-call]
    options = {name: value for name, value in parsed.items() if name not in ("host", "port", "connection_class")}
    return options | _socket_defaults(url) | ({"ssl": True} if url.startswith("rediss") else {})


def _socket_defaults(url: str) -> dict[str, Any]:
    return socket_defaults(parse_url(url), tls=url.startswith("rediss"))  # type: ignore[no-untyped-call]


def check_for_rq(url: str, *, workers: bool) -> None:
    """Raise InvalidURL or Forbidden if RQ cannot use the server. Blocks, and ignores an unreachable server.

    With ``workers``, also check what RQ's worker processes need, including Pub/Sub.
    """
    if workers and isinstance(url, URLWithProvider):
        raise InvalidURL(
            'the worker processes of isolation="rq" cannot use a credential provider object; name the provider in the '
            "URL instead, as in ?credential_provider=myapp.auth:provider"
        )
    with blocking_client(url) as client, suppress(exceptions.RedisError):
        try:
            client.pipeline().exists("rq:queues").execute()
            if workers:
                client.publish("rq:pubsub:streammesh", "")
        except exceptions.NoPermissionError:
            raise Forbidden(
                f"the user of {redacted(url)} lacks permissions that RQ needs; add the ACL rules {_RQ_ACL_RULES}. "
                'Alternatively, pass a permitted user\'s URL to agent.rq(url=…), or replace isolation="rq" with '
                'isolation="process"'
            ) from None
