"""Converts exposed names to MCP tools, and calls to tool results and tasks."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote

from mcp_types import INTERNAL_ERROR
from mcp_types.version import LATEST_MODERN_VERSION

from streammesh.gateway.catalog import Exposed
from streammesh.gateway.mcp.forms import answer_schema, form_of
from streammesh.gateway.views import CallView
from streammesh.serialization import codec
from streammesh.serialization.content import Content, contents_of

Json = dict[str, Any]

CONTINUE = "mesh_continue"
CONTINUE_SCHEMA: Json = {
    "type": "object",
    "properties": {
        "id": {"type": "string", "description": "The ID of the pending call."},
        "answers": {"type": "object", "description": "Answers by question key. null declines a question."},
        "cancel": {"type": "boolean", "description": "Cancel the call."},
    },
    "required": ["id"],
    "additionalProperties": False,
}
CONTINUE_TOOL: Json = {
    "name": CONTINUE,
    "description": "Continue a call that another tool reported as pending: wait for its result, answer its "
    "questions, or cancel it.",
    "inputSchema": CONTINUE_SCHEMA,
}
_STATUS = {"asking": "input_required", "succeeded": "completed", "failed": "completed", "cancelled": "cancelled"}


def tool_of(offer: Exposed) -> Json:
    """Return the entry of `tools/list`."""
    tool: Json = {"name": offer.name, "description": offer.description or offer.name, "inputSchema": offer.input}
    if offer.output:
        output = {keyword: value for keyword, value in offer.output.items() if keyword != "$defs"}
        # Clients validate every result that is not an error, so the schema must also allow a pending call.
        shapes = [_holding("result", output), _holding("pending", {"type": "object"})]
        # Agents do not enforce return annotations, and clients keep a schema across deployments. An error after the
        # work is done would only make the model repeat the work.
        shapes.append({"type": "object", "description": "A result that differs from the tool's declared type."})
        if output.get("type", "object") == "object":
            shapes.insert(0, output)
        definitions = {"$defs": offer.output["$defs"]} if "$defs" in offer.output else {}
        tool["outputSchema"] = {"type": "object", "anyOf": shapes, **definitions}
    return tool


def _holding(name: str, schema: Json) -> Json:
    return {"type": "object", "properties": {name: schema}, "required": [name]}


def error_result(message: str) -> Json:
    """Return a tool result that reports an error to the model."""
    return {"resultType": "complete", "content": [_text(message)], "isError": True}


def result_of(view: CallView, version: str = LATEST_MODERN_VERSION, *, form_open: bool = False) -> Json:
    """Return the tool result of a call. If the call has not ended, the result explains how to continue."""
    if not view.final:
        return _pending(view, form_open)
    if view.state != "succeeded":
        return error_result(failure_of(view))
    if contents := contents_of(view.result):
        return {"resultType": "complete", "content": [_block(content, view.id, version) for content in contents]}
    structured = view.result if isinstance(view.result, dict) else {"result": view.result}
    return {"resultType": "complete", "content": [_text(view.result)], "structuredContent": structured}


def with_ignored(result: Json, keys: list[str]) -> Json:
    """Tell the model which of its answers had no effect."""
    if not keys or "content" not in result:
        return result
    note = f"These answers were ignored, because no question with their key is open: {', '.join(keys):.500}"
    return {**result, "content": [*result["content"], _text(note)]}


def failure_of(view: CallView) -> str:
    """Describe a failed or cancelled call."""
    return f"{view.name}: {view.error or view.state} (call {view.id})"


def _pending(view: CallView, form_open: bool) -> Json:
    questions = [
        {"key": question.key, "text": question.text, "schema": answer_schema(question)}
        | ({"problem": question.problem} if question.problem else {})
        for question in view.questions
    ]
    pending = {"pending": {"id": view.id, "state": view.state, "status": status_of(view), "questions": questions}}
    if not questions:
        advice = f"The call is still running. Do not repeat it. Call {CONTINUE} with this ID to wait for the result."
    elif form_open:
        advice = f"The user is filling in a form. Do not answer for them. Call {CONTINUE} with only this ID to wait."
    elif view.human:
        advice = (
            "The call needs a person's answer, which you cannot give or relay. Tell the user to answer in the "
            f"application, then call {CONTINUE} with only this ID to wait for the result."
        )
    else:
        advice = (
            f"The call needs input. Ask the user, then call {CONTINUE} with this ID and the answers by question key."
        )
    return {"resultType": "complete", "content": [_text(advice), _text(pending)], "structuredContent": pending}


def _text(value: Any) -> Json:
    return {"type": "text", "text": value if isinstance(value, str) else codec.encode_record(value).decode()}


def _block(content: Content, id: str, version: str) -> Json:
    media_type = content.media_type or "application/octet-stream"
    if content.url is not None:
        if version < "2025-06-18":
            return _text(content.url)  # These revisions have no links.
        link = {"type": "resource_link", "uri": content.url, "name": content.name or content.url}
        return {**link, "mimeType": media_type} if content.media_type else link
    if content.base64 is None:
        return _text(content.data if content.text is None else content.text)
    if (kind := media_type.partition("/")[0]) in ("image", "audio"):
        return {"type": kind, "data": content.base64, "mimeType": media_type}
    uri = f"streammesh://{id}/{quote(content.name or 'result')}"
    return {"type": "resource", "resource": {"uri": uri, "mimeType": media_type, "blob": content.base64}}


def status_of(view: CallView) -> str:
    """Describe a task's progress or a run's status in one line."""
    if view.progress:
        amount = "/".join(str(view.progress[name]) for name in ("done", "total") if view.progress.get(name) is not None)
        return f"{amount} {view.progress.get('note') or ''}".strip()
    return ", ".join(f"{name}: {_text(value)['text']}" for name, value in view.status.items())


def input_requests(view: CallView, problems: dict[str, str]) -> Json:
    """Return an elicitation request for each open question."""
    return {
        question.key: {"method": "elicitation/create", "params": form_of(question, problems.get(question.key, ""))}
        for question in view.questions
    }


def task_of(view: CallView) -> Json:
    """Return the fields that every task has."""
    unchanged_ms = (datetime.now(UTC) - view.changed_at).total_seconds() * 1000
    lifetime = (view.changed_at - view.created_at).total_seconds() + view.retention
    task = {
        "taskId": view.id,
        "status": "failed" if view.broken else _STATUS.get(view.state, "working"),
        "createdAt": view.created_at.isoformat(),
        "lastUpdatedAt": view.changed_at.isoformat(),
        "ttlMs": int(lifetime * 1000) if view.final else None,
        "pollIntervalMs": int(min(max(unchanged_ms / 4, 200), 5000)),
    }
    return {**task, "statusMessage": status} if not view.final and (status := status_of(view)) else task


def detailed_task_of(view: CallView) -> Json:
    """Return the reply to `tasks/get`."""
    task = task_of(view)
    if task["status"] == "failed":
        task["error"] = {"code": INTERNAL_ERROR, "message": failure_of(view)}
    elif task["status"] == "completed":
        task["result"] = result_of(view)
    elif task["status"] == "input_required":
        task["inputRequests"] = input_requests(view, {})
    return task
