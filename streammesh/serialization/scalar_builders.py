"""Deserializers for values that JSON stores as one string or number: times, UUIDs, decimals and object keys."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from enum import Enum, EnumType, Flag
from functools import partial
from typing import Any
from uuid import UUID

from streammesh.serialization.value_errors import ValueMismatch

EXACT_SECONDS = re.compile(r"-?[0-9]{1,14}\.[0-9]{6}")
KINDS = {
    dict: "an object",
    list: "an array",
    str: "a string",
    bool: "true or false",
    int: "an integer",
    float: "a number",
    type(None): "null",
}


def expected(what: str, value: Any) -> ValueMismatch:
    """Return the error for a ``value`` that is not the expected ``what``."""
    # Name only the type, because error messages are logged.
    return ValueMismatch(f"expected {what}, got {KINDS.get(type(value), type(value).__name__)}")


def exactly(kinds: tuple[type, ...], what: str, value: Any) -> Any:
    """Return ``value`` if its type is exactly one of ``kinds``, or raise ValueMismatch."""
    if type(value) not in kinds:
        raise expected(what, value)
    return value


def of_text(kind: str, parse: Callable[[str], Any], value: Any) -> Any:
    """Parse a string, or raise a ValueMismatch that names ``kind``."""
    if type(value) is not str:
        raise expected(f"a string for {kind}", value)
    try:
        return parse(value)
    except (ValueError, TypeError):
        raise ValueMismatch(f"the string is not a valid {kind}") from None


def _decimal(value: Any) -> Decimal:
    try:
        # str() gives a float the digits that it had in JSON.
        found = Decimal(str(value)) if type(value) in (str, int, float) else None
    except InvalidOperation:
        found = None
    if found is None or not found.is_finite():
        raise expected("a finite decimal number, such as '9.99'", value)
    if type(value) is float and float(f"{value:.15g}") != value:
        raise ValueMismatch(
            "this number has more than 15 digits, so it may have been rounded in JSON; pass the Decimal as a string"
        )
    return found


def decimals(values: list[Any]) -> list[Decimal]:
    """Build finite decimals from strings in one pass. Return [] if `_decimal` has to decide."""
    found = [*map(Decimal, values)] if {*map(type, values)} == {str} else []
    return found if all(map(Decimal.is_finite, found)) else []


def _timedelta(value: Any) -> timedelta:
    with suppress(OverflowError):
        if isinstance(value, str) and EXACT_SECONDS.fullmatch(value):
            # Durations over 272 years are strings, because a float would lose microseconds.
            return timedelta(microseconds=int(value.replace(".", "")))
        if type(value) in (int, float):
            return timedelta(seconds=value)
    raise expected("a number of seconds for a timedelta", value)


SIMPLE: Mapping[Any, Callable[[Any], Any]] = {
    UUID: partial(of_text, "UUID", UUID),
    date: partial(of_text, "date", date.fromisoformat),
    datetime: partial(of_text, "datetime", datetime.fromisoformat),
    time: partial(of_text, "time", time.fromisoformat),
    Decimal: _decimal,
    timedelta: _timedelta,
}


def whole_key(name: str) -> int:
    """Parse an object key as an integer, or raise ValueMismatch."""
    try:
        number = int(name)
    except ValueError:
        number = None
    if number is None or str(number) != name:
        raise expected("a key that contains an integer, such as '7'", name)
    return number


def has_custom_lookup(kind: type[Enum]) -> bool:
    """Return whether application code decides which values an enum accepts."""
    overridden = any("_missing_" in vars(base) for base in kind.__mro__ if base not in (Enum, Flag))
    return overridden or type(kind).__call__ is not EnumType.__call__


def member_key(kind: type[Enum], members: Mapping[str | None, Enum], name: str) -> Enum:
    """Return the enum member for an object key, or raise ValueMismatch."""
    if name not in members:
        raise ValueMismatch(
            f"the key is not a value of the enum {kind.__name__}; expected one of: {', '.join(map(str, members))}"
        )
    return members[name]
