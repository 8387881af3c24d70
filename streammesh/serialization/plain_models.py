"""Recognizes the Pydantic models that are certain to round-trip, so that they need not be parsed again and compared.

A class is plain if its core schema has only the types and keys listed here. That excludes validators, serializers,
one-way aliases, and whatever a later Pydantic adds. An instance is plain if each value has exactly its declared type.
Pydantic does not validate assignments or defaults, and it silently drops the fields that a subclass adds.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import cache
from math import isfinite
from typing import Any
from uuid import UUID

from streammesh.wire.text_checks import is_text

Check = Callable[[Any], bool]

_MINUTE = timedelta(minutes=1)
_SCALARS: Mapping[str, Check] = {
    "none": lambda value: value is None,
    "bool": lambda value: type(value) is bool,
    "int": lambda value: type(value) is int,
    "float": lambda value: isfinite(value) if type(value) is float else type(value) is int and abs(value) < 2**53,
    "str": lambda value: type(value) is str and (value.isascii() or is_text(value)),
    "decimal": lambda value: type(value) is Decimal and value.is_finite(),
    "uuid": lambda value: type(value) is UUID,
    "date": lambda value: type(value) is date,
    # Pydantic rounds an offset to minutes.
    "datetime": lambda value: type(value) is datetime and not (value.utcoffset() or _MINUTE) % _MINUTE,
}
_BOUNDS: Mapping[str, Callable[[Any, Any], bool]] = {
    "gt": operator.gt,
    "ge": operator.ge,
    "lt": operator.lt,
    "le": operator.le,
    "min_length": lambda value, bound: len(value) >= bound,
    "max_length": lambda value, bound: len(value) <= bound,
}
#: The schema keys that do not change how a value is written or read, and those that `_Compiler` handles.
_KNOWN_KEYS = frozenset(
    (
        *("type", "ref", "metadata", "frozen", "model_name", "generic_origin", "microseconds_precision"),
        *("default", "default_factory", "default_factory_takes_data", "sub_type", "missing"),
        *("schema", "items_schema", "keys_schema", "values_schema", "definitions", "schema_ref"),
        *("cls", "config", "fields", "members", "expected", "validation_alias", "serialization_alias", *_BOUNDS),
    )
)
#: Pydantic writes these keys even if the feature is off.
_SWITCHES = frozenset(("custom_init", "root_model", "computed_fields"))
_KNOWN_CONFIG = frozenset(
    ("title", "extra_fields_behavior", "from_attributes", "validate_by_name", "validate_by_alias", "validate_default")
)


class _NotPlain(Exception):
    """A schema has a feature that may change a value."""


def is_plain(model: Any) -> bool:
    """Return whether ``model`` round-trips when it is written by alias. False means that it has to be tried."""
    try:
        check = _check_of(type(model))  # type: ignore[arg-type]
        return check is not None and check(model)
    except Exception:
        # For example, a field is missing, or the model holds itself.
        return False


def is_plain_class(kind: Any) -> bool:
    """Return whether instances of a Pydantic class can be plain."""
    return _check_of(kind) is not None


@cache
def _check_of(kind: Any) -> Check | None:
    try:
        return _Compiler().compile(kind.__pydantic_core_schema__)
    except (_NotPlain, KeyError, AttributeError):
        return None


def _is_json(value: Any) -> bool:
    if type(value) is dict:
        return all(map(_SCALARS["str"], value)) and all(map(_is_json, value.values()))
    if type(value) is list:
        return all(map(_is_json, value))
    return _SCALARS["str"](value) or _SCALARS["float"](value) or value is None or type(value) is bool


def _check_keys(schema: Mapping[str, Any]) -> None:
    if any(key not in _SWITCHES or schema[key] for key in schema.keys() - _KNOWN_KEYS):
        raise _NotPlain


def _check_aliases(fields: Mapping[str, Any]) -> None:
    """Raise _NotPlain unless each field is read by the key that it is written with, and no other field is."""
    taken = {*fields}
    for name, field in fields.items():
        key = field.get("serialization_alias", name)
        if field.get("validation_alias", name) != key or (key != name and key in taken):
            raise _NotPlain
        taken.add(key)


class _Compiler:
    """Turns a core schema into a function that checks a value. Raises _NotPlain."""

    def __init__(self) -> None:
        self._definitions: dict[str, Check] = {}

    def compile(self, schema: Mapping[str, Any]) -> Check:
        _check_keys(schema)
        check = self._unbounded(schema)
        bounds = [(holds, schema[name]) for name, holds in _BOUNDS.items() if name in schema]
        if not bounds:
            return check
        return lambda value: check(value) and all(holds(value, bound) for holds, bound in bounds)

    def _unbounded(self, schema: Mapping[str, Any]) -> Check:
        match schema["type"]:
            case name if name in _SCALARS:
                return _SCALARS[name]
            case "any":
                return _is_json
            case "default" | "model-field":
                return self.compile(schema["schema"])
            case "nullable":
                inner = self.compile(schema["schema"])
                return lambda value: value is None or inner(value)
            case "list":
                item = self.compile(schema["items_schema"])
                return lambda value: type(value) is list and all(map(item, value))
            case "dict" if schema["keys_schema"]["type"] == "str":
                key, item = self.compile(schema["keys_schema"]), self.compile(schema["values_schema"])
                return lambda value: type(value) is dict and all(map(key, value)) and all(map(item, value.values()))
            case "literal" if all(type(option) is str for option in schema["expected"]):
                options = frozenset(schema["expected"])
                return lambda value: type(value) is str and value in options
            case "enum" if all(type(member.value) in (str, int) for member in schema["members"]):
                kind, members = schema["cls"], frozenset(schema["members"])
                return lambda value: type(value) is kind and value in members
            case "model":
                return self._model(schema)
            case "definitions":
                self._definitions.update({part["ref"]: self.compile(part) for part in schema["definitions"]})
                return self.compile(schema["schema"])
            case "definition-ref":
                definitions, name = self._definitions, schema["schema_ref"]
                return lambda value: definitions[name](value)
        raise _NotPlain

    def _model(self, schema: Mapping[str, Any]) -> Check:
        kind, config, body = schema["cls"], schema["config"], schema["schema"]
        _check_keys(body)
        if body["type"] != "model-fields" or config.keys() - _KNOWN_CONFIG:
            raise _NotPlain
        if kind.model_config.get("extra") == "allow" or kind.model_config.get("table"):
            raise _NotPlain
        _check_aliases(body["fields"])
        fields = [(name, self.compile(field)) for name, field in body["fields"].items()]

        def check(value: Any) -> bool:
            if type(value) is not kind or len(values := value.__dict__) != len(fields) or value.__pydantic_extra__:
                return False
            for name, holds in fields:  # noqa: SIM110 - all() with a generator takes twice as long
                if not holds(values[name]):
                    return False
            return True

        return check
