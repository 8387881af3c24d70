"""The adapter's state during one ``agent.run`` in workflow code."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from pydantic_ai import RunContext, exceptions
from pydantic_ai.messages import ModelResponse

from streammesh import Run
from streammesh.errors import StepFailed
from streammesh.integrations.llm.retry_keys import RetryKeys
from streammesh.integrations.pydantic_ai.concurrency import LimiterSlots

_current: ContextVar[Conversation] = ContextVar("streammesh_conversation")


class Conversation:
    """One agent run, which has started with the context ``ctx``."""

    def __init__(self, ctx: RunContext[Any] | None = None) -> None:
        self.ctx = ctx
        #: How many failed attempts the latest response has brought from inside its step.
        self.journaled_attempts = 0
        #: The paths of the model requests since the last tool call, with their permits.
        self.latest_requests: list[str] = []
        #: By tool call ID: the notes of approvals, which only the model sees.
        self.notes: dict[str, str] = {}
        self.slots = LimiterSlots(ctx and ctx.agent)
        self._keys = RetryKeys()

    @staticmethod
    def current() -> Conversation:
        """Return the innermost agent run. Steps that prepare a run get an empty one."""
        return _current.get(None) or Conversation()

    @contextmanager
    def entered(self, run: Run) -> Iterator[None]:
        """Make this the current agent run. If the framework rejects its answers, a retry asks the model again.

        A request that led to a tool call keeps its answer, because a new answer would call the tool again.
        """
        token = _current.set(self)
        try:
            yield
        except exceptions.UnexpectedModelBehavior as error:
            if not isinstance(error.__cause__, StepFailed):
                run.blame(error, *self.latest_requests)
            raise
        finally:
            # The coroutines of a parked run may be closed in another context.
            with suppress(ValueError):
                _current.reset(token)

    def retry_key(self, ctx: RunContext[Any] | None) -> str:
        """Identify an operation by its place in the conversation, using only values that a replay repeats."""
        if ctx is None:
            return ""
        # A response keeps its recorded timestamp, so that stands for the whole conversation before it.
        latest = [
            message.timestamp.isoformat()
            if isinstance(message, ModelResponse)
            else (message.instructions, [getattr(part, "content", None) for part in message.parts])
            for message in ctx.messages[-2:]
        ]
        return self._keys.of(ctx.prompt, ctx.tool_call_id, latest)


def section(run: Run, agent_name: str, deps: object = None) -> AbstractContextManager[None]:
    """Open the section of an agent's steps."""
    name = re.sub(r"[^A-Za-z0-9_.-]+", "-", agent_name)
    # Names that look like the path of an asyncio task are reserved.
    name = name if re.match(r"(?!c[\d.]*$)[A-Za-z_]", name) else f"_{name}"
    return run.section(name[:64], inline_threads=True, depends_on=deps)
