"""Checks of spans in seconds, for options and for the exceptions of handlers. Imports nothing of streammesh."""

from __future__ import annotations

import math
from datetime import timedelta
from numbers import Real
from typing import Any

#: The longest span that can be given, in seconds: some 31 years.
LONGEST_SPAN = 10.0**9


def seconds(
    value: object, what: str, *, error: type[Exception], least: float = 0.0, most: float = LONGEST_SPAN
) -> float:
    """A span in seconds, from a number or a timedelta. Raises ``error`` for anything else: text, NaN, a class, a bool,
    out of bounds.
    """
    if type(value) is float:
        # To ask whether something is a Real takes as long as all the rest.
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
    """A bound, as error texts show it."""
    return (
        f"{value:.0f}" if value == math.floor(value) and value < LONGEST_SPAN else f"{value:g}".replace("1e+09", "10^9")
    )


def shown(value: object) -> str:
    """A value, as error texts show it: at most 80 characters. Raises nothing."""
    try:
        text = repr(value)
    except Exception:
        text = f"a {type(value).__name__}"
    return text if len(text) <= 80 else text[:77] + "..."


def kind(value: Any) -> str:
    """The kind of a value, as error texts name it."""
    if isinstance(value, type):
        return f"the class {value.__name__}"
    return "a function" if callable(value) else f"a value of type {type(value).__name__}"
