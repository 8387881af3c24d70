"""Builds the values that JSON has as one string or number: times, ids, decimals, and the keys of objects."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from enum import Enum
from functools import partial
from typing import Any
from uuid import UUID

from streammesh.serialization.value_errors import Misfit

_EXACT_SECONDS = re.compile(r"-?[0-9]{1,14}\.[0-9]{6}")
KINDS = {
    dict: "an object",
    list: "an array",
    str: "a string",
    bool: "true or false",
    int: "a whole number",
    float: "a number",
    type(None): "null",
}


def _got(value: Any) -> str:
    return KINDS.get(type(value), type(value).__name__)


def expected(what: str, value: Any) -> Misfit:
    """The error for a ``value`` that is not ``what`` was expected."""
    # Not the value itself: the text of an error goes into logs.
    return Misfit(f"expected {what}, got {_got(value)}")


def exactly(kinds: tuple[type, ...], what: str, value: Any) -> Any:
    """``value``, where it has one of these types. Raises Misfit."""
    if type(value) not in kinds:
        raise expected(what, value)
    return value


def of_text(kind: str, parse: Callable[[str], Any], value: Any) -> Any:
    """``parse(value)`` of a string. Raises Misfit, which names the ``kind``."""
    if type(value) is not str:
        raise expected(f"a string for {kind}", value)
    try:
        return parse(value)
    except (ValueError, TypeError):
        raise Misfit(f"the string is no {kind}") from None


def _decimal(value: Any) -> Decimal:
    try:
        # For a float, the digits that JSON shows.
        found = Decimal(str(value)) if type(value) in (str, int, float) else None
    except InvalidOperation:
        found = None
    if found is None or not found.is_finite():
        raise expected("a number, as a string, for Decimal", value)
    if type(value) is float and float(f"{value:.15g}") != value:
        raise Misfit("a number with more than 15 digits may have been rounded on its way; give a Decimal as a string")
    return found


def _timedelta(value: Any) -> timedelta:
    if isinstance(value, str) and _EXACT_SECONDS.fullmatch(value):
        # The text of a span beyond 272 years, where a float is not exact to the microsecond.
        try:
            return timedelta(microseconds=int(value.replace(".", "")))
        except OverflowError:
            raise expected("seconds for timedelta", value) from None
    if type(value) not in (int, float):
        raise expected("seconds for timedelta", value)
    try:
        return timedelta(seconds=value)
    except OverflowError:
        raise expected("seconds for timedelta", value) from None


SIMPLE: Mapping[Any, Callable[[Any], Any]] = {
    UUID: partial(of_text, "UUID", UUID),
    date: partial(of_text, "date", date.fromisoformat),
    datetime: partial(of_text, "datetime", datetime.fromisoformat),
    time: partial(of_text, "time", time.fromisoformat),
    Decimal: _decimal,
    timedelta: _timedelta,
}


def whole_key(name: str) -> int:
    """The whole number that a key stands for. Raises Misfit."""
    try:
        number = int(name)
    except ValueError:
        number = None
    if number is None or str(number) != name:
        raise expected("a whole number as key", name)
    return number


def member_key(kind: type[Enum], members: Mapping[str | None, Enum], name: str) -> Enum:
    """The member of an enum that a key stands for. Raises Misfit."""
    if name not in members:
        raise expected(f"one of {', '.join(map(str, members))} as key for {kind.__name__}", name)
    return members[name]
