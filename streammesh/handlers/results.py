"""Serializes the result of a handler."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from streammesh.declarations.declaration_checks import forgotten
from streammesh.declarations.signature import written
from streammesh.errors import PayloadError
from streammesh.wire.text_checks import truncated


class Unfit(Exception):
    """The payload is invalid, the result is not JSON, or a worker process cannot load the handler.

    ``reason`` is the reason of the dead letter, or `NOT_LOADED`.
    """

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


def written_result(function: Callable[..., Any], result: Any) -> bytes:
    """Serialize a result of ``function``. Raises Unfit, or whatever the result's own serializers raise."""
    try:
        return written(function, result)
    except PayloadError as error:
        raise Unfit(forgotten(result) or truncated(str(error)), "invalid_result") from None
