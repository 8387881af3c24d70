"""A lazily created client, cached in a module that holds neither the workflow nor the client's class."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

_client: Any = None


def get_client(make: Callable[[], Any]) -> Any:
    global _client
    _client = _client or make()
    return _client
