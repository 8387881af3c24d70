"""The common base of the journaled models, sessions, tools and servers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from streammesh import current_run
from streammesh.integrations.llm.credentials import redact_error
from streammesh.integrations.openai_agents.errors import dump_error


class Proxy:
    """Forwards every attribute that it does not define, because the SDK also calls private hooks."""

    def __init__(self, wrapped: Any) -> None:
        self._wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_wrapped"), name)


async def step(
    name: str, function: Callable[[], Awaitable[Any]], more_data: Callable[[Any], Any] = lambda _: {}, **options: Any
) -> Any:
    """Run ``function`` with the ``options`` of `Run.library_step`. ``more_data(error)`` adds error data."""

    async def redacting() -> Any:
        try:
            return await function()
        except Exception as error:
            redact_error(error)
            raise

    def error_data(error: BaseException) -> dict[str, Any] | None:
        return {**(dump_error(error) or {}), **more_data(error)} or None

    if (run := current_run()) is None:
        # The inner run of Agent.as_tool inherits journaled objects, and is already part of a step.
        return await redacting()
    return await run.library_step(name, redacting, error_data=error_data, **options)
