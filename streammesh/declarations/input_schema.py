"""Builds the JSON Schemas of a capability's or workflow's input and result."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, get_args

from streammesh.declarations.declaration_checks import signature_of
from streammesh.declarations.signature import Arguments, _result_annotation, annotation_of
from streammesh.serialization import codec
from streammesh.serialization.content import Content
from streammesh.serialization.json_schema import schema_of


def input_schema(function: Callable[..., Any], takes: Arguments) -> dict[str, Any]:
    """Return an object schema with one property for each parameter that callers pass, in declaration order."""
    properties: dict[str, Any] = {}
    named: dict[str, Any] = {}
    for name, parameter in signature_of(function).parameters.items():
        if name not in takes.allowed:
            continue
        properties[name] = {}
        # A type without a schema accepts any value here. The agent still validates it.
        with suppress(Exception):
            schema = schema_of(annotation_of(function, parameter.annotation))
            named |= schema.pop("$defs", {})
            if parameter.default is None and schema and "anyOf" not in schema:
                schema = {"anyOf": [schema, {"type": "null"}]}
            properties[name] = schema
            if parameter.default is not parameter.empty:
                schema["default"] = codec.decode(codec.encode(parameter.default))
    schema = {
        "type": "object",
        "properties": properties,
        "required": [name for name in properties if name in takes.required],
        "additionalProperties": takes.anything,
        **({"$defs": named} if named else {}),
    }
    _drop_private_defaults(schema)
    return schema


def output_schema(function: Callable[..., Any]) -> dict[str, Any] | None:
    """Return the schema of the result, or None if it may be any value or is sent as `Content`."""
    with suppress(Exception):
        annotation = _result_annotation(function)
        if not _holds_content(annotation):
            schema = schema_of(annotation)
            _drop_private_defaults(schema)
            return schema or None
    return None


def _holds_content(annotation: Any) -> bool:
    return annotation is Content or any(map(_holds_content, get_args(annotation)))


def _drop_private_defaults(schema: Any) -> None:
    """Keep only defaults that are numbers, booleans or enum members. Any other default may hold a secret."""
    if not isinstance(schema, dict):
        return
    default = schema.get("default")
    if not (isinstance(default, int | float) or "enum" in schema or ("$ref" in schema and isinstance(default, str))):
        schema.pop("default", None)
    for keyword, value in schema.items():
        if keyword in ("properties", "patternProperties", "$defs") and isinstance(value, dict):
            children = list(value.values())
        else:
            children = value if isinstance(value, list) else [value]
        for child in children:
            _drop_private_defaults(child)
