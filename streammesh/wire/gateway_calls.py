"""The marks on a task or run that a gateway started for an outside caller. See lua/lib/gateway_calls.lua."""

from __future__ import annotations

from collections.abc import Mapping

#: Names the caller. Steps and child runs inherit this header.
OWNER_HEADER = "gateway.owner"
#: These also name the caller, but only on the call itself, so their index entries list and count calls without steps.
#: The second header is removed when the call ends.
CALL_HEADER, OPEN_HEADER = "gateway.call", "gateway.open"
UNINHERITED_HEADERS = frozenset((CALL_HEADER, OPEN_HEADER))

#: Entries of the record's `waiters` field. The first is followed by the call's retention in ms.
CALL_WAITER, NOTIFY_WAITER = "unique=~call/", "unique=~notify"
#: The capability of the tasks that deliver the notifications of a call with `NOTIFY_WAITER`.
PUSH_CAPABILITY = "streammesh.push"


def call_retention(fields: Mapping[str, str]) -> float | None:
    """Return a gateway call's retention in seconds, or None if the record ``fields`` are not those of a call."""
    for waiter in fields.get("waiters", "").split():
        if waiter.startswith(CALL_WAITER):
            return int(waiter.removeprefix(CALL_WAITER)) / 1000
    return None
