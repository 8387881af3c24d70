"""URLs of several servers: ``redis+sentinel://host,host/service``, ``redis+cluster://host,host``; both also with
``rediss``."""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import parse_qsl, quote, urlencode

from streammesh.errors import InvalidURL

#: A server's host and port.
Address = tuple[str, int]

#: The word after the + in a scheme, and the port that is meant where none is given.
KINDS = {"sentinel": 26379, "cluster": 6379}
#: Options of the URL that concern the sentinels alone.
_OF_SENTINELS = ("sentinel_username", "sentinel_password", "sentinel_ssl")


@dataclass(frozen=True, slots=True, repr=False)
class TopologyURL:
    """``hosts`` are the sentinels, or some nodes of the cluster.

    ``servers`` is the URL of the servers that hold data, and ``asked`` that of those who know which of them are
    primaries; the host in both is to be replaced. ``mapped``: address that a server announces -> where it is from here.
    """

    kind: str
    hosts: tuple[Address, ...]
    service: str
    servers: str
    asked: str
    mapped: dict[Address, Address]

    def reached(self, host: str, port: int) -> Address:
        """Where a server that is announced as ``host`` and ``port`` can be reached from here."""
        return self.mapped.get((host, port), (host, port))


def topology_url(url: str) -> TopologyURL | None:
    """The parts of such a URL; None for a URL of a single server. Raises InvalidURL, without any secret."""
    scheme, _, rest = url.partition("://")
    scheme, _, kind = scheme.partition("+")
    if scheme not in ("redis", "rediss") or kind not in KINDS:
        return None
    rest, _, query = rest.partition("?")
    user, at, rest = rest.rpartition("@")
    listed, _, path = rest.partition("/")
    hosts = tuple(_address(one, KINDS[kind]) for one in listed.split(","))
    service, _, database = path.partition("/") if kind == "sentinel" else ("", "", path)
    if kind == "sentinel" and not service:
        raise InvalidURL(
            "the URL names no service: it is what the sentinels call the primary, as in "
            "redis+sentinel://host:26379/mymaster"
        )
    if database and not database.isdecimal():
        raise InvalidURL(f"the database {database!r} is no number; expected {_form(kind)}")
    options = parse_qsl(query, keep_blank_values=True)
    own = {name: value for name, value in options if name in _OF_SENTINELS}
    if own and kind != "sentinel":
        raise InvalidURL(f"{min(own)} is an option of redis+sentinel:// only")
    plain = [(name, value) for name, value in options if name not in (*_OF_SENTINELS, "map")]
    secure = _truth(own.get("sentinel_ssl", "true" if scheme == "rediss" else "false"))
    whom = f"{quote(own.get('sentinel_username', ''))}:{quote(own.get('sentinel_password', ''), safe='')}@"
    of_asked = [(name, value) for name, value in plain if secure or not name.startswith("ssl_")]
    servers = _url(scheme, user + at, database, plain)
    return TopologyURL(
        kind,
        hosts,
        service,
        servers,
        servers if kind == "cluster" else _url("rediss" if secure else "redis", whom if own else "", "", of_asked),
        dict(_pair(value) for name, value in options if name == "map"),
    )


def _form(kind: str) -> str:
    return "redis+sentinel://host:26379/service/0" if kind == "sentinel" else "redis+cluster://host:6379/0"


def _url(scheme: str, user: str, database: str, options: list[tuple[str, str]]) -> str:
    query = f"?{urlencode(options)}" if options else ""
    return f"{scheme}://{user}localhost/{database or 0}{query}"


def _address(text: str, port: int | None = None) -> Address:
    host, colon, number = text.rpartition(":")
    if not colon or number.endswith("]"):
        host, number = text, str(port or "")
    if not host.strip("[]") or not number.isdecimal() or not 0 < int(number) < 65536:
        raise InvalidURL(f"{text!r} is no address of a server; expected host:port, as in localhost:6379")
    return host.strip("[]"), int(number)


def _pair(text: str) -> tuple[Address, Address]:
    announced, arrow, here = text.partition(">")
    if not arrow:
        raise InvalidURL(
            f"map={text} is not usable; expected map=ANNOUNCED:PORT>HOST:PORT, as map=10.0.0.5:6379>localhost:1"
        )
    return _address(announced), _address(here)


def _truth(word: str) -> bool:
    if word.lower() not in ("true", "false"):
        raise InvalidURL(f"sentinel_ssl={word} is not usable; expected true or false")
    return word.lower() == "true"
