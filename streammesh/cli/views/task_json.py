"""Render a task record as JSON."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streammesh.store.lenient_replies import whole

if TYPE_CHECKING:
    from streammesh.tasks.record import TaskRecord


#: Record fields whose values are JSON.
_JSON = ("payload", "result", "progress")
_ORDER = (
    "state",
    "capability",
    "payload",
    "result",
    "reason",
    "error",
    "progress",
    "agent",
    "attempt",
    "failures",
    "deaths",
    "enqueued_at",
    "due",
    "delay",
    "deadline",
    "started_at",
    "finished_at",
    "priority",
    "to",
    "correlation",
    "causation",
)


def record_json(record: TaskRecord) -> dict[str, Any]:
    """Return a task record for JSON output, with its JSON and numeric fields decoded."""
    value: dict[str, Any] = {"id": record.id}
    for name in sorted(record.fields, key=_rank):
        text = record.fields[name]
        if name in _JSON:
            value[name] = decoded(text)
        elif name in ("attempt", "failures", "deaths", "due", "delay", "deadline") and text.isdecimal():
            value[name] = whole(text)
        else:
            value[name] = text
    return value


def decoded(text: str) -> Any:
    """Decode JSON, or return the text unchanged if it is not valid JSON."""
    from streammesh.errors import PayloadError
    from streammesh.serialization import codec

    try:
        return codec.decode(text)
    except PayloadError:
        # For example, a malformed payload that was added with redis-cli.
        return text


def _rank(name: str) -> tuple[int, str]:
    return (_ORDER.index(name) if name in _ORDER else len(_ORDER), name)
