"""Identifies the callers of a gateway. A caller's name is the owner of its calls."""

from __future__ import annotations

import hmac
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from hashlib import sha256
from typing import Any

from starlette.requests import Request

from streammesh.errors import ConfigError
from streammesh.gateway.monitoring import RequestNotes, notes_of
from streammesh.gateway.problems import BadRequest
from streammesh.text.printable import logger

_log = logger("streammesh.gateway")

SLOW_IDENTIFY_S = 0.25
#: A name of this form is a valid task key without encoding.
PLAIN_NAME = re.compile(r"[!-z|~]{1,128}")
_NAME = re.compile(r"[^\x00-\x1f\x7f-\x9f\ud800-\udfff]{1,1024}")
_TOKEN = re.compile(r"[!-~]{16,}")


@dataclass(frozen=True, slots=True)
class Caller:
    """An authenticated caller. ``patterns`` narrows the exposed names that it may see and start.

    ``claims`` holds verified facts about the caller, which the templates of `Gateway` read as ``{claim.NAME}``.
    """

    name: str
    patterns: tuple[str, ...] = ("*",)
    claims: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name):
            raise ConfigError("a caller's name must have 1 to 1024 characters, without control characters")
        if isinstance(self.patterns, str):  # type: ignore[unreachable]
            raise ConfigError(
                "a caller's patterns must be a tuple of capability or workflow names, such as ('digest*',)"
            )


class ScopedCaller(Caller):
    """A caller whose patterns also limit access to its existing calls, because its other tokens may allow more."""


@dataclass(frozen=True, slots=True)
class RequestCaller(Caller):
    """A caller in one HTTP request. It carries the request to the call layer, through every protocol's SDK."""

    headers: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)
    notes: RequestNotes = field(default_factory=RequestNotes, compare=False, repr=False)
    scoped: bool = False


def in_request(caller: Caller, request: Request) -> RequestCaller:
    """Attribute the request to the caller."""
    notes = notes_of(request.scope)
    notes.caller = caller.name
    scoped = isinstance(caller, ScopedCaller)
    return RequestCaller(caller.name, caller.patterns, caller.claims, request.headers, notes, scoped)


def request_of(caller: Caller) -> RequestCaller:
    """Return the caller with its request, which is empty on standard input."""
    return caller if isinstance(caller, RequestCaller) else RequestCaller(caller.name, caller.patterns, caller.claims)


def allows(caller: Caller, name: str) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in caller.patterns)


#: The caller of a public route who sent no token. It sees only public names and owns no calls.
UNAUTHENTICATED = Caller("nobody", ())
IdentifyCaller = Callable[[Request], Caller | str | Awaitable[Caller | str | None] | None]
Authenticator = Callable[[Request], Awaitable[Caller | None]]


def caller_of(request: Request) -> Caller:
    """Return the caller that the guard has identified."""
    caller: Caller = request.scope["streammesh.caller"]
    return caller


def bearer_token(request: Request) -> str:
    """Return the request's bearer token, or an empty string."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def by_function(function: IdentifyCaller) -> Authenticator:
    """Adapt an application's function. It runs on the event loop, because it may use objects tied to that thread."""
    warned = False

    async def identify(request: Request) -> Caller | None:
        nonlocal warned
        started = time.monotonic()
        who: Any = function(request)
        if not warned and (seconds := time.monotonic() - started) > SLOW_IDENTIFY_S:
            warned = True
            _log.warning("identify= blocked all requests for %.1f s; make it async, or use asyncio.to_thread", seconds)
        who = await who if isinstance(who, Awaitable) else who
        if isinstance(who, str) and who:
            try:
                return Caller(who)
            except ConfigError as error:
                raise BadRequest(403, str(error)) from None
        return who if isinstance(who, Caller) else None

    return identify


def by_token(tokens: Mapping[str, Caller | str]) -> Authenticator:
    """Return a function that identifies callers by bearer token. Raises ConfigError for a weak token."""
    known = []
    for token, who in tokens.items():
        caller = Caller(who) if isinstance(who, str) else who
        if not _TOKEN.fullmatch(token):
            raise ConfigError(
                "a caller's token is invalid: a token needs at least 16 printable ASCII characters, without spaces; "
                "generate one with `openssl rand -hex 24`"
            )
        known.append((sha256(token.encode()).digest(), caller))

    async def identify(request: Request) -> Caller | None:
        given = sha256(bearer_token(request).encode()).digest()
        found = [caller for digest, caller in known if hmac.compare_digest(digest, given)]
        return found[0] if found else None

    return identify


def parse_tokens(text: str) -> dict[str, Caller]:
    """Parse lines of the form ``NAME TOKEN [PATTERN ...]``. Errors never quote a line, because it holds a secret."""
    tokens: dict[str, Caller] = {}
    for number, line in enumerate(text.splitlines(), 1):
        words = re.sub(r"(^|\s)#.*", "", line).split()
        if not words:
            continue
        if len(words) < 2 or not PLAIN_NAME.fullmatch(words[0]) or not _TOKEN.fullmatch(words[1]):
            raise ConfigError(
                f"line {number} of the tokens file must be NAME TOKEN [PATTERN ...] in ASCII, with a token of at least "
                "16 characters"
            )
        if words[1] in tokens:
            raise ConfigError(f"line {number} of the tokens file repeats a token; give each caller a different token")
        tokens[words[1]] = Caller(words[0], tuple(" ".join(words[2:]).replace(",", " ").split()) or ("*",))
    if not tokens:
        raise ConfigError("the tokens file lists no callers; add a line of the form NAME TOKEN")
    return tokens
