"""Puts the tool approvals of a Pydantic AI agent into the inbox."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.messages import ModelMessage, ModelRequest, ToolCallPart, ToolReturnPart
from pydantic_ai.tools import DeferredToolRequests, DeferredToolResults, ToolDenied

from streammesh import current_run
from streammesh.integrations.llm.approvals import Approval, Approvers, message_for_model
from streammesh.integrations.pydantic_ai.conversation import Conversation

MAX_SHOWN_ARGUMENT_CHARS = 3000


def ask_people(
    *,
    to: str = "",
    timeout: float | timedelta | None = None,
    question: Callable[[RunContext[Any], ToolCallPart], str | Awaitable[str | None] | None] | None = None,
    on_decision: Callable[[RunContext[Any], ToolCallPart, Approval], object] | None = None,
) -> HandleDeferredToolCalls[Any]:
    """Return a capability that puts each tool approval into the inbox, with the options "approve" and "deny".

    ``to`` and ``timeout`` are those of `Run.ask`. A call that is declined or not answered in time is denied. The model
    receives the person's note. Outside a workflow, the approvals are left to the agent's caller.

    - ``question(ctx, call)`` returns the question's text, or None for the default.
    - ``on_decision(ctx, call, approval)`` receives each `Approval` before the tool runs.

    Both functions are workflow code, and may be async.
    """
    approvers = Approvers("deny", to, timeout, question, on_decision)

    async def handle(ctx: RunContext[Any], requests: DeferredToolRequests) -> DeferredToolResults | None:
        if (run := current_run()) is None or not requests.approvals:
            return None
        validated = requests.validated_args
        calls = [
            replace(call, args=validated.get(call.tool_call_id) or call.args_as_dict()) for call in requests.approvals
        ]
        approvals = await asyncio.gather(*(approvers.decide(run, ctx, call, _question(call)) for call in calls))
        results = DeferredToolResults()
        for call, approval in zip(calls, approvals, strict=True):
            message = message_for_model(approval)
            results.approvals[call.tool_call_id] = approval.approved or (ToolDenied(message) if message else False)
            if approval.by:
                results.answered_by[call.tool_call_id] = approval.by
            if approval.approved and message:
                Conversation.current().notes[call.tool_call_id] = message
        return results

    return HandleDeferredToolCalls(handler=handle)


def with_notes(messages: list[ModelMessage], notes: dict[str, str]) -> list[ModelMessage]:
    """Return a copy of the messages in which the results of approved calls have the reviewers' ``notes``."""

    def noted(part: Any) -> Any:
        if not isinstance(part, ToolReturnPart) or (note := notes.get(part.tool_call_id)) is None:
            return part
        if isinstance(part.content, str):
            return replace(part, content=f"{part.content}\n\n{note}")
        return replace(part, content=[*part.content, note] if isinstance(part.content, list) else [part.content, note])

    return [
        replace(message, parts=[*map(noted, message.parts)]) if isinstance(message, ModelRequest) else message
        for message in messages
    ]


def _question(call: ToolCallPart) -> str:
    shown = json.dumps(call.args, ensure_ascii=False)
    if (hidden := len(shown) - MAX_SHOWN_ARGUMENT_CHARS) > 0:
        shown = f"{shown[:MAX_SHOWN_ARGUMENT_CHARS]}… ({hidden} more characters are not shown)"
    return f"Allow the tool call {call.tool_name} {shown}?"
