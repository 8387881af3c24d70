"""Presents a run's model requests, tool calls and approvals as a conversation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from streammesh.inspection.runs.run_history import RunSteps, Step
from streammesh.runs.engine.earlier_calls import scope_of
from streammesh.runs.engine.input_digest import digested
from streammesh.runs.engine.journal_records import Record
from streammesh.runs.model_steps import (
    Reply,
    ToolCall,
    exchange_of,
    in_section,
    is_model_step,
    model_name,
    parsed,
    reply_of,
    tool_name,
)


@dataclass(frozen=True, slots=True)
class Turn:
    """A step with what its record says about a model or tool. ``prompt`` has pairs of a speaker and the content."""

    step: Step
    section: str
    is_model: bool
    model: str
    tool: str
    prompt: list[tuple[str, Any]] | None
    reply: Reply | None
    superseded: bool


def conversation(run: RunSteps) -> list[Step]:
    """Return the steps of the run's LLM agents in journal order, including those that a retry has replaced."""
    sections = {scope_of(record["path"]) for record in run.records if is_model_step(record)}

    def belongs(step: Step) -> bool:
        record = run.records[step.index]
        if not in_section(record) or scope_of(step.path) not in sections:
            return False
        if step.what != "step":
            return step.what in ("ask", "call", "child")
        return bool(is_model_step(record) or tool_name(record) or step.usage or step.error or ".call_tool" in step.name)

    return sorted(filter(belongs, [*run.steps, *run.replaced]), key=lambda step: step.index) if sections else []


def turn_of(step: Step, record: Record) -> Turn:
    reply, is_model = reply_of(record), is_model_step(record)
    shown = record["shown"] if is_model and isinstance(record.get("shown"), dict) else {}
    if reply and (exchange := exchange_of(record)):
        shown = {"messages": exchange["messages"][:-1]}
    model, superseded = model_name(record), record["what"] == "superseded"
    return Turn(step, scope_of(step.path), is_model, model, tool_name(record), _prompt(shown), reply, superseded)


def _prompt(shown: dict[str, Any]) -> list[tuple[str, Any]] | None:
    if not isinstance(messages := shown.get("messages"), list):
        return None
    prompt = [("instructions", shown["instructions"])] if shown.get("instructions") else []
    for message in messages:
        match message:
            case {"role": "tool", "content": content}:
                prompt.append((f"tool {message.get('name') or 'result'}", parsed(content)))
            case {"role": str(role), "content": content}:
                prompt.append((role, content))
            case _:
                prompt.append(("message", message))
    return prompt


class RequestedCalls:
    """The tool calls that a run's models have requested, for tool steps that did not record their arguments."""

    def __init__(self, run: RunSteps) -> None:
        self._by_tool: dict[tuple[str, str], list[tuple[int, ToolCall]]] = {}
        self._by_digest: dict[tuple[str, str, str], list[ToolCall]] = {}
        for index, record in enumerate(run.records):
            for call in reply.calls if (reply := reply_of(record)) else ():
                tool = scope_of(record["path"]), call.name
                self._by_tool.setdefault(tool, []).append((index, call))
                self._by_digest.setdefault((*tool, digested([call.id, call.raw]).get("digest", "")), []).append(call)

    def executed_by(self, record: Record) -> ToolCall | None:
        """Return the call whose ID and arguments the OpenAI Agents adapter has used as the step's fingerprint."""
        calls = self._by_digest.get((scope_of(record["path"]), tool_name(record), record.get("digest", "-")), [])
        return calls[0] if calls and all(call.raw == calls[0].raw for call in calls) else None

    def before(self, index: int, record: Record) -> list[tuple[int, ToolCall]]:
        """Return the earlier requests for a step's tool, each with the index of its model step."""
        return [
            pair for pair in self._by_tool.get((scope_of(record["path"]), tool_name(record)), ()) if pair[0] < index
        ]
