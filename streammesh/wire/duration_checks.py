"""Validates durations for options and control exceptions. This module imports nothing from streammesh."""

from __future__ import annotations

import math
from datetime import timedelta
from numbers import Real
from typing import Any

#: The longest allowed duration in seconds, about 31 years.
LONGEST_SPAN = 10.0**9


def seconds(
    value: object, what: str, *, error: type[Exception], least: float = 0.0, most: float = LONGEST_SPAN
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
            f"{what}={shown(value)} is not usable: expected seconds, such as 300 or 0.5, or a timedelta(minutes=5); "
            f"got {kind(value)}"
        )
    if not least <= span <= most:
        raise error(f"{what}={shown(value)} is not usable: expected {figure(least)} to {figure(most)} seconds")
    return span


def figure(value: float) -> str:
    """Format a bound for an error message."""
    return (
        f"{value:.0f}" if value == math.floor(value) and value < LONGEST_SPAN else f"{value:g}".replace("1e+09", "10^9")
    )


def shown(value: object) -> str:
    """Return a repr of at most 80 characters for an error message. Never raises."""
    try:
        text = repr(value)
    except Exception:
        text = f"a {type(value).__name__}"
    return text if len(text) <= 80 else text[:77] + "..."


def kind(value: Any) -> str:
    """Describe the type of a value for an error message."""
    if isinstance(value, type):
        return f"the class {value.__name__}"
    return "a function" if callable(value) else f"a value of type {type(value).__name__}"
