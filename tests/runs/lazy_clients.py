"""A client that is made at its first use, and is kept in another module than that of the workflow and its class."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

_client: Any = None


def get_client(make: Callable[[], Any]) -> Any:
    global _client
    _client = _client or make()
    return _client
