"""Hides secrets in what the console shows: the values of names such as password, api_key or authorization."""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

HIDDEN = "(hidden)"
_WORDS = re.compile(r"[A-Z]?[a-z]+|[A-Z]+")
#: ``tokens`` is not one of them: max_tokens is a number that people look for.
_SECRET = re.compile(r"passwords?|passwd|passphrase|secrets?|token|authorization|cookies?|credentials?|apikey")


def _is_secret(name: str) -> bool:
    words = [word.lower() for word in _WORDS.findall(name)]
    return any(map(_SECRET.fullmatch, words)) or ("api", "key") in pairwise(words)


def redacted(value: Any) -> Any:
    """A JSON value with ``(hidden)`` in place of its secrets."""
    if isinstance(value, Mapping):
        return {
            name: HIDDEN if _is_secret(str(name)) and one not in (None, "") else redacted(one)
            for name, one in value.items()
        }
    return [redacted(one) for one in value] if isinstance(value, list | tuple) else value
