"""Removes credentials from provider errors, before the engine logs or stores them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

REDACTED = "[redacted]"
#: Shorter values are placeholders for local servers, such as "ollama", and occur in ordinary text.
MIN_SECRET_CHARS = 8
_SECRET_HEADER = re.compile(r"auth|cookie|secret|token$|(api|subscription)[-_]?key", re.IGNORECASE)
_KNOWN_FORMATS = re.compile(
    r"\b(?:sk-|gsk_|xai-|hf_|AIza|AKIA|ASIA)[\w-]{16,}"
    r"|(?<=\b[Bb]earer )[\w.~+/=-]{16,}"
    r"|(?:(?<=[?&]key=)|(?<=[?&]api[-_]key=)|(?<=[?&]access_token=))[^\s&'\"]{8,}"
    r"|(?<=://)[^\s/:@]*:[^\s/@]+(?=@)"
)


def redact_error(error: BaseException, secrets: Iterable[str] = ()) -> None:
    """Redact an error and its causes in place. The credentials in their own HTTP requests count as ``secrets``."""
    errors = _linked(error)
    known = [*secrets, *_key_variables(), *(secret for linked in errors for secret in _request_secrets(linked))]
    for linked in errors:
        BaseException.__setattr__(linked, "args", redacted(linked.args, known))
        vars(linked).update(redacted(vars(linked), known))


def redacted(value: Any, secrets: list[str]) -> Any:
    """Return a copy of JSON-like data without ``secrets`` and without keys in a known format."""
    if type(value) is str:
        for secret in secrets:
            value = value.replace(secret, REDACTED) if len(secret) >= MIN_SECRET_CHARS else value
        return _KNOWN_FORMATS.sub(REDACTED, value)
    if type(value) is dict:
        return {name: redacted(item, secrets) for name, item in value.items()}
    return type(value)(redacted(item, secrets) for item in value) if type(value) in (list, tuple) else value


def _linked(error: BaseException) -> list[BaseException]:
    found: dict[int, BaseException] = {}
    pending: list[BaseException | None] = [error]
    while pending:
        if (current := pending.pop()) is not None and id(current) not in found:
            found[id(current)] = current
            pending += [current.__cause__, current.__context__]
            pending += current.exceptions if isinstance(current, BaseExceptionGroup) else ()
    return [*found.values()]


def _key_variables() -> list[str]:
    # OpenAI's client removes its key from the request of an error, and tools and graphs do not reveal their clients.
    return [value for name, value in os.environ.items() if name.endswith("API_KEY")]


def _request_secrets(error: Any) -> Iterator[str]:
    for holder in (error, vars(error).get("response")):
        # Most errors have no request, and httpx then raises RuntimeError.
        with suppress(AttributeError, RuntimeError, TypeError):
            headers = holder.request.headers.items()
            yield from [value.rpartition(" ")[2] for name, value in headers if _SECRET_HEADER.search(name)]
