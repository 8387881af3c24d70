"""Emits a model's text to the run's stream."""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.messages import AgentStreamEvent, PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta

from streammesh.integrations.pydantic_ai.steps import current_step


async def emit_text(
    handler: EventStreamHandler[Any] | None, ctx: RunContext[Any], events: AsyncIterable[AgentStreamEvent]
) -> None:
    """Emit the text in ``events`` to the run's stream, and pass all events on to the user's ``handler``."""
    run = step.run if (step := current_step.get()) else None

    async def emitting() -> AsyncIterator[AgentStreamEvent]:
        async for event in events:
            match event:
                case (
                    PartStartEvent(part=TextPart(content=text))
                    | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
                ) if text and run is not None:
                    run.emit(text)
            yield event

    stream = emitting()
    if handler is not None:
        await handler(ctx, stream)
    async for _ in stream:
        pass
