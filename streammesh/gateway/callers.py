"""Identifies the callers of a gateway. A caller's name is the owner of its calls."""

from __future__ import annotations

import hmac
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from hashlib import sha256

from starlette.requests import Request

from streammesh.errors import ConfigError

# The name is also the key of the caller's tasks.
_NAME = re.compile(r"[!-z|~]{1,128}")
_TOKEN = re.compile(r"[!-~]{16,}")


@dataclass(frozen=True, slots=True)
class Caller:
    """An authenticated caller. ``patterns`` narrows the exposed names that it may see and start."""

    name: str
    patterns: tuple[str, ...] = ("*",)

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name):
            raise ConfigError("a caller's name must have 1 to 128 printable ASCII characters, without spaces or braces")
        if isinstance(self.patterns, str):  # type: ignore[unreachable]
            raise ConfigError(
                "a caller's patterns must be a tuple of capability or workflow names, such as ('digest*',)"
            )


#: The caller of a public route who sent no token. It sees only public names and owns no calls.
UNAUTHENTICATED = Caller("nobody", ())
IdentifyCaller = Callable[[Request], Caller | str | Awaitable[Caller | str | None] | None]


def caller_of(request: Request) -> Caller:
    """Return the caller that the guard has identified."""
    caller: Caller = request.scope["streammesh.caller"]
    return caller


def by_token(tokens: Mapping[str, Caller | str]) -> IdentifyCaller:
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

    def identify(request: Request) -> Caller | None:
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        given = sha256(token.strip().encode()).digest()
        found = [caller for digest, caller in known if hmac.compare_digest(digest, given)]
        return found[0] if found and scheme.lower() == "bearer" else None

    return identify


def parse_tokens(text: str) -> dict[str, Caller]:
    """Parse lines of the form ``NAME TOKEN [PATTERN ...]``. Errors never quote a line, because it holds a secret."""
    tokens: dict[str, Caller] = {}
    for number, line in enumerate(text.splitlines(), 1):
        words = re.sub(r"(^|\s)#.*", "", line).split()
        if not words:
            continue
        if len(words) < 2 or not _NAME.fullmatch(words[0]) or not _TOKEN.fullmatch(words[1]):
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
