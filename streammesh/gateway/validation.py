"""Validates a caller's input and answers against the schemas that agents publish."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from streammesh.gateway.problems import InvalidInput
from streammesh.serialization.schema_check import first_error, shortened


def validate(value: Any, schema: Mapping[str, Any], what: str) -> None:
    """Raise InvalidInput if ``value`` does not match ``schema``."""
    if error := first_error(value, schema):
        raise InvalidInput(f"invalid {what} at {error.json_path:.200}: {shortened(error.message)}")
