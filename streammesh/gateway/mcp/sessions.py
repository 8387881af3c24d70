"""MCP sessions that any replica can serve.

Before revision 2026-07-28, a cancellation and the reply to a form are separate HTTP requests. They may reach another
replica than the tool call did, so replicas leave each other short-lived notes in Redis. A session itself is not stored.
"""

from __future__ import annotations

import json
import secrets
from contextlib import suppress

from streammesh.gateway.attachments import digest
from streammesh.gateway.callers import Caller
from streammesh.gateway.calls import Calls, public_errors
from streammesh.gateway.problems import CallError
from streammesh.store.lenient_replies import fields_of

#: How long a request that has no result can be cancelled.
REQUEST_TTL_S = 86400
#: How long a cancellation waits for a request that it has overtaken.
NOTE_TTL_S = 60
#: How long later requests wait for an open form. They then send it again, because a host may drop a form silently.
FORM_TTL_S = 300
#: The outcome of a form that the client could not show.
NOT_SHOWN = "not shown"

_FORMS = ".forms"


def new_session_id(*, forms: bool = False) -> str:
    """Return an ID that also records whether the client has declared elicitation. The ID grants no access."""
    return secrets.token_urlsafe(18) + (_FORMS if forms else "")


class McpSession:
    """One client of a caller. Two hosts that share a token use the same request IDs, but have different sessions."""

    def __init__(self, calls: Calls, caller: Caller, id: str) -> None:
        self._calls, self.caller, self._id = calls, caller, id
        self.has_forms = id.endswith(_FORMS)

    async def link(self, request: object, call: str) -> None:
        """Record the call that a request waits for. If that fails, the client still needs the call's ID."""
        with suppress(CallError):
            await self._cancel_if_requested(request, await self._note(request, "call", call, REQUEST_TTL_S))

    async def cancel(self, request: object) -> None:
        """Cancel the call of a request, now or as soon as it is linked."""
        await self._cancel_if_requested(request, await self._note(request, "cancelled", "", NOTE_TTL_S))

    async def unlink(self, request: object) -> None:
        with suppress(CallError), public_errors():
            await self._calls.mesh.store.command("DEL", self._key(request))

    async def _cancel_if_requested(self, request: object, notes: dict[str, str]) -> None:
        # Both sides write before they read, so at least one of them sees both notes.
        if "call" in notes and "cancelled" in notes:
            await self._calls.cancel(self.caller, notes["call"])
            await self.unlink(request)

    async def set_outcome(self, form: str, outcome: str) -> None:
        await self._note(form, "outcome", outcome, FORM_TTL_S)

    async def outcome(self, form: str) -> str | None:
        """Return None before the client replies. Then return `NOT_SHOWN`, why the answer is invalid, or ''."""
        return (await self._notes(form)).get("outcome")

    async def set_open_form(self, call: str, form: str) -> None:
        """Record the form that outlasts its request, or '' when that form has closed."""
        await self._note(call, "form", form, FORM_TTL_S)

    async def open_form(self, call: str) -> str:
        return (await self._notes(call)).get("form", "")

    async def _notes(self, request: object) -> dict[str, str]:
        with public_errors():
            return fields_of(await self._calls.mesh.store.command("HGETALL", self._key(request)))

    async def _note(self, request: object, name: str, value: str, seconds: int) -> dict[str, str]:
        key = self._key(request)
        with public_errors():
            replies = await self._calls.mesh.store.commands(
                [("HSET", key, name, value), ("PEXPIRE", key, seconds * 1000), ("HGETALL", key)]
            )
        return fields_of(replies[-1])

    def _key(self, request: object) -> str:
        return self._calls.mesh.keys.attached("mcp-" + digest(json.dumps([self.caller.name, self._id, str(request)])))
