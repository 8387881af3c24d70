"""Parses ``redis+sentinel://host,host/service`` and ``redis+cluster://host,host`` URLs, and their ``rediss`` forms."""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import parse_qsl, quote, urlencode

from streammesh.errors import InvalidURL

#: A server's host and port.
Address = tuple[str, int]

#: Scheme suffix -> default port.
KINDS = {"sentinel": 26379, "cluster": 6379}
_SENTINEL_OPTIONS = ("sentinel_username", "sentinel_password", "sentinel_ssl")


@dataclass(frozen=True, slots=True, repr=False)
class TopologyURL:
    """A parsed Sentinel or Cluster URL. ``hosts`` are the sentinels or the seed nodes.

    ``servers`` is the URL for data connections, and ``asked`` is the URL for discovery. Both have a placeholder host.
    ``mapped`` translates announced addresses to reachable ones.
    """

    kind: str
    hosts: tuple[Address, ...]
    service: str
    servers: str
    asked: str
    mapped: dict[Address, Address]

    def reached(self, host: str, port: int) -> Address:
        """Return the reachable address of a server that announces ``host`` and ``port``."""
        return self.mapped.get((host, port), (host, port))


def topology_url(url: str) -> TopologyURL | None:
    """Parse ``url``, or return None if it names a single server. Raises InvalidURL, which never quotes a secret."""
    scheme, _, rest = url.partition("://")
    scheme, _, kind = scheme.partition("+")
    if scheme not in ("redis", "rediss") or kind not in KINDS:
        return None
    rest, _, query = rest.partition("?")
    user, at, rest = rest.rpartition("@")
    listed, _, path = rest.partition("/")
    hosts = tuple(_address(host, KINDS[kind]) for host in listed.split(","))
    service, _, database = path.partition("/") if kind == "sentinel" else ("", "", path)
    if kind == "sentinel" and not service:
        raise InvalidURL(
            "the URL names no service; add the name under which the sentinels monitor the primary, as in "
            "redis+sentinel://host:26379/mymaster"
        )
    if database and not database.isdecimal():
        raise InvalidURL(f"the database {database!r} is not a number; expected {_example_url(kind)}")
    options = parse_qsl(query, keep_blank_values=True)
    sentinel_options = {name: value for name, value in options if name in _SENTINEL_OPTIONS}
    if sentinel_options and kind != "sentinel":
        raise InvalidURL(f"{min(sentinel_options)} is an option of redis+sentinel:// only; remove it from this URL")
    plain = [(name, value) for name, value in options if name not in (*_SENTINEL_OPTIONS, "map")]
    secure = _parse_sentinel_ssl(sentinel_options.get("sentinel_ssl", "true" if scheme == "rediss" else "false"))
    username, password = (sentinel_options.get(name, "") for name in ("sentinel_username", "sentinel_password"))
    sentinel_auth = f"{quote(username)}:{quote(password, safe='')}@"
    discovery_options = [(name, value) for name, value in plain if secure or not name.startswith("ssl_")]
    servers = _url(scheme, user + at, database, plain)
    return TopologyURL(
        kind,
        hosts,
        service,
        servers,
        servers
        if kind == "cluster"
        else _url("rediss" if secure else "redis", sentinel_auth if sentinel_options else "", "", discovery_options),
        dict(_parse_mapping(value) for name, value in options if name == "map"),
    )


def _example_url(kind: str) -> str:
    return "redis+sentinel://host:26379/service/0" if kind == "sentinel" else "redis+cluster://host:6379/0"


def _url(scheme: str, user: str, database: str, options: list[tuple[str, str]]) -> str:
    query = f"?{urlencode(options)}" if options else ""
    return f"{scheme}://{user}localhost/{database or 0}{query}"


def _address(text: str, port: int | None = None) -> Address:
    host, colon, number = text.rpartition(":")
    if not colon or number.endswith("]"):
        host, number = text, str(port or "")
    if not host.strip("[]") or not number.isdecimal() or not 0 < int(number) < 65536:
        raise InvalidURL(f"{text!r} is not a server address; expected host:port, as in localhost:6379")
    return host.strip("[]"), int(number)


def _parse_mapping(text: str) -> tuple[Address, Address]:
    announced, arrow, reachable = text.partition(">")
    if not arrow:
        raise InvalidURL(
            f"map={text} is invalid; expected map=ANNOUNCED:PORT>HOST:PORT, such as map=10.0.0.5:6379>localhost:7000"
        )
    return _address(announced), _address(reachable)


def _parse_sentinel_ssl(value: str) -> bool:
    if value.lower() not in ("true", "false"):
        raise InvalidURL(f"sentinel_ssl={value} is invalid; expected true or false")
    return value.lower() == "true"
