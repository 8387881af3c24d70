"""One check for each kind of option: all calls refuse the same values, and name the option and the cure."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable, Mapping, Sized
from numbers import Real
from typing import Any, Literal

from streammesh.errors import ConfigError, InvalidName, InvalidPayload, MeshError
from streammesh.wire import duration_checks
from streammesh.wire.duration_checks import figure, kind, shown
from streammesh.wire.keys import LANES
from streammesh.wire.names import check_id
from streammesh.wire.reserved_entry_fields import HEADERS_TAKEN
from streammesh.wire.text_checks import is_text, plain

#: The words that options take, for type checkers; they are checked at run time as well.
Priority = Literal["high", "normal", "low"]
OnConflict = Literal["attach", "fail", "replace", "again"]
Close = Literal["cancel", "terminate", "abandon"]


LONGEST_SPAN = duration_checks.LONGEST_SPAN


def addressee(to: object) -> str:
    """The option ``to``: the id or name of an agent.
    Raises InvalidName, which also explains how to send a payload field named ``to``."""
    try:
        return check_id(to, "to")
    except InvalidName as error:
        raise InvalidName(
            f"{error}; to= is an option, which says which agent: put fields of the payload that are called like an "
            "option into a dict, "
            'as in call("send", {"to": …})'
        ) from None


def seconds(
    value: object,
    what: str,
    *,
    least: float = 0.0,
    most: float = LONGEST_SPAN,
    error: type[MeshError] = ConfigError,
) -> float:
    """A span in seconds, from a number or a timedelta. Raises ``error`` for anything else: text, NaN, a class, a bool,
    out of bounds.
    """
    return duration_checks.seconds(value, what, least=least, most=most, error=error)


def seconds_left(value: object, what: str, *, least: float = 0.0, error: type[MeshError] = ConfigError) -> float:
    """As `seconds`, for the rest of a longer span, as in ``until - now``: one that is over counts as ``least``."""
    return max(least, seconds(value, what, least=-LONGEST_SPAN, error=error))


def number(value: object, what: str, *, least: float, most: float, error: type[MeshError] = ConfigError) -> float:
    """A finite number. Raises ``error`` for anything else: text, NaN, a bool, out of bounds."""
    if type(value) is not bool and isinstance(value, Real) and least <= float(value) <= most:
        return float(value)
    raise error(f"{what}={shown(value)} is not usable: expected a number from {figure(least)} to {figure(most)}")


def whole(
    value: object, what: str, *, least: int = 0, most: int | None = None, error: type[MeshError] = ConfigError
) -> int:
    """A whole number. Raises ``error`` for anything else: text, a float, a bool, out of bounds."""
    if not isinstance(value, int) or isinstance(value, bool):
        raise error(
            f"{what}={shown(value)} is not usable: expected a whole number, such as {max(1, least)}; got {kind(value)}"
        )
    if value < least or (most is not None and value > most):
        bounds = f"{least} to {most}" if most is not None else f"{least} or more"
        raise error(f"{what}={shown(value)} is not usable: expected a whole number, {bounds}")
    return int(value)


def switch(value: object, what: str, *, error: type[MeshError] = ConfigError) -> bool:
    """True or False. Raises ``error`` for anything else, also for 1 and 'yes'."""
    if isinstance(value, bool):
        return value
    raise error(f"{what}={shown(value)} is not usable: expected True or False; got {kind(value)}")


def several(values: object, what: str, *, error: type[MeshError] = ConfigError) -> Iterable[Any]:
    """A list of values, or another iterable.
    Raises ``error`` for anything else, and for a single text, which would count as its letters."""
    if isinstance(values, Iterable) and not isinstance(values, str | bytes | bytearray):
        return values
    raise error(f"{what}={shown(values)} is not usable: expected a list, such as [{shown(values)}]; got {kind(values)}")


def ids_in_order(ids: object) -> Iterable[str]:
    """The ids for several payloads, one for each. Raises InvalidPayload, also for a set: it has another order in each
    process."""
    if isinstance(ids, set | frozenset) and len(ids) > 1:
        raise InvalidPayload("ids= is a set, so nobody knows which payload gets which id; give a list, in their order")
    return several(ids, "ids", error=InvalidPayload)


def length(values: object) -> int | None:
    """The number of values, where it is known before they are iterated; else None."""
    try:
        return len(values) if isinstance(values, Sized) else None
    except TypeError:
        # As tqdm does around a generator.
        return None


def known_only(
    given: Collection[str], known: Collection[str], verb: str, *, error: type[MeshError] = ConfigError
) -> None:
    """Check that only options of ``verb`` are given. Raises ``error``, which names the closest option."""
    for name in given:
        if name not in known:
            close = difflib.get_close_matches(name, known, n=1)
            meant = f"; did you mean {close[0]}=?" if close else ""
            raise error(f"{verb} takes no option {name}={meant}; it takes {', '.join(sorted(known)) or 'none'}")


def one_of(value: object, what: str, known: Iterable[str], *, error: type[MeshError] = ConfigError) -> str:
    """One of ``known`` words; a str subclass or StrEnum counts as its value. Raises ``error``."""
    words = tuple(known)
    if isinstance(value, str) and value in words:
        return plain(value)
    raise error(f"{what}={shown(value)} is not known; expected one of {', '.join(words)}")


def priority_of(value: object) -> str:
    """The lane of a task: high, normal or low. Raises InvalidPayload."""
    # The usual case, without a call.
    return "normal" if value == "normal" else one_of(value, "priority", LANES, error=InvalidPayload)


def sent_headers(headers: object) -> tuple[str, ...]:
    """Headers in the format of the wire: ``header.<name>``, value, and so on. Raises InvalidPayload, InvalidName."""
    if headers is None:
        return ()
    if not isinstance(headers, Mapping):
        raise InvalidPayload(
            f"headers={shown(headers)} are not usable: expected a dict of texts, such as {{'user': 'ada'}}; got "
            f"{kind(headers)}"
        )
    sent: list[str] = []
    size = 0
    for name, value in headers.items():
        if name in HEADERS_TAKEN:
            raise InvalidPayload(
                f"header {shown(name)} has a name that entries use themselves ({', '.join(sorted(HEADERS_TAKEN))}); "
                "choose another one"
            )
        if not is_text(value):
            raise InvalidPayload(
                f"header {shown(name)} cannot be {shown(value)}: expected a text that UTF-8 can carry; write "
                "str(value), or leave it out"
            )
        size += len(value)
        sent += (f"header.{check_id(name, 'header name')}", plain(value))
    if len(sent) > 128 or size > 65536:
        raise InvalidPayload("too many headers: 64 of together 65536 characters are allowed")
    return tuple(sent)


def header_fields(headers: object) -> dict[str, str]:
    """The same as fields of a record: ``header.<name>`` -> value."""
    sent = sent_headers(headers)
    return dict(zip(sent[::2], sent[1::2], strict=True))
