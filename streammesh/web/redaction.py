"""Hides values whose names suggest a secret, such as `password`, `api_key` or `authorization`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from streammesh.text.secret_names import HIDDEN, is_secret


def redacted(value: Any) -> Any:
    """Return a copy of a JSON value with its secrets replaced by `(hidden)`."""
    if isinstance(value, Mapping):
        return {
            name: HIDDEN if is_secret(str(name)) and item not in (None, "") else redacted(item)
            for name, item in value.items()
        }
    return [redacted(item) for item in value] if isinstance(value, list | tuple) else value
