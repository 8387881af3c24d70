"""The handlers of an agent's messages, however a message comes: by mail, as a broadcast, or as a question to many."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from streammesh.agent.claiming.server_clock import ServerClock
from streammesh.agent.messages.message_threads import MessageThreads
from streammesh.client.mesh import Mesh
from streammesh.declarations.signature import written
from streammesh.errors import BoundaryError, PayloadError
from streammesh.messaging.message import FORWARDED, Message
from streammesh.messaging.messages import RESERVED
from streammesh.runtime.guarded_call import Raised
from streammesh.wire.error_text import error_text, exc_info
from streammesh.wire.lineage import Lineage, lineage
from streammesh.wire.text_checks import check_entry
from streammesh.wire.times import milliseconds

#: Seconds after which the log names a handler that still runs.
LONG = 60.0

_log = logging.getLogger("streammesh.agent")


class MessageHandlers:
    """Message type -> handler, of the agent ``me``; plain functions are called in ``threads``."""

    def __init__(
        self,
        mesh: Mesh,
        me: str,
        handlers: Mapping[str, Callable[..., Any]],
        clock: ServerClock,
        threads: MessageThreads,
    ) -> None:
        self._mesh = mesh
        self._me = me
        self._listeners = handlers
        self._clock = clock
        self._threads = threads

    def __contains__(self, type: object) -> bool:
        return type in self._listeners

    def failed(self, fields: Mapping[str, str], error: Exception, what: str = "message") -> str:
        """Log that a message could not be handled; returns why. ``error`` is the exception that `hear` raised."""
        cause = error.error if isinstance(error, Raised) else error
        text = error_text(cause)
        said = (self._me, what, fields.get("id"), fields.get("type"), text)
        if isinstance(error, PayloadError):
            # The sender wrote an unreadable message: this agent's code is not the cause.
            _log.warning("agent=%s %s %s of type %s cannot be read: %s", *said)
        else:
            trace = None if isinstance(cause, BoundaryError) else exc_info(cause)
            _log.error("agent=%s %s %s of type %s failed: %s", *said, exc_info=trace)
        return text

    async def hear(
        self, fields: Mapping[str, str], *, request: bool = False, left: Callable[[], bool] | None = None
    ) -> str:
        """Run the handler of a message; returns the word and the answer of a request.

        Raises Raised with the handler's exception, PayloadError for a message that cannot be read. ``left`` as in
        `in_thread`.
        """
        kind = fields.get("type", "")
        deadline = fields.get("deadline")
        if request and deadline and self._clock.now() >= milliseconds(deadline):
            return "expired the deadline passed before the agent could look"
        listener = self._listeners.get(kind)
        if listener is None:
            known = ", ".join(sorted(name for name in self._listeners if not name.startswith(RESERVED))) or "none"
            return f"not_understood agent {self._me} has no handler for messages of type {kind!r} (it knows: {known})"
        check_entry(fields)
        line = Lineage.of(fields, fields.get("id", ""), self._me)
        message = Message.of(fields, line, self._mesh)
        # Messages other than requests pass on everything but their deadline: an event is still true when it is late.
        lineage.set(line if request else line._replace(deadline=None))
        late = asyncio.get_running_loop().call_later(LONG, self._tell, fields)
        try:
            said: str = await self._threads.call(listener, message, left=left, finish=partial(_said, listener))
            return said
        finally:
            late.cancel()

    def _tell(self, fields: Mapping[str, str]) -> None:
        _log.warning(
            "agent=%s message %s of type %s has been handled for %.0f s, and still is",
            self._me,
            fields.get("id"),
            kind_of(fields),
            LONG,
        )


def kind_of(fields: Mapping[str, str]) -> str:
    """The type of a message, with the topic of a vote or collection."""
    return f"{fields.get('type', '')} {fields.get('topic', '')}".rstrip()


def _said(listener: Callable[..., Any], answer: Any) -> str:
    """The word and the answer of a request, as they are sent."""
    if answer is FORWARDED:
        return "forwarded to another agent"
    return f"replied {written(listener, answer, 'answer').decode()}"
