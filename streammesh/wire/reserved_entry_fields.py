"""Fields of stream entries that the wire uses itself; all others are headers."""

from __future__ import annotations

_OF_TASKS_AND_MESSAGES = frozenset(
    [
        "id",
        "payload",
        "attempt",
        "at",
        "capability",
        "deadline",
        "run",
        "step",
        "correlation",
        "causation",
        "hops",
        "via",
        "traceparent",
        "by",
        "refused",
        "first_attempt_at",
        "key",
        "cost",
        "reply_to",
        "type",
    ]
)
#: Fields of a message that the wire uses itself; they are not the user's headers.
ENTRY_FIELDS = _OF_TASKS_AND_MESSAGES | {"request", "source"}
#: The same of a task.
HEADERS_TAKEN = _OF_TASKS_AND_MESSAGES | {"bounds"}
