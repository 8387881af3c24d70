"""Validates input and answers against JSON Schemas, by the rules that agents apply when they deserialize them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from datetime import date, datetime, time
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID

from jsonschema import Draft202012Validator, ValidationError, validators
from referencing import Registry
from referencing.exceptions import Unresolvable

from streammesh.serialization import codec
from streammesh.serialization.pydantic_rules import SCALAR_RULE, UNCONSTRAINED, scalar_problem
from streammesh.serialization.scalar_builders import KINDS, SIMPLE
from streammesh.serialization.value_errors import ValueMismatch

#: The outcome for each union and value of one validation. Without it, a recursive union takes exponential time.
_unions: ContextVar[dict[tuple[int, int], ValidationError | None]] = ContextVar("validated_unions")
_TYPES = {"object": dict, "array": list, "string": str, "boolean": bool, "integer": int, "number": float}
#: The formats that are checked, with the type that parses each and an example.
_FORMATS: dict[str, tuple[type, str]] = {
    "date": (date, "2027-12-31"),
    "date-time": (datetime, "2027-12-31T09:30:00"),
    "time": (time, "09:30:00"),
    "decimal": (Decimal, "9.99"),
    "uuid": (UUID, "123e4567-e89b-12d3-a456-426614174000"),
}


def _union(validator: Any, members: list[Any], value: Any, schema: Any) -> Iterator[ValidationError]:
    known, key = _unions.get(), (id(members), id(value))
    if key not in known:
        known[key] = _closest_error(validator, members, value)
    if error := known[key]:
        yield ValidationError(error.message, path=error.path, context=error.context)


def _closest_error(validator: Any, members: list[Any], value: Any) -> ValidationError | None:
    """Return None if a member matches. Otherwise, name the field and the reason, which the standard error omits."""
    errors = []
    for member in members:
        if (error := next(validator.descend(value, member), None)) is None:
            return None
        errors.append(error)
    # A wrong tag or a wrong type suggests that the caller meant another member.
    best = max(errors, key=lambda e: (bool(e.path) or e.validator != "type", not _is_tag(e), len(e.path)))
    closest = [error for error in errors if (error.path, error.validator) == (best.path, best.validator)]
    reasons = dict.fromkeys(shortened(error.message) for error in closest)
    causes = dict.fromkeys(cause for error in closest for cause in error.context or [error])
    return ValidationError("; ".join(reasons), path=best.path, context=[*causes])


def _if_possible(keyword: str, validator: Any, rule: Any, value: Any, schema: Any) -> Iterator[ValidationError]:
    """Leave to the agent a remote reference, a pattern in another dialect, and the rounding of a fraction."""
    if type(rule) is not float:
        with suppress(Unresolvable, re.error):
            yield from Draft202012Validator.VALIDATORS[keyword](validator, rule, value, schema)


def _scalar(validator: Any, rule: str, value: Any, schema: Any) -> Iterator[ValidationError]:
    if problem := scalar_problem(rule, value):
        yield ValidationError(problem)


def _is_tag(error: Any) -> bool:
    return bool(error.validator == "const" or (error.validator == "enum" and len(error.validator_value) == 1))


def shortened(message: str) -> str:
    return message if len(message) < 300 else f"{message[:100]}…{message[-200:]}"


def _format(validator: Any, name: str, value: Any, schema: Any) -> Iterator[ValidationError]:
    """Check a string with the parser that agents use."""
    try:
        if name in _FORMATS and isinstance(value, str):
            SIMPLE[_FORMATS[name][0]](value)
    except ValueMismatch:
        yield ValidationError(f"{value!r} is not a {name!r}")


# Agents reject 7.0 for an `int`. They deduplicate sets themselves, and `uniqueItems` takes quadratic time.
_Validator = validators.extend(  # type: ignore[no-untyped-call]
    Draft202012Validator,
    {"uniqueItems": lambda *_: None, "anyOf": _union, "oneOf": _union, "format": _format, SCALAR_RULE: _scalar}
    | {keyword: partial(_if_possible, keyword) for keyword in ("$ref", "pattern", "multipleOf")},
    type_checker=Draft202012Validator.TYPE_CHECKER.redefine("integer", lambda _, value: type(value) is int),
)


class KeywordRule:
    """A custom keyword for jsonschema-rs that applies the rule of `first_error`. ``rule`` has no subschemas."""

    def __init__(self, keyword: str, schema: Any, rule: Any, path: Any) -> None:
        self._errors = partial(_Validator.VALIDATORS[keyword], _Validator({}), rule)
        self._keyword = keyword
        self._unconstrained = UNCONSTRAINED.get(rule) if keyword == SCALAR_RULE else None
        self._choices = rule if keyword == "enum" else ()
        self._verdicts: dict[type, bool] = {}

    def validate(self, value: Any) -> None:
        if (holds := self._verdicts.get(type(value))) is None:
            holds = (type(value) is str and value in self._choices) or not any(self._errors(value, {}) or ())
            # These verdicts are the same for every value of the type.
            if self._keyword == "type" or value is None or type(value) is self._unconstrained:
                self._verdicts[type(value)] = holds
        if not holds:
            raise ValueError


def first_error(value: Any, schema: Mapping[str, Any]) -> ValidationError | None:
    """Return why ``value`` does not match ``schema``, or None. The empty registry never fetches a reference."""
    token = _unions.set({})
    try:
        return next(_Validator(schema, registry=Registry()).iter_errors(value), None)
    except (re.error, RecursionError):
        # The agent still validates the value.
        return None
    finally:
        _unions.reset(token)


def mismatch_of(error: ValidationError) -> ValueMismatch:
    """Name the field and what it expects. The library's messages quote the value, which may be a secret."""
    reasons = "; or ".join(dict.fromkeys(map(_reason, error.context or [error])))
    return ValueMismatch(reasons).within("".join(f"[{at}]" if type(at) is int else f".{at:.40}" for at in error.path))


def _reason(error: Any) -> str:
    keyword, rule, value = error.validator, error.validator_value, error.instance
    if keyword == "type":
        kinds = (KINDS[_TYPES.get(name, type(None))] for name in ([rule] if isinstance(rule, str) else rule))
        return f"expected {' or '.join(kinds)}, got {KINDS.get(type(value), type(value).__name__)}"
    if keyword in ("enum", "const"):
        choices = rule if keyword == "enum" else [rule]
        return f"expected one of {', '.join(codec.encode(choice).decode() for choice in choices)}"
    if keyword == "format":
        return f"expected a {rule}, such as {_FORMATS[rule][1]}"
    if keyword in ("required", "additionalProperties"):
        known, needed = error.schema.get("properties", {}), error.schema.get("required", ())
        fields = ", ".join(name if name in needed else f"{name} (optional)" for name in known)
        name = next(name for name in rule if name not in value) if rule else min(value.keys() - known)[:40]
        problem = f"the field {name!r} is missing" if rule else f"there is no field {name!r}"
        return f"{problem}; the fields are {fields}"
    # For example, "expected a value with max length 20".
    bound = re.sub("(?=[A-Z])", " ", str(keyword)).lower()
    return str(error.message) if keyword == SCALAR_RULE else f"expected a value with {bound} {rule}"
