"""Generates JSON Schema from annotations for question forms, and validates values against it.

A schema may be looser than its annotation, because it omits custom validators. Deserialization has the final say.
"""

from __future__ import annotations

import collections.abc as abc
import dataclasses
import types
import typing
from collections.abc import Mapping
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum, Flag
from functools import reduce
from operator import or_
from typing import Any
from uuid import UUID

from streammesh.serialization import codec
from streammesh.serialization.annotations import hints_of
from streammesh.serialization.pydantic_builder import is_pydantic
from streammesh.serialization.pydantic_schema import schema_by_pydantic

_PLAIN: dict[type, dict[str, Any]] = {
    str: {"type": "string"},
    int: {"type": "integer"},
    float: {"type": "number"},
    bool: {"type": "boolean"},
    type(None): {"type": "null"},
    dict: {"type": "object"},
    list: {"type": "array"},
    date: {"type": "string", "format": "date"},
    datetime: {"type": "string", "format": "date-time"},
    time: {"type": "string", "format": "time"},
    Decimal: {"type": ["string", "number"], "format": "decimal"},
    UUID: {"type": "string", "format": "uuid"},
}
#: Pydantic's schemas also have patterns and lengths, but it applies them in another dialect, and after conversions.
_CERTAIN = ("type", "enum", "const", "required", "$ref", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum")


def schema_of(annotation: Any) -> dict[str, Any]:
    """Return the schema of an annotation that `shape_of` supports. {} allows any value."""
    named: dict[str, Any] = {}
    schema = _schema(annotation, named, ())
    return {**schema, "$defs": named} if named else schema


def _schema(annotation: Any, named: dict[str, Any], inside: tuple[Any, ...]) -> dict[str, Any]:
    kind, args = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if is_pydantic(kind) or (kind is typing.Annotated and any(is_pydantic(type(arg)) for arg in args[1:])):
        schema = schema_by_pydantic(annotation)
        named.update(schema.pop("$defs", {}))
        return schema
    if kind is typing.Annotated:
        return _schema(args[0], named, inside)
    if kind is typing.Literal:
        return {"enum": codec.decode(codec.encode(args))}
    if kind in (typing.Union, types.UnionType):
        return {"anyOf": [_schema(arg, named, inside) for arg in args]}
    if kind is None:
        return {"type": "null"}
    if kind in (list, abc.Sequence) and args:
        return {"type": "array", "items": _schema(args[0], named, inside)}
    # A recursive class is validated later, when the value is deserialized.
    if not isinstance(kind, type) or kind in inside:
        return {}
    if issubclass(kind, Flag):
        # Flags may be combined.
        mask = reduce(or_, (member.value for member in kind.__members__.values()), 0)
        if 0 <= mask < 256:
            return {"enum": [bits for bits in range(mask + 1) if bits | mask == mask]}
        return _PLAIN[int].copy()
    if issubclass(kind, Enum):
        return {"enum": codec.decode(codec.encode(list(kind)))}
    if dataclasses.is_dataclass(kind):
        return _dataclass(kind, named, (*inside, kind))
    return dict(_PLAIN.get(kind, {}))


def _dataclass(kind: Any, named: dict[str, Any], inside: tuple[Any, ...]) -> dict[str, Any]:
    hints, _ = hints_of(kind)
    fields = dataclasses.fields(kind)
    missing = dataclasses.MISSING
    return {
        "type": "object",
        "title": kind.__name__,
        "properties": {
            field.name: _schema(hints.get(field.name, Any), named, inside) | default_of(field) for field in fields
        },
        "required": [
            field.name
            for field in fields
            if field.init and field.default is missing and field.default_factory is missing
        ],
        "additionalProperties": False,
    }


def default_of(field: dataclasses.Field[Any]) -> dict[str, Any]:
    """Return the ``default`` keyword of a field, so that a form can show it. A default factory is not called."""
    if not isinstance(field.default, bool | int | float | str | Decimal | Enum) or not codec.is_json(field.default):
        return {}
    text = codec.encode(field.default)
    # A question has a size limit, which a long default must not exhaust.
    return {"default": codec.decode(text)} if len(text) <= 200 else {}


def certain_rules(schema: Mapping[str, Any], by_pydantic: bool = False) -> dict[str, Any]:
    """Reduce a `schema_of` to what can be checked without Pydantic's own rules. Other types lose no rule."""
    # Only Pydantic gives a title to a field.
    by_pydantic = by_pydantic or ("title" in schema and "properties" not in schema)
    rules = {key: schema[key] for key in (*_CERTAIN, *["format"] * (not by_pydantic)) if key in schema}
    if schema.get("additionalProperties") is False:
        rules["additionalProperties"] = False
    for key in schema.keys() & {"properties", "$defs"}:
        rules[key] = {name: certain_rules(part, by_pydantic) for name, part in schema[key].items()}
    if "anyOf" in schema:
        rules["anyOf"] = [certain_rules(part, by_pydantic) for part in schema["anyOf"]]
    if isinstance(schema.get("items"), Mapping) and "prefixItems" not in schema:
        rules["items"] = certain_rules(schema["items"], by_pydantic)
    return rules


def check_value(value: Any, schema: Mapping[str, Any]) -> None:
    """Validate a JSON value, including its bounds and formats. Raises ValueMismatch with the path of the error."""
    if schema:
        # The library takes long to import.
        from streammesh.serialization.schema_check import first_error, mismatch_of

        if error := first_error(value, schema):
            raise mismatch_of(error)
