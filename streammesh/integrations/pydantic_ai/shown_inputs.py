"""Describes the inputs of steps for the console."""

from __future__ import annotations

from typing import Any

from pydantic_ai.messages import BinaryContent, FileUrl, ModelMessage, ModelRequest, ModelResponse

_ROLES = {"user-prompt": "user", "system-prompt": "system"}


def model_input(model: str, messages: list[ModelMessage]) -> dict[str, Any]:
    """Describe what is new since the last response, so that the journal does not repeat the conversation."""
    start = next((n for n in range(len(messages), 0, -1) if isinstance(messages[n - 1], ModelResponse)), 0)
    shown: dict[str, Any] = {"model": model}
    requests = [message for message in messages[max(0, start - 2) :] if isinstance(message, ModelRequest)]
    if requests and (last := requests[-1]).instructions:
        first = requests[0]
        if not start or first is last or (first.run_id, first.instructions) != (last.run_id, last.instructions):
            shown["instructions"] = last.instructions
    return shown | {"messages": [_part(part) for message in messages[start:] for part in message.parts]}


def _part(part: Any) -> dict[str, Any]:
    tool = getattr(part, "tool_name", None)
    role = {"role": "tool", "name": tool} if tool else {"role": _ROLES.get(part.part_kind, part.part_kind)}
    return role | {"content": plain(getattr(part, "content", None))}


def plain(value: Any) -> Any:
    """Return a JSON form of any value. Attachments are only named, because their URLs may be signed."""
    if isinstance(value, BinaryContent):
        return f"({value.media_type}, {len(value.data)} bytes)"
    if isinstance(value, FileUrl):
        return f"({type(value).__name__})"
    if isinstance(value, dict):
        return {str(name): plain(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(plain, value)]
    return value if value is None or isinstance(value, str | bytes | int | float) else str(value)
