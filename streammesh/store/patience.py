"""Tells the callers that wait for each call from those that stop waiting once an outage is known."""

from __future__ import annotations

from contextvars import ContextVar

from streammesh.runtime.protected_tasks import agent_loop
from streammesh.wire.work_key import in_handler


class DefaultPatience(float):
    """Tells the default from an explicit ``patience=10``."""


DEFAULT_PATIENCE: float = DefaultPatience(10.0)
#: Set while a sync client connects for a handler, which it does in another context.
for_agent = ContextVar("streammesh_for_agent", default=False)


class KnownOutage(Exception):
    """The cause of a `StoreUnavailable` that was raised without retries."""


def in_agent() -> bool:
    """Return whether the caller is an agent or one of its handlers, which wait for each call."""
    return agent_loop.get() is not None or in_handler() or for_agent.get()
