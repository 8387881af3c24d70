"""Converts a question to an MCP elicitation form, which must be flat, and a submitted form to an answer."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from streammesh.gateway.views import CallerQuestion
from streammesh.runs.inbox import texts_of, typed
from streammesh.serialization import codec

Schema = Mapping[str, Any]

_KEYWORDS = ("type", "title", "description", "default", "minimum", "maximum", "minLength", "maxLength")
_FORMATS = ("date", "date-time", "email", "uri")


def answer_schema(question: CallerQuestion) -> Schema:
    """Return the schema of the answer itself."""
    return {"enum": list(question.options)} if question.options else question.schema or {"type": "string"}


def form_of(question: CallerQuestion, problem: str = "") -> dict[str, Any]:
    """Return the parameters of `elicitation/create`. ``problem`` says why the previous answer was rejected."""
    root = answer_schema(question)
    whole = _object_of(root) or {"properties": {"answer": root}, "required": ["answer"]}
    fields = {name: _field(schema, root) or _json_field(schema) for name, schema in whole["properties"].items()}
    required = [name for name in whole.get("required", ()) if not _nullable(whole["properties"][name])]
    problem = problem or question.problem
    return {
        "mode": "form",
        "message": f"{question.text}\n\nThe previous answer was rejected: {problem}" if problem else question.text,
        "requestedSchema": {"type": "object", "properties": fields, "required": required},
    }


def answer_of(question: CallerQuestion, form: Mapping[str, Any]) -> Any:
    """Return the answer that a submitted form stands for. It has not been validated."""
    root = answer_schema(question)

    def value(name: str, schema: Schema) -> Any:
        given = form.get(name)
        return typed(given, {}) if isinstance(given, str) and not _field(schema, root) else given

    if not (whole := _object_of(root)):
        return value("answer", root)
    return {
        name: value(name, schema)
        for name, schema in whole["properties"].items()
        if form.get(name) is not None or (_nullable(schema) and name in whole.get("required", ()))
    }


def _object_of(root: Schema) -> Schema | None:
    schema = _resolved(root, root)
    return schema if schema.get("properties") and not _nullable(root) else None


def _nullable(schema: Schema) -> bool:
    return {"type": "null"} in schema.get("anyOf", ())


def _resolved(schema: Schema, root: Schema) -> Schema:
    """Reduce `X | None` to X, and follow a reference."""
    choices = [choice for choice in schema.get("anyOf", ()) if choice != {"type": "null"}]
    if len(choices) == 1:
        schema = {**choices[0], **schema}
    return {**root.get("$defs", {}).get(schema.get("$ref", "").rpartition("/")[2], {}), **schema}


def _field(schema: Schema, root: Schema) -> dict[str, Any] | None:
    """Return the form field for a schema, or None if forms have no such field."""
    schema = _resolved(schema, root)
    field = {keyword: schema[keyword] for keyword in _KEYWORDS if schema.get(keyword) is not None}
    if options := texts_of(schema):
        return {**field, "type": "string", "enum": list(options)}
    if schema.get("format") == "decimal":
        return {"type": "string"}
    if schema.get("type") == "array" and (options := texts_of(_resolved(schema.get("items", {}), root))):
        return {**field, "items": {"type": "string", "enum": list(options)}}
    if schema.get("type") not in ("string", "integer", "number", "boolean"):
        return None
    return {**field, "format": schema["format"]} if schema.get("format") in _FORMATS else field


def _json_field(schema: Schema) -> dict[str, Any]:
    return {"type": "string", "description": f"JSON that matches this schema: {codec.encode(schema).decode()}"}
