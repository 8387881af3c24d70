"""Detects a keyword that is both an option of a call by name and a parameter of its function.

The caller takes such a keyword as the option, so the function would run with the parameter's default. The caller
usually cannot know the parameters. It therefore stores the names of the options that it found among keyword fields.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from streammesh.errors import InvalidPayload

#: The field with those names, separated by spaces. Stream entries do not have it.
KEYWORDS_FIELD = "~keywords"


def keywords_among(fields: Iterable[str], options: Container[str], payload: object) -> str:
    """Return the ``options`` among the keyword ``fields`` of a call. Next to a ``payload``, no keyword is ambiguous."""
    return " ".join([name for name in fields if name in options]) if payload is None else ""


def check_keywords(keywords: str, parameters: Container[str], function: str) -> None:
    """Raise InvalidPayload if one of ``keywords`` is among the ``parameters`` of ``function``."""
    for name in keywords.split():
        if name in parameters:
            raise InvalidPayload(
                f"{name}= is ambiguous, because it is both an option of the call and a parameter of {function}; pass "
                f"the function's arguments as a dict, as in ({function!r}, {{{name!r}: …}}), and options after the dict"
            )
