"""Checks of texts: UTF-8 can carry them, and they are not too long. A client's bad text is refused before sending."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from streammesh.errors import InvalidPayload

#: The most characters of an error that are kept.
LONGEST_ERROR = 4096
#: The most characters of a name, a reason or a note that a client gives.
LONGEST_TEXT = 1024


def is_text(value: object) -> bool:
    """Whether ``value`` is a str that UTF-8 can carry (a lone surrogate it cannot)."""
    try:
        return isinstance(value, str) and bool(value.encode() or True)
    except UnicodeEncodeError:
        return False


def plain(text: str) -> str:
    """``text`` as a plain str: a subclass or an enum is written by its value, not by its own `str`."""
    return text if type(text) is str else str.__str__(text)


def check_text(value: object, what: str) -> str:
    """Return ``value`` if it is a text that can be sent; raise InvalidPayload otherwise. ``what`` names it in the
    error.
    """
    if not isinstance(value, str):
        raise InvalidPayload(f"{what} {repr(value)[:80]} is not usable: expected a text, got {type(value).__name__}")
    if not is_text(value):
        raise InvalidPayload(
            f"{what} {value[:80]!r} is not usable: UTF-8 cannot carry it (a file name of os.fsdecode, or half an "
            "emoji?); use value.encode('utf-8', 'replace').decode()"
        )
    if len(value) > LONGEST_TEXT:
        raise InvalidPayload(f"{what} {value[:40]!r}… has {len(value)} characters; {LONGEST_TEXT} are allowed")
    return plain(value)


def check_sendable(words: Iterable[object]) -> None:
    """Refuse texts among ``words`` that UTF-8 cannot carry. Raises InvalidPayload."""
    for word in words:
        if isinstance(word, str) and not word.isascii() and not is_text(word):
            raise InvalidPayload(
                f"{word[:80]!r} cannot be sent: UTF-8 cannot carry it (a file name of os.fsdecode, or half an emoji?); "
                "use value.encode('utf-8', 'replace').decode()"
            )


def check_entry(fields: Mapping[str, str]) -> None:
    """Refuse an entry of others whose bytes are not UTF-8. Raises InvalidPayload, which names the field."""
    if all(map(str.isascii, fields.values())) and all(map(str.isascii, fields)):
        return
    for name, value in fields.items():
        if not is_text(name) or not is_text(value):
            raise InvalidPayload(f"the entry's field {utf8_safe(name)[:80]!r} is not UTF-8 text")


def truncated(text: str, most: int = LONGEST_ERROR) -> str:
    """As `utf8_safe`, and cut to ``most`` characters; the default is the limit for errors."""
    return utf8_safe(text if len(text) <= most else text[: most - 1] + "…")


def utf8_safe(text: str) -> str:
    """The text, with an escape for every character that UTF-8 cannot carry."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()
