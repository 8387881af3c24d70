"""Dispatch of direct messages, broadcasts and scatter-gather requests to their handlers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from streammesh.agent.claiming.timing import ServerClock
from streammesh.agent.messages.ignored_options import IgnoredOptions
from streammesh.agent.messages.message_threads import MessageThreads
from streammesh.client.mesh import Mesh
from streammesh.declarations.signature import written
from streammesh.errors import BoundaryError, PayloadError
from streammesh.messaging.message import FORWARDED, Message
from streammesh.messaging.messages import RESERVED
from streammesh.runtime.guarded_call import Raised
from streammesh.runtime.protected_tasks import unlisted
from streammesh.serialization.codec import fitting
from streammesh.wire.error_text import error_text, exc_info
from streammesh.wire.lineage import Lineage, lineage
from streammesh.wire.text_checks import check_entry
from streammesh.wire.times import milliseconds
from streammesh.wire.work_key import IN_MESSAGE, current_work

SLOW_HANDLER_WARNING_S = 60.0

_log = logging.getLogger("streammesh.agent")


@dataclass(eq=False, repr=False)
class MessageHandlers:
    """An agent's handlers by message type. Synchronous handlers run in ``threads``.

    If a message needs no reply and its type is in ``shared``, it goes to each of the included roles' handlers there.
    """

    mesh: Mesh
    me: str
    handlers: Mapping[str, Callable[..., Any]]
    clock: ServerClock
    threads: MessageThreads
    ignored: IgnoredOptions
    shared: Mapping[str, Sequence[Callable[..., Any]]] = field(default_factory=dict)

    def __contains__(self, type: object) -> bool:
        return type in self.handlers

    def failed(self, fields: Mapping[str, str], error: Exception, what: str = "message") -> str:
        """Log an exception raised by `hear`, and return its text."""
        cause = error.error if isinstance(error, Raised) else error
        text = error_text(cause)
        log_args = (self.me, what, fields.get("id"), fields.get("type"), text)
        if isinstance(error, PayloadError):
            # Only a warning, because the fault lies with the sender.
            _log.warning("agent=%s %s %s of type %s cannot be read: %s", *log_args)
        else:
            trace = None if isinstance(cause, BoundaryError) else exc_info(cause)
            _log.error("agent=%s %s %s of type %s failed: %s", *log_args, exc_info=trace)
        return text

    async def hear(
        self,
        fields: Mapping[str, str],
        *,
        request: bool = False,
        left: Callable[[], bool] | None = None,
        line: Lineage | None = None,
    ) -> str:
        """Run a message's handler and return the reply as '<status> <body>'.

        Raises `Raised` if the handler fails, and `PayloadError` if the message is malformed. ``left`` is passed to
        `in_thread`. ``line`` replaces the lineage in ``fields``.
        """
        kind = fields.get("type", "")
        deadline = fields.get("deadline")
        if request and deadline and self.clock.now() >= milliseconds(deadline):
            return "expired the deadline passed before the agent read the request"
        listener = self.handlers.get(kind)
        if listener is None:
            known = ", ".join(sorted(name for name in self.handlers if not name.startswith(RESERVED))) or "none"
            return f"not_understood agent {self.me} has no handler for messages of type {kind!r} (it knows: {known})"
        self.ignored.warn("on", kind)
        check_entry(fields)
        line = line or Lineage.of_message(fields, fields.get("id", ""), self.me)
        message = Message.of(fields, line, self.mesh)
        # Only requests propagate their deadline, because a late event is still valid.
        lineage.set(line if request else line._replace(deadline=None))
        current_work.set(IN_MESSAGE)
        warning_timer = asyncio.get_running_loop().call_later(SLOW_HANDLER_WARNING_S, self._warn_slow, fields)
        try:
            if not request and kind in self.shared:
                await self._tell_each(fields, line, left)
                return "replied null"
            reply: str = await self.threads.call(listener, message, left=left, finish=partial(_encode_reply, listener))
            return reply
        finally:
            warning_timer.cancel()

    async def _tell_each(self, fields: Mapping[str, str], line: Lineage, left: Callable[[], bool] | None) -> None:
        """Call the roles concurrently, each with its own copy of the payload. Raise one error, and log the others."""
        calls = [
            unlisted(self.threads.call(listener, Message.of(fields, line, self.mesh), left=left))
            for listener in self.shared[fields["type"]]
        ]
        ends = zip(calls, await asyncio.gather(*calls, return_exceptions=True), strict=True)
        errors = [
            end if isinstance(end, Exception) else Raised(end)
            for call, end in ends
            if call.cancelled() or call.exception()
        ]
        for error in errors[1:]:
            self.failed(fields, error)
        if errors:
            raise errors[0]

    def _warn_slow(self, fields: Mapping[str, str]) -> None:
        _log.warning(
            "agent=%s message %s of type %s is still being handled after %.0f s",
            self.me,
            fields.get("id"),
            kind_of(fields),
            SLOW_HANDLER_WARNING_S,
        )


def kind_of(fields: Mapping[str, str]) -> str:
    """Return a message's type, followed by the topic if it is a vote or collection."""
    return f"{fields.get('type', '')} {fields.get('topic', '')}".rstrip()


def _encode_reply(listener: Callable[..., Any], answer: Any) -> str:
    """Encode a handler's return value as '<status> <body>'."""
    if answer is FORWARDED:
        return "forwarded to another agent"
    return f"replied {fitting(written(listener, answer, 'answer'), 'answer').decode()}"
