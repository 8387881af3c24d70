"""Warns that the options of `Agent.on` and `Agent.votes` do not apply to what is sent to a process."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable

from streammesh.handlers.handler import Handler
from streammesh.wire.roles import Verb

_log = logging.getLogger("streammesh.agent")


class IgnoredOptions:
    """Warns once for each of the ``handlers``. Those of the capabilities in ``pooled`` always run in a worker."""

    def __init__(self, me: str, handlers: Iterable[Handler], pooled: Collection[str]) -> None:
        self._me = me
        self._options: dict[tuple[Verb, str], str] = {}
        for handler in handlers:
            given: dict[str, object] = {"limits=": handler.limits}
            if handler.capability not in pooled:
                given |= {"retries=": handler.policy, "timeout=": handler.timeout, "isolation=": handler.apart}
            if handler.adapts and (names := sorted(name for name, value in given.items() if value)):
                self._options[handler.adapts.verb, handler.adapts.subject] = ", ".join(names)

    def warn(self, verb: Verb, subject: str) -> None:
        """Call this before a function gets a message or ballot that is not a role's task."""
        if self._options and (options := self._options.pop((verb, subject), "")):
            _log.warning(
                "agent=%s @agent.%s(%r) got a call without roles=, so it ignores %s; to apply such options, use "
                "%s(…, roles=[…])",
                self._me,
                verb,
                subject,
                options,
                "collect" if verb == "on" else "vote",
            )
