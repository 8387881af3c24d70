"""Conversion between calls and A2A's tasks, messages and parts."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from a2a.types import a2a_pb2 as a2a
from a2a.utils.errors import ContentTypeNotSupportedError
from google.protobuf.json_format import Error, MessageToDict, ParseDict  # type: ignore[import-untyped]

from streammesh.gateway.catalog import Exposed
from streammesh.gateway.problems import InvalidInput
from streammesh.gateway.views import CallerQuestion, CallView
from streammesh.serialization.content import Content, contents_of

CONTEXT_HEADER = "a2a.context"
STATES = {
    "submitted": a2a.TASK_STATE_SUBMITTED,
    "working": a2a.TASK_STATE_WORKING,
    "asking": a2a.TASK_STATE_INPUT_REQUIRED,
    "succeeded": a2a.TASK_STATE_COMPLETED,
    "failed": a2a.TASK_STATE_FAILED,
    "cancelled": a2a.TASK_STATE_CANCELED,
}
#: A2A numbers are doubles, which cannot hold every integer from here on.
_INEXACT = 2**53
#: Protobuf rejects messages that nest 100 levels, and a JSON object takes three.
_MAX_DEPTH = 25
_HISTORY_MESSAGE_BYTES = 16 * 1024


def context_of(view: CallView) -> str:
    return view.headers.get(CONTEXT_HEADER, view.id)


def task_of(view: CallView, history: Iterable[dict[str, Any]] = ()) -> a2a.Task:
    task = a2a.Task(id=view.id, context_id=context_of(view), status=status_of(view), metadata={"skill": view.name})
    if view.state == "succeeded":
        task.artifacts.append(result_of(view))
    task.history.extend(ParseDict(message, a2a.Message()) for message in history)
    return task


def result_of(view: CallView) -> a2a.Artifact:
    return a2a.Artifact(artifact_id="result", name="result", parts=parts_of(view.result))


def status_of(view: CallView) -> a2a.TaskStatus:
    status = a2a.TaskStatus(state=STATES[view.state])
    status.timestamp.FromDatetime(view.changed_at)
    if view.state == "asking":
        status.message.CopyFrom(question_message(view, view.questions))
    elif view.state == "failed":
        status.message.CopyFrom(_agent_message(view, "error", [a2a.Part(text=view.error)]))
    elif not view.final and (view.progress or view.status):
        report = {name: value for name, value in (("progress", view.progress), ("status", view.status)) if value}
        status.message.CopyFrom(_agent_message(view, f"status-{view.changed_at.timestamp()}", parts_of(report)))
    return status


def question_message(view: CallView, questions: Iterable[CallerQuestion]) -> a2a.Message:
    """Build a message with the questions as text for people, and as data for programs."""
    asked = list(questions)
    described = [
        {
            "key": question.key,
            "text": question.text,
            "options": list(question.options),
            "schema": question.schema,
            "problem": question.problem,
        }
        for question in asked
    ]
    data = {"questions": [{name: value for name, value in fields.items() if value} for fields in described]}
    parts = [*(a2a.Part(text=question.text) for question in asked), *parts_of(data)]
    return _agent_message(view, "question-" + "+".join(question.key for question in asked), parts)


def _agent_message(view: CallView, name: str, parts: list[a2a.Part]) -> a2a.Message:
    return a2a.Message(
        message_id=f"{view.id}/{name}", task_id=view.id, context_id=context_of(view), role=a2a.ROLE_AGENT, parts=parts
    )


def notification_of(view: CallView) -> bytes:
    return json.dumps(MessageToDict(a2a.StreamResponse(task=task_of(view)))).encode()


def history_entry(view: CallView, message: a2a.Message) -> dict[str, Any]:
    """Return a caller's message as the history stores it. A large message loses its content."""
    if message.ByteSize() > _HISTORY_MESSAGE_BYTES:
        note = a2a.Part(text=f"(a message of {message.ByteSize()} bytes, which the history does not keep)")
        message = a2a.Message(message_id=message.message_id, role=message.role, parts=[note])
    return {**MessageToDict(message), "taskId": view.id, "contextId": context_of(view)}


def parts_of(value: Any) -> list[a2a.Part]:
    """Convert a result or chunk. JSON that a data part would corrupt is sent as JSON text."""
    if contents := contents_of(value):
        return [_part_of(content) for content in contents]
    return [a2a.Part(text=value) if isinstance(value, str) else _data_part(value)]


def _part_of(content: Content) -> a2a.Part:
    if content.text is None and content.file is None and content.url is None:
        return _data_part(content.data)
    return a2a.Part(
        text=content.text, raw=content.file, url=content.url, media_type=content.media_type, filename=content.name
    )


