"""Reads the journal records of the adapters for LLM frameworks, without importing a framework.

The adapters' steps are inside a section. A model step is named ``model`` or ``model.<operation>``, and its result is
the framework's response. Any result may be wrapped as ``{"$result": …, "changes": …, "tokens": …}``. Journals hold
whatever a provider or another adapter wrote, so a record of another shape is treated as an ordinary step.
A LangGraph node may have any name. It is a model step if it has ``tokens``, and its wrapper has the ``exchange``.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from streammesh.errors import PayloadError
from streammesh.runs.engine.earlier_calls import is_task, scope_of
from streammesh.runs.engine.journal_records import Record
from streammesh.serialization import codec


@dataclass(frozen=True, slots=True)
class ToolCall:
    """A call that a model has requested. ``raw`` has its arguments as recorded, often as a JSON string."""

    name: str
    id: str
    raw: Any

    @property
    def arguments(self) -> Any:
        return parsed(self.raw)


@dataclass(frozen=True, slots=True)
class Reply:
    """A model's response. Each part is ``text``, ``thinking``, ``refusal``, ``call`` or ``other``, with its value."""

    model: str
    parts: list[tuple[str, Any]]

    @property
    def calls(self) -> list[ToolCall]:
        return [value for kind, value in self.parts if kind == "call"]

    @property
    def summary(self) -> str:
        """The start of the text and the names of the called tools, on one line."""
        words = [word for kind, text in self.parts if kind in ("text", "refusal") for word in text[:300].split()]
        called = ", ".join(dict.fromkeys(call.name for call in self.calls))
        return " · ".join(filter(None, [" ".join(words), called and f"calls {called}"])) or "(no text)"


def in_section(record: Record) -> bool:
    return not is_task(scope_of(record.get("path", "")))


def is_adapter_step(record: Record) -> bool:
    return record.get("was", record.get("what")) == "step" and in_section(record)


def is_model_step(record: Record) -> bool:
    if isinstance(shown := record.get("shown"), dict) and "node" in shown:
        holders = [record, record.get("data") or {}, *wrappers_of(record)]
        return "tool" not in shown and any("tokens" in holder for holder in holders)
    return str(record.get("name")).partition(".")[0] == "model" and is_adapter_step(record)


def tool_name(record: Record) -> str:
    """Return the name of the tool that a step has called, or ''."""
    match record:
        case {"shown": {"tool": str(name)}}:
            return name
        case {"shown": {"node": _}}:
            return ""
        case {"name": str(name)} if name.startswith("tool.") and is_adapter_step(record):
            return name.removeprefix("tool.")
    return ""


def wrappers_of(record: Record) -> list[Mapping[str, Any]]:
    """Return the wrappers around a step's result, outermost first. The engine and the adapter may each add one."""
    wrappers, result = list[Mapping[str, Any]](), record.get("result")
    while isinstance(result, dict) and "$result" in result and is_adapter_step(record):
        wrappers.append(result)
        result = result["$result"]
    return wrappers


def result_of(record: Record) -> Any:
    """Return a step's result without its wrappers."""
    return wrappers[-1]["$result"] if (wrappers := wrappers_of(record)) else record.get("result")


def output_of(record: Record) -> Any:
    """Return a step's result, and for a tool the value that its function returned."""
    match result := result_of(record):
        case {"kind": "tool_return" | "tool_content_result", "result": returned} if is_adapter_step(record):
            return returned
        case {"$": ["object", _, {"tool_call_id": _, "content": content}]} if tool_name(record):
            return parsed(content)
        case {"json": str(text), **others} if not others and tool_name(record):
            return parsed(text)
        case {"value": str(text)} if record["name"].startswith("output.") and tool_name(record):
            return parsed(text)
    return result


def exchange_of(record: Record) -> dict[str, Any]:
    """Return the ``model`` that a LangGraph node has called, and the new ``messages`` with its replies."""
    return next((each["exchange"] for each in wrappers_of(record) if isinstance(each.get("exchange"), dict)), {})


def response_of(record: Record) -> Mapping[str, Any] | None:
    """Return the framework's response if the record is a successful model request."""
    if not is_model_step(record):
        return None
    match result_of(record):
        case (
            ({"kind": "response", "parts": list()} as response)
            | {"response": {"kind": "response", "parts": list()} as response}
            | ({"output": list(), "usage": dict()} as response)
        ):
            return dict(response)
    return None


def reply_of(record: Record) -> Reply | None:
    """Return the model's response, or None if the record is not a successful model request."""
    match exchange_of(record):
        case {"model": str(model), "messages": [*_, {"content": str(text), "calls": list(calls)}]} if is_model_step(
            record
        ):
            return Reply(model, [("text", text)] * bool(text) + [part for call in calls for part in _parts(call)])
    if (response := response_of(record)) is None:
        return None
    items = response["parts"] if isinstance(response.get("parts"), list) else response["output"]
    return Reply(str(response.get("model_name") or ""), [part for item in items for part in _parts(item)])


def model_name(record: Record) -> str:
    """Return the name of the model that a step has called, or ''."""
    reply, shown = reply_of(record), record.get("shown") if is_model_step(record) else None
    return str((reply and reply.model) or (isinstance(shown, dict) and shown.get("model")) or "")


def _parts(item: Any) -> list[tuple[str, Any]]:
    match item:
        case {"part_kind": "text" | "thinking" as kind, "content": str(text)}:
            return [(kind, text)] if text else []
        case {"part_kind": "tool-call", "tool_name": str(name)}:
            return [("call", ToolCall(name, str(item.get("tool_call_id", "")), item.get("args") or {}))]
        case {"name": str(name), "args": arguments, "id": id}:
            return [("call", ToolCall(name, str(id), arguments))]
        case {"type": "function_call", "name": str(name)}:
            return [("call", ToolCall(name, str(item.get("call_id", "")), item.get("arguments")))]
        case {"type": "message", "content": list(content)} | {"type": "reasoning", "content": [_, *_] as content}:
            return [part for inner in content for part in _parts(inner)]
        case {"type": "reasoning", "summary": list(summary)}:
            return [part for inner in summary for part in _parts(inner)]
        case {"type": "output_text", "text": str(text)}:
            return [("text", text)] if text else []
        case {"type": "summary_text" | "reasoning_text", "text": str(text)}:
            return [("thinking", text)]
        case {"type": "refusal", "refusal": str(text)}:
            return [("refusal", text)]
    return [("other", item)]


def parsed(value: Any) -> Any:
    """Decode a string that holds JSON. Return any other value, such as a model's malformed arguments, unchanged."""
    if isinstance(value, str):
        with suppress(PayloadError):
            return codec.decode(value, limit=codec.MAX_VALUE_BYTES)
    return value
