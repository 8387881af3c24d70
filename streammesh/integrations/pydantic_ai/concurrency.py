"""Makes ``max_concurrency`` and a shared ``max_tool_concurrency`` limiter work in workflows.

Workflow code cannot wait for a limiter that other runs release. Each workflow run therefore gets a limiter of the same
size, and the steps wait for the shared one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from typing import Any

from pydantic_ai.concurrency import AbstractConcurrencyLimiter, ConcurrencyLimiter, get_concurrency_context

from streammesh import current_run
from streammesh.integrations.pydantic_ai.private_api import RUN_LIMITER, TOOL_LIMITER, max_queued


def separate_limiters(agent: Any) -> None:
    """Make workflow code see its own run's limiters in the agent's attributes."""
    if (_shared(agent, RUN_LIMITER) or _shared(agent, TOOL_LIMITER)) and not hasattr(type(agent), RUN_LIMITER):
        agent.__class__ = _with_run_limiters(agent.__class__)


def _shared(agent: Any, name: str) -> AbstractConcurrencyLimiter | None:
    limiter = getattr(agent, "__dict__", {}).get(name)
    return limiter if isinstance(limiter, AbstractConcurrencyLimiter) else None


@cache
def _with_run_limiters(kind: type) -> type:
    # The framework takes its slot before it calls any hook, so only the attribute itself can tell the callers apart.
    return type(kind.__name__, (kind,), {name: _run_limiter(name) for name in (RUN_LIMITER, TOOL_LIMITER)})


def _run_limiter(name: str) -> property:
    def read(agent: Any) -> Any:
        if (run := current_run()) is None or (shared := _shared(agent, name)) is None:
            return vars(agent)[name]
        if not isinstance(shared, ConcurrencyLimiter):
            return None
        # A limiter's waiters refer to the run, so a weak dictionary would never free it.
        limiters = vars(run).setdefault("pydantic_ai_limiters", {})
        return limiters.setdefault(shared, ConcurrencyLimiter(shared.max_running, max_queued=max_queued(shared)))

    return property(read)


class LimiterSlots:
    """The slots of the shared limiters for the steps of one agent run. Its concurrent steps count as one run."""

    def __init__(self, agent: Any) -> None:
        self._runs, self._tools = _shared(agent, RUN_LIMITER), _shared(agent, TOOL_LIMITER)
        self._steps = 0
        self._lock: asyncio.Lock | None = None

    @property
    def limits_runs(self) -> bool:
        """Whether the agent has ``max_concurrency``."""
        return self._runs is not None

    @asynccontextmanager
    async def held(self, step: str, *, is_tool: bool) -> AsyncIterator[None]:
        """Hold the slots for a step."""
        if self._runs is not None:
            # Created here, because it belongs to the event loop of the steps.
            self._lock = self._lock or asyncio.Lock()
            async with self._lock:
                if not self._steps:
                    await self._runs.acquire(step)
        self._steps += 1
        try:
            async with get_concurrency_context(self._tools if is_tool else None, step):
                yield
        finally:
            self._steps -= 1
            if self._runs is not None and not self._steps:
                self._runs.release()
