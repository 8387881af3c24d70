"""redis-py's own client, for other libraries (RQ) that work on the server of a mesh."""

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
from streammesh.store.topology.topology_url import topology_url

__all__ = ["blocking_client", "check_for_rq", "is_passing"]

#: A server that is away, full, or no primary any more.
_PASSING = [exceptions.ConnectionError, exceptions.TimeoutError, exceptions.OutOfMemoryError, exceptions.ReadOnlyError]
#: The rights of RQ beyond those of an agent.
_RULES = (
    "~rq:* &rq:* +@hash +@list +@set +@sortedset +@stream +@string +@transaction +@pubsub +script|load +expire +ttl "
    "+client|info"
)


class _InFile(CredentialProvider):
    """User and password of a URL as its file has them now; else as it had them."""

    def __init__(self, url: URLInFile) -> None:
        self._url = url

    def get_credentials(self) -> Any:
        """For each new connection."""
        with suppress(OSError, ValueError):
            self._url = URLInFile.read(self._url.file) or self._url
        parts = urlsplit(self._url)
        password = unquote(parts.password or "")
        return (unquote(parts.username), password) if parts.username else (password,)


class _FromProvider(CredentialProvider):
    """Gives redis-py the credentials of the application's provider."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    def get_credentials(self) -> Any:
        """For each new connection."""
        try:
            return self._credentials.fetch(CALL_TIMEOUT)
        except ConnectionError as error:
            raise exceptions.ConnectionError(str(error)) from None


def blocking_client(url: str, *, patient: bool = False) -> Any:
    """Blocking, safe to share between threads, in bytes. A ``patient`` one repeats each command for as long as the
    server cannot serve. Its writes wait for no level of durability. Raises InvalidURL, as for a cluster."""
    plain = for_redis_py(url)
    options: dict[str, Any] = {"socket_connect_timeout": CALL_TIMEOUT}
    if patient:
        options |= {"retry": Retry(ConstantBackoff(0.25), -1), "retry_on_error": _PASSING}
    if (credentials := credentials_for(url, unquote(urlsplit(url).username or ""))) is not None:
        options["credential_provider"] = _FromProvider(credentials)
    elif isinstance(url, URLInFile) and urlsplit(url).password:
        options["credential_provider"] = _InFile(url)
    if "credential_provider" in options:
        plain = re.sub(r"(?<=://)[^/]*@", "", plain, count=1)
    topology: Any = topology_url(plain)
    if topology is not None and topology.kind == "sentinel" and not topology.mapped:
        asked = _options(topology.asked) | {"socket_timeout": CALL_TIMEOUT}
        sentinels: Any = Sentinel
        return sentinels(topology.hosts, sentinel_kwargs=asked).master_for(
            topology.service, **_options(topology.servers), **options
        )
    if not plain.startswith(("redis://", "rediss://", "unix://")):
        raise InvalidURL(
            f"RQ cannot work on {redacted(url)}: expected redis:// rediss:// unix://, or redis+sentinel:// without map="
            '; give agent.rq(…) the url= of such a server, and write isolation="process" in place of "rq"'
        )
    return Redis.from_url(plain, **options)


def is_passing(error: BaseException) -> bool:
    """Whether an error of such a client says that its server cannot serve for now. A wrong password does not pass."""
    return isinstance(error, tuple(_PASSING)) and not isinstance(error, exceptions.AuthenticationError)


def _options(url: str) -> dict[str, Any]:
    """Those of a URL whose host is to be replaced."""
    parsed: dict[str, Any] = parse_url(url)  # type: ignore[no-untyped-call]
    options = {name: value for name, value in parsed.items() if name not in ("host", "port", "connection_class")}
    return options | {"ssl": True} if url.startswith("rediss") else options


def check_for_rq(url: str, *, workers: bool) -> None:
    """Raises InvalidURL or Forbidden where RQ could not work there, or its ``workers`` could not, which listen on a
    channel; nothing where the server is away. It blocks."""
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
                f"the user of {redacted(url)} may not do what RQ does; add to its rules {_RULES}, or write "
                'isolation="process" in place of "rq", and give agent.rq(…) the url= of a user who may'
            ) from None
