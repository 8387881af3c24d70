"""Holds a tool request open while its call runs. Sends progress, and the forms of revisions before 2026-07-28."""

from __future__ import annotations

import time
from contextlib import aclosing
from dataclasses import replace
from typing import Any

import anyio
from mcp.server import ServerRequestContext

from streammesh.gateway.callers import Caller
from streammesh.gateway.calls import Calls
from streammesh.gateway.mcp import forms, results
from streammesh.gateway.mcp.elicitation import declares_forms, new_form_id, question_of
from streammesh.gateway.mcp.request_stream import STREAM, RequestStream, ResumePoint
from streammesh.gateway.mcp.sessions import NOT_SHOWN
from streammesh.gateway.mcp.stdio_forms import StdioForms
from streammesh.gateway.problems import Unavailable
from streammesh.gateway.views import CallView

#: How often a request checks whether its form has failed. A valid answer wakes the request immediately.
FORM_POLL_S = 1.0
#: The outcome of a form that has no reply when the time is up.
_STILL_OPEN = "still open"

Context = ServerRequestContext[Any, Any]


def stream_of(ctx: Context) -> RequestStream | None:
    """Return the event stream of a request in an HTTP session."""
    return None if ctx.request is None else ctx.request.scope.get(STREAM)


def has_forms(ctx: Context) -> bool:
    stream = stream_of(ctx)
    return stream.session.has_forms if stream else declares_forms(ctx.session.client_capabilities)


class WaitingRequest:
    """One request that waits for a call.

    ``seconds`` covers the whole request, including reconnections, because a client cancels a request at its timeout.
    An open form outlasts the request, and the session's next request for the call waits for the same form.
    """

    def __init__(
        self, calls: Calls, caller: Caller, ctx: Context, view: CallView, seconds: float, stdio: StdioForms
    ) -> None:
        self._calls, self._caller, self._ctx, self._view = calls, caller, ctx, view
        self._stream, self._stdio = stream_of(ctx), stdio
        #: The form that an earlier request has left open.
        self._inherited = ""
        self._point = ResumePoint(request=ctx.request_id or 0, call=view.id, until=time.time() + seconds)
        if self._stream and (resumed := self._stream.resumed):
            self._point.until, self._point.form = min(resumed.until, self._point.until), resumed.form
        self._asks = has_forms(ctx) and bool(self._stream or ctx.session.can_send_request)
        self._progress, self._status = float("-inf"), ""

    async def wait(self, *, past_questions: bool = False) -> CallView:
        """Wait for the end or a question that this request cannot ask. ``past_questions`` skips the open ones."""
        if self._stream and not self._view.final:
            await self._stream.emit(self._point)
        try:
            if self._stream and self._asks:
                self._inherited = await self._stream.session.open_form(self._view.id)
                self._point.form = self._point.form or self._inherited
            await self._follow(self._keys() if past_questions else [])
            while self._asks and (self._view.questions or self._point.form) and not self._calls.stopping.is_set():
                if not await self._ask():
                    return self._view
                await self._follow([])
        except Unavailable:
            pass  # The client still needs the ID to continue later.
        if self._asks and self._view.questions:
            # The next request shows the form. An outage or a deployment must not give the question to the model.
            if self._point.form != self._inherited:
                await self._withdraw_form()
            return replace(self._view, state="working", questions=())
        return self._view

    def _keys(self) -> list[str]:
        return [question.key for question in self._view.questions]

    async def _follow(self, known: list[str]) -> None:
        """Send progress notifications until the call ends or asks a question that is not ``known``, or time is up."""

        def done() -> bool:
            return self._view.final or any(key not in known for key in self._keys())

        if done():
            return
        with anyio.move_on_after(self._point.until - time.time()):
            async with aclosing(self._calls.changes(self._caller, self._view.id)) as changes:
                async for view in changes:
                    self._view = view
                    if done():
                        return
                    await self._report_progress()

    async def _report_progress(self) -> None:
        status = results.status_of(self._view)
        done, total = ((self._view.progress or {}).get(name) for name in ("done", "total"))
        if not isinstance(done, int | float):
            done, total = max(self._progress, 0) + 1, None
        # The protocol requires increasing values, but a retried task starts again.
        if status != self._status and done > self._progress:
            self._progress, self._status = done, status
            await self._ctx.session.report_progress(done, total if type(total) in (int, float) else None, status)

    async def _ask(self) -> bool:
        """Show the form of one question. Return False if the client fails to show it or to complete it in time."""
        key = question_of(self._point.form)[1] if self._point.form else self._keys()[0]
        problem = ""
        # A program would send the same invalid answer forever.
        for _ in range(2):
            if key not in self._keys():
                await self._close_form()
                return True
            form = forms.form_of(self._view.questions[self._keys().index(key)], problem)
            problem = await (self._on_stream(self._stream, key, form) if self._stream else self._directly(key, form))
            if problem in ("", NOT_SHOWN, _STILL_OPEN):
                break
        return not problem

    async def _directly(self, key: str, form: dict[str, Any]) -> str:
        """Ask over the client's own connection, as on stdio, and return the outcome."""
        seconds = self._point.until - time.time()
        outcome = await self._stdio.ask(self._ctx.session, self._caller, self._view.id, key, form, seconds)
        if outcome is None:
            return _STILL_OPEN
        self._view = await self._calls.view(self._caller, self._view.id)
        return outcome

    async def _on_stream(self, stream: RequestStream, key: str, form: dict[str, Any]) -> str:
        """Send the form unless the client already shows it, and wait until a replica takes the reply or time is up."""
        point, outcome = self._point, None
        if not point.form:
            point.form = new_form_id(point.call, key)
            await stream.emit(point, {"id": point.form, "method": "elicitation/create", "params": form})
        while key in self._keys() and not outcome and not self._calls.stopping.is_set():
            seconds = min(FORM_POLL_S, max(point.until - time.time(), 0))
            self._view = await self._calls.wait(
                self._caller, point.call, seconds, until=lambda view: all(q.key != key for q in view.questions)
            )
            outcome = await stream.session.outcome(point.form)
            if not seconds and not outcome and key in self._keys():
                if point.form != self._inherited:
                    await stream.session.set_open_form(point.call, point.form)
                stream.form_open = True
                return _STILL_OPEN
        await self._close_form()
        return outcome or ""

    async def _close_form(self) -> None:
        """Forget the current form, and withdraw it unless the client has replied."""
        if self._stream and self._point.form:
            if self._inherited:
                await self._stream.session.set_open_form(self._point.call, "")
            if await self._stream.session.outcome(self._point.form) is None:
                await self._withdraw_form()
        self._point.form = ""

    async def _withdraw_form(self) -> None:
        form, self._point.form = self._point.form, ""
        if form and self._stream:
            await self._stream.emit(self._point, {"method": "notifications/cancelled", "params": {"requestId": form}})