def _data_part(value: Any) -> a2a.Part:
    if _fits_protobuf(value):
        part: a2a.Part = ParseDict({"data": value}, a2a.Part())
        return part
    return a2a.Part(text=json.dumps(value), media_type="application/json")


def _fits_protobuf(value: Any, depth: int = 0) -> bool:
    if isinstance(value, dict | list):
        items = value.values() if isinstance(value, dict) else value
        return depth < _MAX_DEPTH and all(_fits_protobuf(item, depth + 1) for item in items)
    return not isinstance(value, int) or abs(value) < _INEXACT


def check_message(message: a2a.Message) -> None:
    """Reject a message that cannot be executed or stored, before anything is enqueued."""
    if message.role != a2a.ROLE_USER:
        raise InvalidInput("the message's role must be ROLE_USER")
    if len(message.message_id) > 256 or len(message.context_id) > 256:
        raise InvalidInput("the messageId or contextId is too long; each can have at most 256 characters")
    kinds = {part.WhichOneof("content") for part in message.parts}
    if None in kinds:
        raise InvalidInput("a part of the message is empty; every part needs text or data")
    if kinds - {"text", "data"}:
        raise ContentTypeNotSupportedError(message="file parts are not supported: send the file's URL in a data part")
    check_json(message)


def check_json(value: Any) -> None:
    """Reject a protobuf value that has no JSON form."""
    try:
        fits = _fits_protobuf(MessageToDict(value))
    except (ValueError, TypeError, Error):
        fits = False
    if not fits:
        raise InvalidInput(
            "the message is nested too deeply, or has a number that is not finite; reduce the nesting, and remove NaN "
            "and Infinity"
        )


def payload_of(message: a2a.Message, offer: Exposed) -> dict[str, Any]:
    """Merge the data parts. Text fills the only required string parameter that is left, or holds JSON."""
    payload: dict[str, Any] = {}
    for data in _data_of(message):
        if not isinstance(data, dict):
            raise InvalidInput(f"a data part must be a JSON object with the parameters of {offer.name}")
        payload |= data
    if (text := _text_of(message)) is None:
        return payload
    properties = offer.input.get("properties", {})
    missing = [name for name in offer.input.get("required", ()) if name not in payload]
    if len(missing) == 1 and _allows_string(properties.get(missing[0], {})):
        return {**payload, missing[0]: text}
    if not payload and isinstance(parsed := _parse(text), dict) and parsed.keys() >= {*missing}:
        # Many agents can only send text.
        return parsed
    if len(missing) == 1 and "type" not in offer.accepted.get("properties", {}).get(missing[0], {}):
        return {**payload, missing[0]: text}
    if not payload and (missing or any(map(_allows_string, properties.values()))):
        # Running with the defaults would ignore what the caller asked for.
        raise InvalidInput(
            f"cannot convert the message's text to input: {offer.name} takes the parameters {', '.join(properties)}; "
            "send them as a JSON object in a data part"
        )
    return payload


def answer_of(message: a2a.Message, question: CallerQuestion) -> Any:
    if data := _data_of(message):
        if len(data) > 1:
            raise InvalidInput(f"the answer has {len(data)} data parts; send only one data part")
        return data[0]
    text = _text_of(message) or ""
    wants_text = question.options or not question.schema or _allows_string(question.schema)
    return text if wants_text else _parse(text)


def _allows_string(schema: Mapping[str, Any]) -> bool:
    kinds = schema.get("type", ())
    return kinds == "string" or "string" in kinds or any(map(_allows_string, schema.get("anyOf", ())))


def _parse(text: str) -> Any:
    with suppress(ValueError, RecursionError):
        return json.loads(text)
    return text


def _text_of(message: a2a.Message) -> str | None:
    texts = [part.text for part in message.parts if part.HasField("text")]
    return "\n".join(texts) if texts else None


def _data_of(message: a2a.Message) -> list[Any]:
    return [_restore_integers(MessageToDict(part)["data"]) for part in message.parts if part.HasField("data")]


def _restore_integers(value: Any) -> Any:
    if isinstance(value, dict):
        # Protobuf maps have no order, and a repeated message must give the same payload.
        return {name: _restore_integers(item) for name, item in sorted(value.items())}
    if isinstance(value, list):
        return [_restore_integers(item) for item in value]
    if isinstance(value, float) and abs(value) >= _INEXACT:
        raise InvalidInput(
            "a data part has a number of 2^53 or more, which A2A cannot represent exactly; send the JSON in a text "
            "part instead"
        )
    return int(value) if isinstance(value, float) and value.is_integer() else value
