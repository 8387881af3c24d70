"""The parts of a step's record that both adapters write and the console reads."""

from __future__ import annotations

from typing import Any


def usage_fields(usage: dict[str, Any]) -> dict[str, Any]:
    """Return the fields for the serialized ``usage`` of the sub-agents that ran inside a step."""
    return {"usage": usage, "tokens": {name: usage[name] for name in ("requests", "input_tokens", "output_tokens")}}


def wrapped(result: Any, fields: dict[str, Any]) -> Any:
    """Return a step's result together with other ``fields``, if there are any."""
    return {"$result": result, **fields} if fields or _is_wrapped(result) else result


def unwrapped(recorded: Any) -> tuple[Any, dict[str, Any]]:
    """Undo `wrapped`."""
    return (recorded["$result"], recorded) if _is_wrapped(recorded) else (recorded, {})


def _is_wrapped(value: Any) -> bool:
    return isinstance(value, dict) and "$result" in value
