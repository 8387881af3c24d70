"""Checks that strings are encodable as UTF-8 and not too long, before they are sent."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from streammesh.errors import InvalidPayload

#: Maximum characters of a stored error message.
LONGEST_ERROR = 4096
#: Maximum characters of a name, reason or note from a client.
LONGEST_TEXT = 1024


def is_text(value: object) -> bool:
    """Return whether ``value`` is a str that can be encoded as UTF-8, which excludes lone surrogates."""
    try:
        return isinstance(value, str) and bool(value.encode() or True)
    except UnicodeEncodeError:
        return False


def plain(text: str) -> str:
    """Return the value of a str subclass or StrEnum as a plain str, ignoring a custom ``__str__``."""
    return text if type(text) is str else str.__str__(text)


def check_text(value: object, what: str) -> str:
    """Return ``value`` if it is a short, encodable string. Raises InvalidPayload, naming it ``what``."""
    if not isinstance(value, str):
        raise InvalidPayload(f"{what} must be a string, got {repr(value)[:80]} of type {type(value).__name__}")
    if not is_text(value):
        raise InvalidPayload(
            f"{what} {value[:80]!r} is not valid UTF-8, because it has a lone surrogate; use value.encode('utf-8', "
            "'replace').decode()"
        )
    if len(value) > LONGEST_TEXT:
        raise InvalidPayload(
            f"{what} {value[:40]!r}… has {len(value)} characters, but the limit is {LONGEST_TEXT}; shorten it"
        )
    return plain(value)


def check_sendable(args: Iterable[object]) -> None:
    """Raise InvalidPayload if a string among ``args`` cannot be encoded as UTF-8."""
    for arg in args:
        if isinstance(arg, str) and not arg.isascii() and not is_text(arg):
            raise InvalidPayload(
                f"{arg[:80]!r} is not valid UTF-8, because it has a lone surrogate; use value.encode('utf-8', "
                "'replace').decode()"
            )


def check_entry(fields: Mapping[str, str]) -> None:
    """Raise InvalidPayload, naming the field, if a stream entry from another client is not valid UTF-8."""
    if all(map(str.isascii, fields.values())) and all(map(str.isascii, fields)):
        return
    for name, value in fields.items():
        if not is_text(name) or not is_text(value):
            raise InvalidPayload(
                f"the field {utf8_safe(name)[:80]!r} of the Redis stream entry is not UTF-8 text; the client that "
                "sent this task or message must encode field names and values as UTF-8"
            )


def truncated(text: str, most: int = LONGEST_ERROR) -> str:
    """Apply `utf8_safe` and truncate to ``most`` characters. The default is the limit for error messages."""
    return utf8_safe(text if len(text) <= most else text[: most - 1] + "…")


def utf8_safe(text: str) -> str:
    """Escape the characters that cannot be encoded as UTF-8."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


def shown(value: object) -> str:
    """Return a repr of at most 80 characters for an error message. Never raises."""
    try:
        text = repr(value)
    except Exception:
        text = f"a {type(value).__name__}"
    return text if len(text) <= 80 else text[:77] + "..."
