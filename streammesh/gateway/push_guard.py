"""The allow-list for push notifications, and the only code that sends one.

Callers choose the URL, so without these checks they could make an agent send requests into its private network.
"""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import NamedTuple

import httpx

from streammesh.errors import ConfigError
from streammesh.gateway.problems import InvalidInput

#: The time limit for one delivery, including name resolution.
TIMEOUT_S = 10.0

_PORTS = {"http": 80, "https": 443}
_NAME = r"[a-z0-9_-]+(?:\.[a-z0-9_-]+)*"
_PATTERN = re.compile(rf"(?:(https?)://)?(\*|(?:\*\.)?{_NAME}|\[[0-9a-f:.]+\])(?::(\d{{1,5}}))?/?")
_GLOBAL_UNICAST = IPv6Network("2000::/3")
_NAT64 = IPv6Network("64:ff9b::/96")
#: Python before 3.11.10 considers most of this reserved block global.
_PROTOCOL_ASSIGNMENTS = IPv4Network("192.0.0.0/24")

_Address = IPv4Address | IPv6Address


class _Origin(NamedTuple):
    scheme: str
    host: str
    port: int

    def covers(self, other: _Origin) -> bool:
        same_host = other.host.endswith(self.host[1:]) if self.host.startswith("*") else other.host == self.host
        return same_host and (other.scheme, other.port) == (self.scheme, self.port)


async def _resolve(host: str, port: int) -> list[str]:
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))


@cache
def _trusted_certificates() -> ssl.SSLContext:
    return httpx.create_ssl_context()


def _new_transport() -> httpx.AsyncBaseTransport:
    return httpx.AsyncHTTPTransport(verify=_trusted_certificates())


class PushTargets:
    """The URLs that may receive push notifications. Tests replace ``resolve`` and ``transport``."""

    def __init__(
        self,
        patterns: str | Iterable[str],
        *,
        resolve: Callable[[str, int], Awaitable[Sequence[str]]] = _resolve,
        transport: Callable[[], httpx.AsyncBaseTransport] = _new_transport,
    ) -> None:
        self._resolve = resolve
        self._transport = transport
        self._origins: list[_Origin] = []
        self._networks: list[IPv4Network | IPv6Network] = []
        for pattern in [patterns] if isinstance(patterns, str) else patterns:
            try:
                if re.fullmatch(r"[0-9a-fA-F:.]+/\d+", pattern):
                    self._networks.append(ip_network(pattern))
                else:
                    self._origins.append(_parse_pattern(pattern))
            except (TypeError, ValueError):
                raise ConfigError(
                    f"invalid push target {pattern!r}: use a host such as hooks.example.com, *.example.com:8443 or "
                    "http://10.0.0.7:8000, or a network such as 10.0.0.0/8. An http:// target cannot have a wildcard"
                ) from None
        if not self._origins:
            raise ConfigError("the push allow-list names no host: add one, such as hooks.example.com")

    async def check(self, url: str) -> list[httpx.URL]:
        """Return ``url`` once for each address of its host, with the address in place of the name.

        Raises InvalidInput if the URL is not allowed, and OSError if its host cannot be resolved. The messages omit
        the path, which may be a secret, and the addresses.
        """
        parsed, origin = _parse_url(url)
        entries = [entry for entry in self._origins if entry.covers(origin)]
        if not entries:
            raise InvalidInput(
                f"{origin.scheme}://{parsed.netloc.decode()} is not on the allow-list for push URLs; use an allowed "
                "URL, or ask an operator to add this host"
            )
        if literal := _as_address(origin.host):
            if origin in entries:
                return [parsed]
            addresses = [literal]
        else:
            async with asyncio.timeout(TIMEOUT_S):
                addresses = [ip_address(text) for text in await self._resolve(origin.host, origin.port)]
        if not addresses or not all(map(self._allows, addresses)):
            raise no_public_address(url)
        return [parsed.copy_with(host=str(address)) for address in addresses]

    def _allows(self, address: _Address) -> bool:
        return _is_public(address) or any(address in network for network in self._networks)

    async def post(self, url: str, headers: Mapping[str, str], body: bytes) -> int:
        """Check ``url``, send ``body`` to an address that was checked, and return the HTTP status.

        Raises InvalidInput, OSError or httpx.TransportError.
        """
        parsed, origin = _parse_url(url)
        headers = {**headers, "Host": parsed.netloc.decode()}
        # A bare transport follows no redirects, uses no proxy and logs no URL. It is not reused, because its pool
        # would share one TLS connection among all names of an address.
        async with asyncio.timeout(TIMEOUT_S), self._transport() as transport:
            *others, last = await self.check(url)

            async def send(target: httpx.URL, connect_timeout: float) -> int:
                extensions = {"sni_hostname": origin.host, "timeout": {"connect": connect_timeout}}
                request = httpx.Request("POST", target, headers=headers, content=body, extensions=extensions)
                response = await transport.handle_async_request(request)
                await response.aclose()
                return response.status_code

            for target in others:
                with suppress(httpx.ConnectError, httpx.ConnectTimeout):
                    return await send(target, TIMEOUT_S / 4)
            return await send(last, TIMEOUT_S)


def host_of(url: str) -> str:
    return _parse_url(url)[1].host


def no_public_address(url: str) -> InvalidInput:
    """One error for private and unknown hosts, so that callers cannot discover internal names."""
    return InvalidInput(f"the push host {host_of(url)} must resolve, and only to public addresses")


def _parse_pattern(pattern: str) -> _Origin:
    match = _PATTERN.fullmatch(pattern.lower())
    if not match or (match[1] == "http" and "*" in pattern) or not 0 < int(match[3] or 1) < 65536:
        raise ValueError(pattern)
    scheme = match[1] or "https"
    host = str(IPv6Address(match[2][1:-1])) if match[2].startswith("[") else match[2]
    return _Origin(scheme, host, int(match[3] or _PORTS[scheme]))


def _parse_url(url: str) -> tuple[httpx.URL, _Origin]:
    with suppress(httpx.InvalidURL, ValueError):
        parsed = httpx.URL(url)
        host = parsed.raw_host.decode("ascii")
        literal = None if "%" in host else _as_address(host)
        named = literal or (len(host) <= 253 and re.fullmatch(_NAME, host))
        if named and len(url) <= 2048 and parsed.scheme in _PORTS and not parsed.userinfo:
            port = _PORTS[parsed.scheme] if parsed.port is None else parsed.port
            return parsed, _Origin(parsed.scheme, str(literal or host), port)
    raise InvalidInput("a push URL must be an https URL of at most 2,048 characters, without a user name or password")


def _as_address(host: str) -> _Address | None:
    try:
        return ip_address(host)
    except ValueError:
        return None


def _is_public(address: _Address) -> bool:
    if isinstance(address, IPv4Address):
        return address.is_global and not address.is_multicast and address not in _PROTOCOL_ASSIGNMENTS
    embedded = IPv4Address(address.packed[-4:]) if address in _NAT64 else address.ipv4_mapped or address.sixtofour
    if embedded is not None:
        return _is_public(embedded)
    return address in _GLOBAL_UNICAST and address.is_global and not address.scope_id
