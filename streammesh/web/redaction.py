"""Hides values whose names suggest a secret, such as `password`, `api_key` or `authorization`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

HIDDEN = "(hidden)"
_WORDS = re.compile(r"[A-Z]?[a-z]+|[A-Z]+")
#: `tokens` is not matched, because `max_tokens` is a number that users need to see.
_SECRET = re.compile(r"passwords?|passwd|passphrase|secrets?|token|authorization|cookies?|credentials?|apikey")


def _is_secret(name: str) -> bool:
    words = [word.lower() for word in _WORDS.findall(name)]
    return any(map(_SECRET.fullmatch, words)) or ("api", "key") in pairwise(words)


def redacted(value: Any) -> Any:
    """Return a copy of a JSON value with its secrets replaced by `(hidden)`."""
    if isinstance(value, Mapping):
        return {
            name: HIDDEN if _is_secret(str(name)) and item not in (None, "") else redacted(item)
            for name, item in value.items()
        }
    return [redacted(item) for item in value] if isinstance(value, list | tuple) else value
