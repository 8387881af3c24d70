"""Builds the OpenAPI 3.1 document of the HTTP API, with one operation for each exposed name."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from streammesh.gateway.catalog import Exposed

MAX_WAIT_S = 60
MAX_PAGE = 200

Schema = dict[str, Any]
_TEXT, _TIME = {"type": "string"}, {"type": "string", "format": "date-time"}
STATES = ["submitted", "working", "asking", "succeeded", "failed", "cancelled"]


def _object(**properties: Any) -> Schema:
    return {"type": "object", "properties": properties, "required": list(properties)}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def _optional(schema: Schema) -> Schema:
    return {"anyOf": [schema, {"type": "null"}]}


def _call(result: Schema | None) -> Schema:
    return _object(
        id=_TEXT,
        name=_TEXT,
        state=_ref("State"),
        result=_optional(result) if result else {},
        error=_TEXT,
        progress=_optional({"type": "object"}),
        status={"type": "object"},
        questions={"type": "array", "items": _ref("Question")},
        created_at=_TIME,
        changed_at=_TIME,
    )


def _content(schema: Schema, media_type: str = "application/json") -> Schema:
    return {"content": {media_type: {"schema": schema}}}


def _parameter(name: str, place: str, schema: Schema = _TEXT) -> Schema:
    return {"name": name, "in": place, "required": place == "path", "schema": schema}


def _operation(id: str, about: str, parameters: list[Schema], replies: Schema, body: Schema | None = None) -> Schema:
    errors = dict.fromkeys(
        ("400", "401", "403", "404", "409", "413", "415", "421", "422", "429", "503"),
        _content(_ref("Problem"), "application/problem+json"),
    )
    responses = {status: {"description": f"Status {status}", **reply} for status, reply in (replies | errors).items()}
    operation = {"operationId": id, "description": about, "parameters": parameters, "responses": responses}
    return operation if body is None else {**operation, "requestBody": {"required": True, **_content(body)}}


def _hoisted(schema: Schema, prefix: str, components: Schema) -> Schema:
    """Move ``$defs`` into ``components``. The prefix keeps the equally named classes of two agents apart."""

    def moved(node: Any) -> Any:
        if isinstance(node, dict):
            # Client generators name classes by title, and reject duplicates.
            return {key: moved(value) for key, value in node.items() if key != "title" or not isinstance(value, str)}
        if isinstance(node, str) and node.startswith("#/$defs/"):
            return f"#/components/schemas/{prefix}.{node.removeprefix('#/$defs/')}"
        return [moved(item) for item in node] if isinstance(node, list) else node

    result: Schema = moved(schema)
    components.update({f"{prefix}.{name}": value for name, value in result.pop("$defs", {}).items()})
    return result


def openapi_document(offers: Iterable[Exposed], signals: Sequence[str], url: str) -> Schema:
    """Describe the API as one caller sees it."""
    schemas = {
        "State": {"type": "string", "enum": STATES},
        "Call": _call(None),
        "CallPage": _object(calls={"type": "array", "items": _ref("Call")}, cursor=_optional(_TEXT)),
        "Problem": _object(title=_TEXT, status={"type": "integer"}, detail=_TEXT),
        "Question": _object(
            key=_TEXT,
            text=_TEXT,
            options={"type": "array", "items": _TEXT},
            schema=_optional({"type": "object"}),
            problem=_TEXT,
            deadline=_optional(_TIME),
        ),
    }
    id, key, once = _parameter("id", "path"), _parameter("key", "path"), _parameter("Idempotency-Key", "header")
    wait = _parameter("wait", "query", {"type": "number", "minimum": 0, "maximum": MAX_WAIT_S})
    paths: Schema = {}
    for offer in offers:
        name = offer.name
        schemas[f"{name}.input"] = _hoisted(offer.input, f"{name}.input", schemas)
        schemas[f"{name}.call"] = _call(_hoisted(offer.output or {}, f"{name}.output", schemas))
        replies = dict.fromkeys(("200", "202"), _content(_ref(f"{name}.call")))
        start = _operation(f"start_{name}", offer.description, [wait, once], replies, _ref(f"{name}.input"))
        paths[f"/v1/start/{name}"] = {"post": start}
    # Validators apply a stream's schema to each event, and client generators to the whole body.
    call, events = {"200": _content(_ref("Call"))}, {"200": _content({}, "text/event-stream")}
    empty: Schema = {"204": {}}
    paging = [_parameter("limit", "query", {"type": "integer", "minimum": 1, "maximum": MAX_PAGE})]
    paging += [_parameter("cursor", "query"), _parameter("name", "query"), _parameter("state", "query", _ref("State"))]
    signed = {"200": _content(_object(url=_TEXT, expires_at=_TIME))}
    cursors, one = [_parameter("after", "query"), _parameter("Last-Event-ID", "header")], "/v1/calls/{id}"
    paths |= {
        "/v1/calls": {"get": _operation("list_calls", "List your calls.", paging, {"200": _content(_ref("CallPage"))})},
        one: {"get": _operation("get_call", "Read a call, or wait until it ends or asks.", [id, wait], call)},
        f"{one}/stream": {"get": _operation("stream_call", "Follow a call.", [id, *cursors], events | empty)},
        f"{one}/stream-url": {"post": _operation("stream_url", "Get a stream URL that needs no token.", [id], signed)},
        f"{one}/cancel": {"post": _operation("cancel_call", "Request cancellation.", [id], call)},
        f"{one}/answers/{{key}}": {"post": _operation("answer", "Answer a question.", [id, key], empty, {})},
        f"{one}/answers/{{key}}/decline": {"post": _operation("decline", "Decline a question.", [id, key], empty)},
    }
    if signals:
        parameters = [id, _parameter("name", "path", {"type": "string", "enum": list(signals)}), once]
        paths[f"{one}/signals/{{name}}"] = {"post": _operation("signal", "Signal a workflow.", parameters, empty, {})}
    return {
        "openapi": "3.1.0",
        "info": {"title": "streammesh gateway", "version": "1"},
        "servers": [{"url": url}],
        "security": [{"bearer": []}],
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"bearer": {"type": "http", "scheme": "bearer"}}},
    }
