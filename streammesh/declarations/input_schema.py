"""Builds the JSON Schemas of a capability's or workflow's input and result."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, get_args, get_origin

from streammesh.declarations.declaration_checks import signature_of
from streammesh.declarations.signature import Arguments, _result_annotation, annotation_of
from streammesh.serialization import codec
from streammesh.serialization.accepted_schema import AcceptedWriter
from streammesh.serialization.content import Content
from streammesh.serialization.interface_schema import SchemaWriter
from streammesh.serialization.pydantic_schema import nullable
from streammesh.serialization.value_builders import shape_of


def input_schema(function: Callable[..., Any], takes: Arguments) -> dict[str, Any]:
    """Return an object schema with one property for each parameter that callers pass, in declaration order."""
    writer = SchemaWriter()
    schema = _parameters(function, takes, writer, takes.allowed)
    with suppress(Exception):
        schema["properties"] |= writer.write_fields(_batch_payload(function)).get("properties", {})
    return _without_private_defaults(writer.document(schema))


def accepted_schema(function: Callable[..., Any], takes: Arguments) -> dict[str, Any]:
    """Return the schema that gateways enforce. It accepts every payload that ``takes`` can bind."""
    writer = AcceptedWriter()
    # A name that was undefined at declaration is not validated, even if it is defined by now.
    schema = _parameters(function, takes, writer, [name for name, shape in takes.shapes if not shape.unresolved])
    with suppress(Exception):
        payload = _batch_payload(function)
        if (built := shape_of(payload)) and not built.unresolved:
            schema["allOf"] = [writer.write(payload)]
    return _without_private_defaults(writer.document(schema))


def _batch_payload(function: Callable[..., Any]) -> Any:
    """Return the type whose fields a batch takes as untyped parameters, or Any for another function."""
    return getattr(function, "streammesh_payload_type", Any)


def _parameters(
    function: Callable[..., Any], takes: Arguments, writer: SchemaWriter, typed: Collection[str]
) -> dict[str, Any]:
    properties: dict[str, Any] = {}
    rest: dict[str, Any] = {}
    for name, parameter in signature_of(function).parameters.items():
        # A type without a schema accepts any value here. The agent still validates it.
        with suppress(Exception):
            if parameter.kind is parameter.VAR_KEYWORD and takes.rest is not None:
                rest = _extra_fields(writer, annotation_of(function, parameter.annotation))
            elif name in takes.allowed:
                properties[name] = {}
                schema = writer.write(annotation_of(function, parameter.annotation)) if name in typed else {}
                properties[name] = nullable(schema) if parameter.default is None else schema
                if parameter.default is not parameter.empty:
                    properties[name]["default"] = codec.decode(codec.encode(parameter.default))
    return {
        "type": "object",
        "properties": properties | rest.get("properties", {}),
        "required": [*(name for name in properties if name in takes.required), *rest.get("required", ())],
        "additionalProperties": rest.get("additionalProperties", takes.anything),
    }


def _extra_fields(writer: SchemaWriter, annotation: Any) -> dict[str, Any]:
    """Return the object schema for ``**lines: Line`` or ``**options: Unpack[Options]``."""
    if getattr(get_origin(annotation), "_name", "") == "Unpack":
        return writer.write_fields(get_args(annotation)[0])
    return writer.write(dict[str, annotation])


def output_schema(function: Callable[..., Any]) -> dict[str, Any] | None:
    """Return the schema of the result, or None if it may be any value or is sent as `Content`."""
    with suppress(Exception):
        annotation = _result_annotation(function)
        if not _holds_content(annotation):
            writer = SchemaWriter(output=True)
            return _without_private_defaults(writer.document(writer.write(annotation))) or None
    return None


def _holds_content(annotation: Any) -> bool:
    return annotation is Content or any(map(_holds_content, get_args(annotation)))


def _without_private_defaults(root: dict[str, Any]) -> dict[str, Any]:
    enums = {f"#/$defs/{name}" for name, definition in root.get("$defs", {}).items() if "enum" in definition}
    _drop_private_defaults(root, enums)
    return root


def _drop_private_defaults(schema: Any, enums: set[str]) -> None:
    """Keep only defaults that are numbers, booleans or enum members. Any other default may hold a secret."""
    if not isinstance(schema, dict):
        return
    default = schema.get("default")
    if not (isinstance(default, int | float) or "enum" in schema or str(schema.get("$ref")) in enums):
        schema.pop("default", None)
    for keyword, value in schema.items():
        if keyword in ("properties", "patternProperties", "$defs") and isinstance(value, dict):
            children = list(value.values())
        else:
            children = value if isinstance(value, list) else [value]
        for child in children:
            _drop_private_defaults(child, enums)
