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
from streammesh.serialization.value_errors import ValueMismatch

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
_TYPES: dict[str, tuple[tuple[type, ...], str]] = {
    "string": ((str,), "a string"),
    "integer": ((int,), "an integer"),
    "number": ((int, float), "a number"),
    "boolean": ((bool,), "true or false"),
    "null": ((type(None),), "null"),
    "object": ((dict,), "an object"),
    "array": ((list,), "an array"),
}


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


def check_value(value: Any, schema: Mapping[str, Any], root: Mapping[str, Any] | None = None) -> None:
    """Validate the types, fields, items and enums of a JSON value. Raises ValueMismatch with the path of the error.

    ``root`` is the top-level schema, which holds `$defs`.
    """
    root = root if root is not None else schema
    if "$ref" in schema:
        check_value(value, root.get("$defs", {}).get(schema["$ref"].rpartition("/")[2], {}), root)
    if "anyOf" in schema:
        _check_any_of(value, schema["anyOf"], root)
    listed = [schema["const"]] if "const" in schema else schema.get("enum")
    # Compare as JSON, because True == 1 in Python.
    if listed is not None and codec.encode(value) not in map(codec.encode, listed):
        raise ValueMismatch(f"expected one of {', '.join(codec.encode(choice).decode() for choice in listed)}")
    # A list of types is not checked here. Deserialization checks it.
    kinds, label = _TYPES.get(str(schema.get("type")), ((), ""))
    if kinds and type(value) not in kinds:
        got = next((label for kinds, label in _TYPES.values() if type(value) in kinds), type(value).__name__)
        raise ValueMismatch(f"expected {label}, got {got}")
    if isinstance(value, dict):
        _check_fields(value, schema, root)
    if isinstance(value, list) and "items" in schema:
        for number, item in enumerate(value):
            _check_at(f"[{number}]", item, schema["items"], root)


def _check_any_of(value: Any, schemas: list[Mapping[str, Any]], root: Mapping[str, Any]) -> None:
    errors = []
    for schema in schemas:
        try:
            return check_value(value, schema, root)
        except ValueMismatch as error:
            errors.append(str(error))
    raise ValueMismatch("; or ".join(errors))


def _check_fields(value: dict[str, Any], schema: Mapping[str, Any], root: Mapping[str, Any]) -> None:
    known = schema.get("properties", {})
    accepted = ", ".join(name if name in schema.get("required", ()) else f"{name} (optional)" for name in known)
    for name in schema.get("required", ()):
        if name not in value:
            raise ValueMismatch(f"the field {name!r} is missing; the fields are {accepted}")
    for name, item in value.items():
        if name in known:
            _check_at(f".{name}", item, known[name], root)
        elif schema.get("additionalProperties") is False:
            raise ValueMismatch(f"there is no field {name[:40]!r}; the fields are {accepted}")


def _check_at(place: str, value: Any, schema: Any, root: Mapping[str, Any]) -> None:
    try:
        check_value(value, schema, root)
    except ValueMismatch as error:
        raise error.within(place) from None
