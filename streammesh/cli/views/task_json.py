"""Render a task record as JSON."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streammesh.store.lenient_replies import whole

if TYPE_CHECKING:
    from streammesh.cli.output import Output
    from streammesh.tasks.record import TaskRecord


#: Record fields whose values are JSON.
_JSON = ("payload", "result", "progress", "cause_data")
_ORDER = (
    "state",
    "capability",
    "payload",
    "result",
    "reason",
    "error",
    "cause_data",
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
    """Decode a stored field. See `sized_field`."""
    from streammesh.inspection.large_value_sizes import sized_field

    return sized_field(text)


def shown(out: Output, value: Any) -> str:
    """Return a value as JSON, or the size of a large value that has not been fetched."""
    from streammesh.inspection.large_value_sizes import size_text
    from streammesh.serialization.large_reference import LargeValue

    return f"{size_text(value)}; show it with --full" if isinstance(value, LargeValue) else out.value(value)


def _rank(name: str) -> tuple[int, str]:
    return (_ORDER.index(name) if name in _ORDER else len(_ORDER), name)
