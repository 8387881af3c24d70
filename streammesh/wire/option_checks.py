"""Shared validation of options, so that all calls reject the same values with the same messages."""

from __future__ import annotations

import difflib
import math
from collections.abc import Collection, Iterable, Mapping, Sized
from datetime import timedelta
from numbers import Real
from typing import Any, Literal

from streammesh.errors import ConfigError, InvalidName, InvalidPayload, MeshError
from streammesh.wire.keys import LANES
from streammesh.wire.names import check_id
from streammesh.wire.reserved_entry_fields import HEADERS_TAKEN
from streammesh.wire.text_checks import is_text, plain, shown

#: Option values for type checkers. They are also validated at run time.
Priority = Literal["high", "normal", "low"]
OnConflict = Literal["attach", "fail", "replace", "again"]
Close = Literal["cancel", "terminate", "abandon"]

#: The longest allowed duration in seconds, about 31 years.
LONGEST_SPAN = 10.0**9


def addressee(to: object) -> str:
    """Validate ``to``, an agent's ID or name. The error also explains how to send a payload field called ``to``."""
    try:
        return check_id(to, "to")
    except InvalidName:
        raise InvalidName(
            f"invalid to={shown(to)}: expected an agent's ID or name, with 1 to 128 characters (ASCII letters, "
            "digits, underscores, dots, colons or hyphens). The keyword to= is an option of the call; to send a "
            'payload field named \'to\', pass a dict, as in call("send", {"to": …})'
        ) from None


def seconds(
    value: object,
    what: str,
    *,
    least: float = 0.0,
    most: float = LONGEST_SPAN,
    error: type[MeshError] = ConfigError,
) -> float:
    """Convert a number or timedelta to seconds. Raises ``error`` for other types, NaN and out-of-range values."""
    if type(value) is float:
        # Fast path, because the isinstance check for Real is slow.
        span = value
    elif isinstance(value, timedelta):
        span = value.total_seconds()
    elif type(value) is not bool and isinstance(value, Real):
        try:
            span = float(value)
        except OverflowError:
            span = math.inf
    else:
        raise error(
            f"invalid {what}={shown(value)}: expected seconds or a timedelta, such as 300 or timedelta(minutes=5), "
            f"got {kind(value)}"
        )
    if not least <= span <= most:
        bounds = "a finite duration of at most" if least < 0 else f"{figure(least)} to"
        raise error(f"invalid {what}={shown(value)}: expected {bounds} {figure(most)} seconds")
    return span


def seconds_left(value: object, what: str, *, least: float = 0.0, error: type[MeshError] = ConfigError) -> float:
    """Like `seconds`, for remaining time such as ``until - now``. Values below ``least`` are raised to it."""
    return max(least, seconds(value, what, least=-LONGEST_SPAN, error=error))


def number(value: object, what: str, *, least: float, most: float, error: type[MeshError] = ConfigError) -> float:
    """Return a finite number within the bounds as a float. Raises ``error`` for anything else, including bools."""
    if type(value) is not bool and isinstance(value, Real) and least <= float(value) <= most:
        return float(value)
    raise error(f"invalid {what}={shown(value)}: expected a number from {figure(least)} to {figure(most)}")


def whole(
    value: object, what: str, *, least: int = 0, most: int | None = None, error: type[MeshError] = ConfigError
) -> int:
    """Return an integer within the bounds. Raises ``error`` for anything else, including floats and bools."""
    if not isinstance(value, int) or isinstance(value, bool):
        raise error(f"invalid {what}={shown(value)}: expected an integer, such as {max(1, least)}, got {kind(value)}")
    if value < least or (most is not None and value > most):
        bounds = f"{least} to {most}" if most is not None else f"{least} or more"
        raise error(f"invalid {what}={shown(value)}: expected an integer, {bounds}")
    return int(value)


def reject_empty_filters(filters: Mapping[str, object], error: type[Exception] = InvalidPayload) -> None:
    """Raise if a filter of a destructive operation is blank, as from an unset variable. It would select too much."""
    for name, given in filters.items():
        values = given if isinstance(given, tuple) else (given,)
        if any(isinstance(value, str) and not value.strip() for value in values):
            raise error(f"{name} is empty, so nothing was selected; give it a value, or leave it out")


