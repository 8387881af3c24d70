"""Recognizes the Pydantic models that are certain to round-trip, so that they need not be parsed again and compared.

A class is plain if its core schema has only the types and keys listed here. That excludes validators, serializers,
one-way aliases, and whatever a later Pydantic adds. An instance is plain if each value has exactly its declared type.
Pydantic does not validate assignments or defaults, and it silently drops the fields that a subclass adds.

Each check takes all the values of one field, from any number of models, so that its loops run in C.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import cache
from itertools import chain, repeat
from math import isfinite
from typing import Any
from uuid import UUID

from streammesh.wire.text_checks import is_text

Check = Callable[[list[Any]], bool]


def _only(kind: type, holds: Check | None = None) -> Check:
    """Return a check that all values have exactly the type ``kind``, and pass ``holds``."""
    have_type = frozenset((kind,)).issuperset
    return lambda values: have_type(map(type, values)) and (holds is None or holds(values))


def _is_number(value: Any) -> bool:
    return isfinite(value) if type(value) is float else type(value) is int and abs(value) < 2**53


def _flat(collections: Iterable[Iterable[Any]]) -> list[Any]:
    return [*chain.from_iterable(collections)]


_MINUTE = timedelta(minutes=1)
_are_floats = _only(float, lambda values: isfinite(sum(values)))
_SCALARS: Mapping[str, Check] = {
    "none": _only(type(None)),
    "bool": _only(bool),
    "int": _only(int),
    "float": lambda values: _are_floats(values) or all(map(_is_number, values)),
    "str": _only(str, lambda values: all(map(str.isascii, values)) or all(map(is_text, values))),
    "decimal": _only(Decimal, lambda values: all(map(Decimal.is_finite, values))),
    "uuid": _only(UUID),
    "date": _only(date),
    # Pydantic rounds an offset to minutes.
    "datetime": _only(
        datetime, lambda values: not any(at and at % _MINUTE for at in {*map(datetime.utcoffset, values)})
    ),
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


def is_plain_class(kind: Any) -> bool:
    """Return whether instances of a Pydantic class can be plain."""
    return _check_of(kind) is not None


def are_plain(models: list[Any]) -> bool:
    """Return whether ``models`` of one class round-trip by alias. False means that they have to be tried."""
    try:
        check = _check_of(type(models[0]))  # type: ignore[arg-type]
        return check is not None and check(models)
    except Exception:
        # For example, a field is missing, or a model holds itself.
        return False


@cache
def _check_of(kind: Any) -> Check | None:
    try:
        return _Compiler().compile(kind.__pydantic_core_schema__)
    except Exception:
        # Besides _NotPlain, a schema may be missing or lack a key.
        return None


def _is_json(value: Any) -> bool:
    if type(value) is dict:
        return _SCALARS["str"]([*value]) and all(map(_is_json, value.values()))
    if type(value) is list:
        return all(map(_is_json, value))
    if type(value) is str:
        return value.isascii() or is_text(value)
    return _is_number(value) or value is None or type(value) is bool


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
    """Turns a core schema into a function that checks a list of values. Raises _NotPlain."""

    def __init__(self) -> None:
        self._definitions: dict[str, Check] = {}

    def compile(self, schema: Mapping[str, Any]) -> Check:
        _check_keys(schema)
        check = self._unbounded(schema)
        bounds = [(holds, schema[name]) for name, holds in _BOUNDS.items() if name in schema]
        if not bounds:
            return check
        return lambda values: check(values) and all(all(map(holds, values, repeat(bound))) for holds, bound in bounds)

    def _unbounded(self, schema: Mapping[str, Any]) -> Check:
        match schema["type"]:
            case name if name in _SCALARS:
                return _SCALARS[name]
            case "any":
                return lambda values: all(map(_is_json, values))
            case "default" | "model-field":
                return self.compile(schema["schema"])
            case "nullable":
                inner = self.compile(schema["schema"])
                return lambda values: not (rest := [value for value in values if value is not None]) or inner(rest)
            case "list":
                item = self.compile(schema["items_schema"])
                return _only(list, lambda values: not any(values) or item(_flat(values)))
            case "dict" if schema["keys_schema"]["type"] == "str":
                key, item = self.compile(schema["keys_schema"]), self.compile(schema["values_schema"])
                return _only(
                    dict,
                    lambda values: not any(values) or (key(_flat(values)) and item(_flat(map(dict.values, values)))),
                )
            case "literal" if all(type(option) is str for option in schema["expected"]):
                return _only(str, frozenset(schema["expected"]).issuperset)
            case "enum" if all(type(member.value) in (str, int) for member in schema["members"]):
                return _only(schema["cls"], frozenset(schema["members"]).issuperset)
            case "model":
                return self._model(schema)
            case "definitions":
                self._definitions.update({part["ref"]: self.compile(part) for part in schema["definitions"]})
                return self.compile(schema["schema"])
            case "definition-ref":
                definitions, name = self._definitions, schema["schema_ref"]
                # Without duplicates, or models that refer to each other would multiply at each level.
                return lambda values: definitions[name]([*dict(zip(map(id, values), values, strict=True)).values()])
        raise _NotPlain

    def _model(self, schema: Mapping[str, Any]) -> Check:
        kind, config, body = schema["cls"], schema["config"], schema["schema"]
        _check_keys(body)
        if body["type"] != "model-fields" or config.keys() - _KNOWN_CONFIG:
            raise _NotPlain
        if kind.model_config.get("extra") == "allow" or kind.model_config.get("table"):
            raise _NotPlain
        _check_aliases(body["fields"])
        fields = [(operator.itemgetter(name), self.compile(field)) for name, field in body["fields"].items()]

        def check(models: list[Any]) -> bool:
            rows = [model.__dict__ for model in models if not model.__pydantic_extra__]
            if len(rows) != len(models) or sum(map(len, rows)) != len(rows) * len(fields):
                return False
            for get, holds in fields:  # noqa: SIM110 - all() with a generator takes twice as long
                if not holds([*map(get, rows)]):
                    return False
            return True

        return _only(kind, check)
