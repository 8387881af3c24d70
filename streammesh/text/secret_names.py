"""Recognizes the names of fields that hold secrets."""

from __future__ import annotations

import re
from itertools import pairwise

HIDDEN = "(hidden)"
_WORDS = re.compile(r"[A-Z]?[a-z]+|[A-Z]+")
#: `tokens` is not matched, because `max_tokens` is a number that users need to see.
_SECRET = re.compile(r"passwords?|passwd|passphrase|secrets?|token|authorization|cookies?|credentials?|apikey")


def is_secret(name: str) -> bool:
    """Return whether a name suggests a secret, as `password` and `apiKey` do."""
    words = [word.lower() for word in _WORDS.findall(name)]
    return any(map(_SECRET.fullmatch, words)) or ("api", "key") in pairwise(words)
