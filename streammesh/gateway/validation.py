"""Validates a caller's input and answers against the schemas that agents publish."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from jsonschema import Draft202012Validator, FormatChecker, ValidationError, validators
from referencing import Registry
from referencing.exceptions import Unresolvable

from streammesh.gateway.problems import InvalidInput
from streammesh.serialization.json_schema import schema_of
from streammesh.serialization.pydantic_rules import SCALAR_RULE, scalar_problem
from streammesh.serialization.scalar_builders import SIMPLE
from streammesh.serialization.value_errors import ValueMismatch

#: The outcome for each union and value of one validation. Without it, a recursive union takes exponential time.
_unions: ContextVar[dict[tuple[int, int], ValidationError | None]] = ContextVar("validated_unions")


def _union(validator: Any, members: list[Any], value: Any, schema: Any) -> Iterator[ValidationError]:
    known, key = _unions.get(), (id(members), id(value))
    if key not in known:
        known[key] = _closest_error(validator, members, value)
    if error := known[key]:
        yield ValidationError(error.message, path=error.path)


def _closest_error(validator: Any, members: list[Any], value: Any) -> ValidationError | None:
    """Return None if a member matches. Otherwise, name the field and the reason, which the standard error omits."""
    errors = []
    for member in members:
        if (error := next(validator.descend(value, member), None)) is None:
            return None
        errors.append(error)
    # A wrong tag or a wrong type suggests that the caller meant another member.
    best = max(errors, key=lambda e: (bool(e.path) or e.validator != "type", not _is_tag(e), len(e.path)))
    reasons = dict.fromkeys(
        _shortened(error.message) for error in errors if (error.path, error.validator) == (best.path, best.validator)
    )
    return ValidationError("; ".join(reasons), path=best.path)


def _scalar(validator: Any, rule: str, value: Any, schema: Any) -> Iterator[ValidationError]:
    if problem := scalar_problem(rule, value):
        yield ValidationError(problem)


def _is_tag(error: Any) -> bool:
    return bool(error.validator == "const" or (error.validator == "enum" and len(error.validator_value) == 1))


def _shortened(message: str) -> str:
    return message if len(message) < 300 else f"{message[:100]}…{message[-200:]}"


def _formats() -> FormatChecker:
    """Check string formats with the parsers that agents use."""
    checker = FormatChecker(())
    for kind, parse in SIMPLE.items():
        if name := schema_of(kind).get("format"):

            def parses(value: object, parse: Any = parse) -> bool:
                return not isinstance(value, str) or parse(value) is not None

            checker.checks(name, raises=ValueMismatch)(parses)
    return checker


_FORMATS = _formats()
# Agents reject 7.0 for an `int`. They deduplicate sets themselves, and `uniqueItems` takes quadratic time.
_Validator = validators.extend(  # type: ignore[no-untyped-call]
    Draft202012Validator,
    {"uniqueItems": lambda *_: None, "anyOf": _union, "oneOf": _union, SCALAR_RULE: _scalar},
    type_checker=Draft202012Validator.TYPE_CHECKER.redefine("integer", lambda _, value: type(value) is int),
)


def validate(value: Any, schema: Mapping[str, Any], what: str) -> None:
    """Raise InvalidInput if ``value`` does not match ``schema``. The empty registry never fetches a reference."""
    token = _unions.set({})
    try:
        # The agent still validates deep nesting, and what a remote reference or a pattern in another dialect describes.
        with suppress(Unresolvable, re.error, RecursionError):
            for error in _Validator(schema, registry=Registry(), format_checker=_FORMATS).iter_errors(value):
                raise InvalidInput(f"invalid {what} at {error.json_path:.200}: {_shortened(error.message)}")
    finally:
        _unions.reset(token)
