"""The reserved field names of stream entries. All other fields are user headers."""

from __future__ import annotations

_COMMON = frozenset(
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
#: Reserved fields of a message.
ENTRY_FIELDS = _COMMON | {"request", "source"}
#: The agent name with which a task stays. No header can have this name.
NAMED = "~named"
#: The task options that replace the handler's ``timeout`` and ``retries``. No header can have these names either.
ATTEMPT_TIMEOUT, RETRY_LIMIT = "~attempt_timeout", "~retry_limit"
#: The claim script adds this field if further callers can lift the task's deadline.
SHARED = "~shared"
#: The header with the agent names that may run an auctioned task, unless it has ``fallback="queue"``.
BIDDERS = "auction.bidders"
#: Reserved fields of a task.
HEADERS_TAKEN = _COMMON | {"bounds"}
#: The fields of a task's entry that its handler does not receive as headers.
NOT_HEADERS = HEADERS_TAKEN | {NAMED, ATTEMPT_TIMEOUT, RETRY_LIMIT, SHARED}


def header_field(name: str) -> str:
    """Return the field of a message that holds the header ``name``. A prefix keeps it apart from the message's own."""
    return f"header.{name}" if name in ENTRY_FIELDS or name == "number" or name.startswith("header.") else name
