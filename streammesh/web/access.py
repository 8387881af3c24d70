"""Authentication for the console: tokens, sessions, allowed hosts and origin checks.

The operator token allows every action, and the optional viewer token is read-only. The login page or a one-time code
exchanges a token for a cookie signed with that token. Tokens therefore never appear in URLs, and sessions survive a
restart as long as the token stays the same.

An answer link is signed with the operator token and needs no session. Links are not stored: a link is single-use
because its question accepts only one answer.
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

SESSION_LIFETIME_S = 12 * 3600
MIN_TOKEN_LENGTH = 16
#: Wrong tokens allowed per client address per minute.
MAX_LOGIN_FAILURES = 5
MAX_TRACKED_ADDRESSES = 1000
#: These host names are always allowed, because no external DNS server controls them.
LOOPBACK = frozenset(("localhost", "127.0.0.1", "::1"))


class Viewer(str):
    """The name of a console user who has read-only access."""


#: Returns the name of the user who sent a request, or None to deny access. May be a coroutine function.
Identify = Callable[[Request], str | Awaitable[str | None] | None]


class QuestionLink(NamedTuple):
    """The signed content of an answer link.

    `until` is the expiry as Unix time in seconds, and `by` is the name under which the answer is recorded. `asked`, the
    question's Unix time in ms, keeps the link from opening a later question with the same ID. The page omits the
    question's data unless the link `shows_data`, because the recipient may be an outsider.
    """

    until: int
    asked: int
    by: str
    shows_data: bool = False


class Access:
    """The access rules of one console. See `create_app` for the arguments. Raises `ConfigError` for invalid tokens."""

    def __init__(
        self,
        token: str = "",
        hosts: Iterable[str] = (),
        identify: Identify | None = None,
        *,
        read_only: bool = False,
        viewer_token: str = "",
    ) -> None:
        for candidate in (token, viewer_token):
            if candidate and len(candidate) < MIN_TOKEN_LENGTH:
                raise ConfigError(
                    f"the console token has {len(candidate)} characters; it needs at least {MIN_TOKEN_LENGTH}. "
                    "Generate one with `openssl rand -hex 24`"
                )
        if token and token == viewer_token:
            raise ConfigError("operators and viewers of the console have the same token; use two different tokens")
        self._token = token or secrets.token_urlsafe(24)
        #: Maps each token to the type of its users' names, which carries their role.
        self._tokens: dict[str, type[str]] = {self._token: str} | ({viewer_token: Viewer} if viewer_token else {})
        #: Browsers send a cookie to every port of a host, so each console needs a distinct cookie name.
        self.cookie = f"streammesh-{_sign(self._token, 'cookie')[:8]}"
        self._hosts = {host_name(host) for host in hosts} | LOOPBACK
        self.identify = identify
        self.read_only = read_only
        #: Maps each one-time code to its user's name, or to an empty string once it has been used.
        self._codes: dict[str, str] = {}
        self._failures: OrderedDict[str, list[float]] = OrderedDict()

    def code(self, who: str) -> str:
        """Create a one-time login code for the user `who`."""
        code = secrets.token_urlsafe(18)
        self._codes[code] = who
        return code

    def redeem(self, code: str) -> str | None:
        """Exchange a one-time code for a session cookie. Return "" if the code was used, or None if it is unknown."""
        who = self._codes.get(code)
        if who:
            self._codes[code] = ""
            return self.session(who)
        return who

    def named(self, token: str, name: str) -> str | None:
        """Return `name` if the token is valid, as a `Viewer` for the viewer token. Otherwise return None."""
        given = token.encode(errors="replace")
        kinds = [kind for candidate, kind in self._tokens.items() if hmac.compare_digest(given, candidate.encode())]
        return kinds[0](name) if kinds else None

    def tries_left(self, address: str, *, failed: bool = False) -> bool:
        """Return whether `address` may attempt another login. `failed` records a failed attempt first."""
        now = time.monotonic()
        recent = [at for at in self._failures.pop(address, ()) if now - at < 60] + [now] * failed
        if recent:
            self._failures[address] = recent
        while len(self._failures) > MAX_TRACKED_ADDRESSES:
            self._failures.popitem(last=False)
        return len(recent) < MAX_LOGIN_FAILURES

    def session(self, who: str) -> str:
        """Create a session cookie value from the expiry time, a nonce, the user's name and a signature."""
        token = next(token for token, kind in self._tokens.items() if isinstance(who, Viewer) == (kind is Viewer))
        default_name = "operator" if token == self._token else "viewer"
        name = _encode_name(who.strip()[:60] or default_name)
        claims = f"{int(time.time()) + SESSION_LIFETIME_S}.{secrets.token_urlsafe(9)}.{name}"
        return f"{claims}.{_sign(token, 'session', claims)}"

    async def who(self, request: Request) -> str | None:
        """Return the name of the authenticated user, or None to deny access."""
        if self.identify is not None:
            user = self.identify(request)
            user = await user if isinstance(user, Awaitable) else user
            # Only a non-empty string grants access. Other truthy values do not.
            return user if isinstance(user, str) and user else None
        if (bearer := _bearer_token(request)) is not None:
            return self.named(bearer, "token")
        claims, _, signature = request.cookies.get(self.cookie, "").rpartition(".")
        kinds = [
            kind
            for token, kind in self._tokens.items()
            if hmac.compare_digest(signature.encode(), _sign(token, "session", claims).encode())
        ]
        if not claims or not kinds:
            return None
        until, _, name = claims.split(".")
        if int(until) < time.time():
            return None
        return kinds[0](_decode_name(name))

    def question_key(self, id: str, link: QuestionLink) -> str:
        """Create the key of an answer link, which is valid only for the question `id`."""
        claims = f"{link.until}.{link.asked}.{_encode_name(link.by)}" + (".data" if link.shows_data else "")
        return f"{claims}.{_sign(self._token, 'question', id, claims)}"

    def question_link(self, id: str, key: str) -> QuestionLink | None:
        """Verify and decode an answer link's key. Return None if it is not valid for the question `id`."""
        claims, _, signature = key.rpartition(".")
        if not claims or not hmac.compare_digest(
            signature.encode(), _sign(self._token, "question", id, claims).encode()
        ):
            return None
        until, asked, by, *shown = claims.split(".")
        return QuestionLink(int(until), int(asked), _decode_name(by), "data" in shown)

    def known_host(self, request: Request) -> bool:
        """Check the `Host` header against the allowed names, which prevents DNS rebinding."""
        return host_name(request.headers.get("host", "")) in self._hosts or "*" in self._hosts

    def has_token(self, request: Request) -> bool:
        """Return whether the request is a read with a valid bearer token.

        Such a request may use any host name. Browsers never add the token automatically, so DNS rebinding cannot
        produce it.
        """
        bearer = _bearer_token(request)
        return self.identify is None and bearer is not None and self.named(bearer, "token") is not None

    def same_origin(self, request: Request) -> bool:
        """Return whether the browser reports that a console page sent the request."""
        site = request.headers.get("sec-fetch-site")
        if site is not None:
            return site == "same-origin"
        # Browsers omit `Sec-Fetch-Site` on plain HTTP, except for localhost.
        origin = request.headers.get("origin", "").partition("://")[2]
        return origin != "" and origin.lower() == request.headers.get("host", "").lower()

    def csrf_token(self, request: Request, who: str) -> str:
        """Return the CSRF token that every form in this session must include."""
        return _sign(self._token, "form", request.cookies.get(self.cookie, ""), who)[:32]


def _bearer_token(request: Request) -> str | None:
    """Return the bearer token of a GET or HEAD request."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" and request.method in ("GET", "HEAD") else None


def host_name(host: str) -> str:
    """Return the lowercase name or address in `host`, without its port and IPv6 brackets."""
    host = host.lower()
    if host.startswith("["):
        return host.rpartition("]")[0].strip("[")
    # Several colons are a bare IPv6 address.
    return host.partition(":")[0] if host.count(":") == 1 else host


def _sign(token: str, *parts: str) -> str:
    return hmac.new(token.encode(), " ".join(parts).encode(errors="replace"), hashlib.sha256).hexdigest()


def _encode_name(name: str) -> str:
    """Encode a name for use in a cookie or URL."""
    return base64.urlsafe_b64encode(utf8_safe(name).encode()).decode().rstrip("=")


def _decode_name(name: str) -> str:
    return base64.urlsafe_b64decode(name + "=" * (-len(name) % 4)).decode(errors="replace")


def is_loopback(host: str) -> bool:
    """Return whether a server that listens on `host` is reachable only from this machine."""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
