"""The marks on a task or run that a gateway started for an outside caller. See lua/lib/gateway_calls.lua."""

from __future__ import annotations

from collections.abc import Mapping

#: Names the caller. Steps and child runs inherit this header.
OWNER_HEADER = "gateway.owner"
#: These also name the caller, but only on the call itself, so their index entries list and count calls without steps.
#: The second header is removed when the call ends, or when its caller has abandoned a question.
CALL_HEADER, OPEN_HEADER = "gateway.call", "gateway.open"
UNINHERITED_HEADERS = frozenset((CALL_HEADER, OPEN_HEADER))
#: Marks a call whose questions a model may not answer, so that gateways with other rules also enforce this.
HUMAN_HEADER = "gateway.human"

#: Entries of the record's `waiters` field. The first is followed by the call's retention in ms.
CALL_WAITER, NOTIFY_WAITER = "unique=~call/", "unique=~notify"
#: The capability of the tasks that deliver the notifications of a call with `NOTIFY_WAITER`.
PUSH_CAPABILITY = "streammesh.push"
#: Starts the owner's name of a call that a webhook started.
HOOK_OWNER = "hook:"
#: Explains why a task cannot run again.
FINAL_CALL = (
    "is a gateway call, which cannot run again after it has ended; its caller can start a new call, or you can "
    "enqueue its payload as a new task"
)
_SHOWN = "Shown to the caller: "


def caller_line(text: str) -> str:
    """Return the first line of `error_detail` for a task with an invalid payload. No other line reaches the caller."""
    return f"{_SHOWN}{' '.join(text.split())}\n".encode(errors="replace").decode() if text else ""


def input_problem(fields: Mapping[str, str]) -> str | None:
    """Return the text that `caller_line` put in the record of a dead task, or None."""
    line = fields.get("error_detail", "").partition("\n")[0]
    return line.removeprefix(_SHOWN) if fields.get("reason") == "invalid_payload" and line.startswith(_SHOWN) else None


def call_retention(fields: Mapping[str, str]) -> float | None:
    """Return a gateway call's retention in seconds, or None if the record ``fields`` are not those of a call."""
    for waiter in fields.get("waiters", "").split():
        if waiter.startswith(CALL_WAITER):
            return int(waiter.removeprefix(CALL_WAITER)) / 1000
    return None


def end_is_final(fields: Mapping[str, str]) -> bool:
    """Return whether the task is a call whose caller may have seen its end, which MCP and A2A define as final."""
    return call_retention(fields) is not None and not fields.get(f"header.{CALL_HEADER}", "").startswith(HOOK_OWNER)
