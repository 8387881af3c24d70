"""Asks a person to approve a tool call."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from streammesh import Run
from streammesh.errors import Declined
from streammesh.integrations.llm.versions import has_feature

#: Keeps a question and its options below the size limit of `Run.ask`.
MAX_QUESTION_BYTES = 15_600


@dataclass(frozen=True, slots=True)
class Approval:
    """The decision about a tool call: whether it was ``approved``, ``by`` whom, and their ``note``.

    If the question ``timed_out``, the call is not approved, and ``by`` is empty.
    """

    approved: bool
    by: str = ""
    note: str = ""
    timed_out: bool = False


@dataclass(frozen=True, slots=True)
class Approvers:
    """The options for an agent's approvals. ``denial`` is the framework's word for the option other than approve."""

    denial: str
    to: str
    timeout: float | timedelta | None
    question: Callable[[Any, Any], Any] | None
    on_decision: Callable[[Any, Any, Approval], Any] | None

    async def decide(self, run: Run, context: Any, call: Any, default_question: str) -> Approval:
        """Ask about a tool call, and report the decision to the application."""
        question = self.question and await _result_of(self.question(context, call))
        approval = await self._ask(run, _fitting(question or default_question))
        if self.on_decision is not None:
            await _result_of(self.on_decision(context, call, approval))
        # The name and the note change the conversation, which an older run may have passed to a step.
        return approval if has_feature(run, "approvals") else Approval(approval.approved, timed_out=approval.timed_out)

    async def _ask(self, run: Run, question: str) -> Approval:
        options = ["approve", self.denial]
        try:
            answer = await run.ask(question, options=options, to=self.to, timeout=self.timeout, details=True)
        except TimeoutError:
            return Approval(False, timed_out=True)
        except Declined as declined:
            if not has_feature(run, "declines"):
                raise
            return Approval(False, declined.by, declined.note)
        return Approval(answer.value == "approve", answer.by, answer.note)


def message_for_model(approval: Approval) -> str | None:
    """Return the model's message about a decision, or None if the framework's default is enough.

    Send it with the tool's result. A model may take a separate message about an approval for a new request.
    """
    if approval.timed_out:
        return "The tool call was not approved in time."
    if not approval.note:
        return None
    if approval.approved:
        return f"Note from the reviewer who approved this call: {approval.note}"
    return f"The tool call was denied. Note from the reviewer: {approval.note}"


async def _result_of(returned: Any) -> Any:
    return await returned if inspect.isawaitable(returned) else returned


def _fitting(question: str) -> str:
    """Cut a long question, because its length may depend on the model or a customer."""
    shown = question
    while len(json.dumps(shown, ensure_ascii=False).encode(errors="replace")) > MAX_QUESTION_BYTES:
        shown = shown[: min(MAX_QUESTION_BYTES, len(shown) * 9 // 10)]
    return shown if shown is question else f"{shown}… ({len(question) - len(shown)} more characters are not shown)"
