"""Shows forms over stdio, for revisions before 2026-07-28. As over HTTP, a form outlasts the request that sent it."""

from __future__ import annotations

import asyncio
from typing import Any

from mcp import MCPError
from mcp.server.session import ServerSession
from pydantic import ValidationError

from streammesh.gateway.callers import Caller
from streammesh.gateway.calls import Calls
from streammesh.gateway.mcp.elicitation import submit_forms
from streammesh.gateway.mcp.sessions import NOT_SHOWN
from streammesh.gateway.problems import CallError
from streammesh.gateway.views import CallView


class StdioForms:
    """The forms of the only client. An outcome is `NOT_SHOWN`, why the answer is invalid, or ''."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        #: By call and question key: the open forms, and the failed ones that no request has seen yet.
        self._forms: dict[tuple[str, str], asyncio.Task[str]] = {}

    def is_open(self, view: CallView) -> bool:
        return any((view.id, question.key) in self._forms for question in view.questions)

    async def ask(
        self, session: ServerSession, caller: Caller, id: str, key: str, form: dict[str, Any], seconds: float
    ) -> str | None:
        """Send the form unless the client already shows it. Return its outcome, or None after ``seconds``."""

        def forget(task: asyncio.Task[str]) -> None:
            if self._forms.get((id, key)) is task:
                del self._forms[id, key]

        def forget_unless_rejected(task: asyncio.Task[str]) -> None:
            if task.cancelled() or task.exception() or not task.result():
                forget(task)

        if (task := self._forms.get((id, key))) is None:
            task = self._forms[id, key] = asyncio.create_task(self._show(session, caller, id, key, form))
            task.add_done_callback(forget_unless_rejected)
        await asyncio.wait([task], timeout=max(seconds, 0))
        if not task.done():
            return None
        forget(task)
        return task.result()

    async def close(self) -> None:
        for task in self._forms.values():
            task.cancel()
        await asyncio.gather(*self._forms.values(), return_exceptions=True)

    async def _show(self, session: ServerSession, caller: Caller, id: str, key: str, form: dict[str, Any]) -> str:
        def is_closed(view: CallView) -> bool:
            return all(question.key != key for question in view.questions)

        # A late reply may have arrived since the request read the call.
        if is_closed(view := await self._calls.view(caller, id)):
            return ""
        replied = asyncio.create_task(session.elicit_form(form["message"], form["requestedSchema"]))
        closed = asyncio.create_task(self._calls.wait(caller, id, None, until=is_closed))
        try:
            await asyncio.wait([replied, closed], return_when=asyncio.FIRST_COMPLETED)
            # An outage must not take the form away from the person.
            if not replied.done() and not isinstance(closed.exception(), CallError):
                closed.result()
                return ""
            return (await submit_forms(self._calls, caller, view, {key: await replied})).get(key, "")
        except (MCPError, ValidationError):
            return NOT_SHOWN
        finally:
            # The SDK withdraws a form whose request is cancelled.
            replied.cancel()
            closed.cancel()
            await asyncio.gather(replied, closed, return_exceptions=True)