def switch(value: object, what: str, *, error: type[MeshError] = ConfigError) -> bool:
    """Return a bool. Raises ``error`` for anything else, including 1 and 'yes'."""
    if isinstance(value, bool):
        return value
    raise error(f"invalid {what}={shown(value)}: expected True or False, got {kind(value)}")


def several(values: object, what: str, *, error: type[MeshError] = ConfigError) -> Iterable[Any]:
    """Return an iterable. Raises ``error`` for anything else, and for a string, which would yield its characters."""
    if isinstance(values, Iterable) and not isinstance(values, str | bytes | bytearray):
        return values
    raise error(f"invalid {what}={shown(values)}: expected a list, such as [{shown(values)}], got {kind(values)}")


def ids_in_order(ids: object) -> Iterable[str]:
    """Validate the IDs of a bulk call. Raises InvalidPayload, also for a set, whose order varies by process."""
    if isinstance(ids, set | frozenset) and len(ids) > 1:
        raise InvalidPayload("ids= is a set, which has no order; pass a list in the same order as the payloads")
    return several(ids, "ids", error=InvalidPayload)


def length(values: object) -> int | None:
    """Return the length of an iterable, or None if it is unknown before iterating."""
    try:
        return len(values) if isinstance(values, Sized) else None
    except TypeError:
        # For example, tqdm around a generator.
        return None


def known_only(
    given: Collection[str], known: Collection[str], method: str, *, error: type[MeshError] = ConfigError
) -> None:
    """Raise ``error``, suggesting the closest name, if ``given`` has an option that ``method`` does not accept."""
    for name in given:
        if name not in known:
            close = difflib.get_close_matches(name, known, n=1)
            suggestion = f"; did you mean {close[0]}=?" if close else ""
            raise error(f"{method} takes no option {name}={suggestion}; it takes {', '.join(sorted(known)) or 'none'}")


def one_of(value: object, what: str, known: Iterable[str], *, error: type[MeshError] = ConfigError) -> str:
    """Return ``value`` as a plain str if it is one of ``known``. Raises ``error``."""
    choices = tuple(known)
    if isinstance(value, str) and value in choices:
        return plain(value)
    allowed = repr(choices[0]) if len(choices) == 1 else f"one of {', '.join(choices)}"
    raise error(f"invalid {what}={shown(value)}: expected {allowed}")


def priority_of(value: object) -> str:
    """Validate a task's priority: high, normal or low. Raises InvalidPayload."""
    # Fast path for the default.
    return "normal" if value == "normal" else one_of(value, "priority", LANES, error=InvalidPayload)


def sent_headers(headers: object) -> tuple[str, ...]:
    """Return headers as flat ``header.<name>``, value pairs. Raises InvalidPayload or InvalidName."""
    if headers is None:
        return ()
    if not isinstance(headers, Mapping):
        raise InvalidPayload(
            f"invalid headers={shown(headers)}: expected a dict of strings, such as {{'user': 'ada'}}, got "
            f"{kind(headers)}"
        )
    sent: list[str] = []
    size = 0
    for name, value in headers.items():
        if name in HEADERS_TAKEN:
            raise InvalidPayload(
                f"the header name {shown(name)} is reserved; use a name other than {', '.join(sorted(HEADERS_TAKEN))}"
            )
        if not is_text(value):
            raise InvalidPayload(
                f"invalid value {shown(value)} for header {shown(name)}: expected a valid UTF-8 string; convert it "
                "with str(value), or omit it"
            )
        size += len(value)
        sent += (f"header.{check_id(name, 'header name')}", plain(value))
    if len(sent) > 128 or size > 65536:
        raise InvalidPayload(
            f"too many headers, or headers too long: got {len(sent) // 2} with {size} characters in total, but the "
            "limits are 64 headers and 65536 characters; move large values into the payload"
        )
    return tuple(sent)


def header_fields(headers: object) -> dict[str, str]:
    """Return headers as record fields, mapping ``header.<name>`` to the value."""
    sent = sent_headers(headers)
    return dict(zip(sent[::2], sent[1::2], strict=True))


def figure(value: float) -> str:
    """Format a bound for an error message."""
    return (
        f"{value:.0f}" if value == math.floor(value) and value < LONGEST_SPAN else f"{value:g}".replace("1e+09", "10^9")
    )


def kind(value: Any) -> str:
    """Describe the type of a value for an error message."""
    if isinstance(value, type):
        return f"the class {value.__name__}"
    return "a function" if callable(value) else f"a value of type {type(value).__name__}"
