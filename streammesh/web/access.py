"""Who may use the console, and by which requests: tokens, sessions, hosts, origins. It knows no mesh.

The operator's token opens the console; another one may open it for viewers, who change nothing. A one-time code, or the
login page, exchanges a token for a cookie that is signed with it. So no token stays in a URL, and a session outlives a
restart of the console, as long as the token is the same.

A link to one question is signed with it as well. It needs no session, and is kept nowhere: its question takes one
answer, and so does the link.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import ipaddress
import secrets
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

from starlette.requests import Request

from streammesh.errors import ConfigError
from streammesh.wire.text_checks import utf8_safe

#: Seconds after which a session ends.
LASTS = 12 * 3600
#: The fewest characters of a token that somebody has chosen.
SHORTEST = 16
#: Wrong tokens that one address may try within a minute, and the addresses that are remembered.
TRIES = 5
ADDRESSES = 1000
#: Names that mean this machine; a browser sends them where nobody else's name server has a say.
LOOPBACK = frozenset(("localhost", "127.0.0.1", "::1"))


class Viewer(str):
    """The name of somebody who may look at everything, and change nothing."""


#: Returns the name of who has sent a request, or None for somebody who may not come in; also as a coroutine.
Identify = Callable[[Request], str | Awaitable[str | None] | None]


class QuestionLink(NamedTuple):
    """The content of a key in a link to a question: until when it holds (seconds since 1970), when the question was put
    (ms since 1970), and in whose name it is answered. Another question with the same id is another question."""

    until: int
    asked: int
    by: str


class Access:
    """The rules of one console.

    ``identify`` takes the place of tokens in an application that knows its users: it returns the name of who asks, as a
    `Viewer` where that one may only look, or None. ``hosts`` are the names, besides those of this machine, by which
    browsers reach the console; ``*`` is any. ``viewer_token`` opens it for viewers. Raises ConfigError.
    """

    def __init__(
        self,
        token: str = "",
        hosts: Iterable[str] = (),
        identify: Identify | None = None,
        *,
        read_only: bool = False,
        viewer_token: str = "",
    ) -> None:
        for one in (token, viewer_token):
            if one and len(one) < SHORTEST:
                raise ConfigError(f"the token of the console has {len(one)} characters; {SHORTEST} are the fewest")
        if token and token == viewer_token:
            raise ConfigError("operators and viewers of the console have the same token; give each another one")
        self._token = token or secrets.token_urlsafe(24)
        #: Token -> what the name of who gives it is: sessions are signed with it.
        self._tokens: dict[str, type[str]] = {self._token: str} | ({viewer_token: Viewer} if viewer_token else {})
        #: The name of the cookie. Browsers send it to every port of a host, and each console there needs its own.
        self.cookie = f"streammesh-{_signed(self._token, 'cookie')[:8]}"
        self._hosts = {_host_name(host) for host in hosts} | LOOPBACK
        self.identify = identify
        self.read_only = read_only
        #: Unused one-time codes -> the name of who gets in by them; used ones are remembered as ''.
        self._codes: dict[str, str] = {}
        self._failures: OrderedDict[str, list[float]] = OrderedDict()

    # -- who

    def code(self, who: str) -> str:
        """A code that opens one session, in the name of ``who``."""
        code = secrets.token_urlsafe(18)
        self._codes[code] = who
        return code

    def redeem(self, code: str) -> str | None:
        """The cookie for a one-time code; '' for one that was used before, None for no code of this console."""
        who = self._codes.get(code)
        if who:
            self._codes[code] = ""
            return self.session(who)
        return who

    def named(self, token: str, name: str) -> str | None:
        """The ``name`` of who gives that token, a `Viewer` for the viewers' one; None where it opens nothing."""
        given = token.encode(errors="replace")
        fits = [kind for one, kind in self._tokens.items() if hmac.compare_digest(given, one.encode())]
        return fits[0](name) if fits else None

    def tries_left(self, address: str, *, failed: bool = False) -> bool:
        """Whether that address may try another token; ``failed``: it has just tried a wrong one."""
        now = time.monotonic()
        recent = [at for at in self._failures.pop(address, ()) if now - at < 60] + [now] * failed
        if recent:
            self._failures[address] = recent
        while len(self._failures) > ADDRESSES:
            self._failures.popitem(last=False)
        return len(recent) < TRIES

    def session(self, who: str) -> str:
        """The value of the cookie for ``who``: until when, a word of its own, the name, and the signature."""
        token = next(token for token, kind in self._tokens.items() if isinstance(who, Viewer) == (kind is Viewer))
        plain = "operator" if token == self._token else "viewer"
        said = f"{int(time.time()) + LASTS}.{secrets.token_urlsafe(9)}.{_written(who.strip()[:60] or plain)}"
        return f"{said}.{_signed(token, 'session', said)}"

    async def who(self, request: Request) -> str | None:
        """The name of who asks; None for somebody who may not come in."""
        if self.identify is not None:
            said = self.identify(request)
            said = await said if isinstance(said, Awaitable) else said
            # Nothing but a name lets somebody in.
            return said if isinstance(said, str) and said else None
        if (bearer := _bearer_token(request)) is not None:
            return self.named(bearer, "token")
        said, _, signature = request.cookies.get(self.cookie, "").rpartition(".")
        fits = [
            kind
            for token, kind in self._tokens.items()
            if hmac.compare_digest(signature.encode(), _signed(token, "session", said).encode())
        ]
        if not said or not fits:
            return None
        until, _, name = said.split(".")
        if int(until) < time.time():
            return None
        return fits[0](_read(name))

    def question_key(self, id: str, link: QuestionLink) -> str:
        """The key by which a link opens the question ``id``, and nothing else."""
        said = f"{link.until}.{link.asked}.{_written(link.by)}"
        return f"{said}.{_signed(self._token, 'question', id, said)}"

    def question_link(self, id: str, key: str) -> QuestionLink | None:
        """The content of that key; None where it is no key for the question ``id``."""
        said, _, signature = key.rpartition(".")
        if not said or not hmac.compare_digest(signature.encode(), _signed(self._token, "question", id, said).encode()):
            return None
        until, asked, by = said.split(".")
        return QuestionLink(int(until), int(asked), _read(by))

    # -- by which requests

    def known_host(self, request: Request) -> bool:
        """Whether the request names a host of this console. A page of somebody else, whose name was made to point here,
        cannot do that."""
        return _host_name(request.headers.get("host", "")) in self._hosts or "*" in self._hosts

    def has_token(self, request: Request) -> bool:
        """Whether the request is a read with a valid bearer token. Such a request may use any host name: browsers never
        add the token by themselves, so DNS rebinding cannot produce it."""
        bearer = _bearer_token(request)
        return self.identify is None and bearer is not None and self.named(bearer, "token") is not None

    def same_origin(self, request: Request) -> bool:
        """Whether a page of this console sent the request, as the browser says."""
        site = request.headers.get("sec-fetch-site")
        if site is not None:
            return site == "same-origin"
        # Browsers leave it out on plain http, where the console is not on this machine.
        origin = request.headers.get("origin", "").partition("://")[2]
        return origin != "" and origin.lower() == request.headers.get("host", "").lower()

    def word(self, request: Request, who: str) -> str:
        """The word that every form of a session carries; no other site can know it."""
        return _signed(self._token, "form", request.cookies.get(self.cookie, ""), who)[:32]


def _bearer_token(request: Request) -> str | None:
    """The bearer token of a GET or HEAD request."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" and request.method in ("GET", "HEAD") else None


def _host_name(host: str) -> str:
    """The lowercase name or address in ``host``, without its port and IPv6 brackets."""
    host = host.lower()
    if host.startswith("["):
        return host.rpartition("]")[0].strip("[")
    # Several colons are a bare IPv6 address.
    return host.partition(":")[0] if host.count(":") == 1 else host


def _signed(token: str, *words: str) -> str:
    """The signature of these words."""
    return hmac.new(token.encode(), " ".join(words).encode(errors="replace"), hashlib.sha256).hexdigest()


def _written(name: str) -> str:
    """A name as a part of a cookie or a URL."""
    return base64.urlsafe_b64encode(utf8_safe(name).encode()).decode().rstrip("=")


def _read(name: str) -> str:
    return base64.urlsafe_b64decode(name + "=" * (-len(name) % 4)).decode(errors="replace")


def is_loopback(host: str) -> bool:
    """Whether only this machine reaches a server that listens there."""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
