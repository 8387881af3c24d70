"""Values in and out as JSON, with limits: the one codec of the project, and the only module that imports orjson.

`encode` takes every Python value that has exactly one form in JSON, and refuses all others with an error that says
where they are. `decode` may get anything that somebody typed into ``redis-cli``: every bad text is one typed error
that names the flaw, raised before a handler sees it.
"""

from __future__ import annotations

import dataclasses
import json
import operator
import re
from collections import OrderedDict
from collections.abc import Collection, Mapping
from contextlib import suppress
from copy import deepcopy
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from hashlib import sha256
from inspect import getattr_static
from numbers import Integral
from pathlib import PurePath
from types import MemberDescriptorType
from typing import Any, NoReturn, cast
from uuid import UUID

import orjson

from streammesh.errors import InvalidPayload, PayloadTooLarge
from streammesh.serialization.pydantic_models import ARRAYS, check_secret, holds_no_number, way_to_write
from streammesh.wire.error_text import message_of
from streammesh.wire.text_checks import is_text

#: The most bytes a payload, result or message may have.
MAX_BYTES = 1024 * 1024
#: The most bytes of a chunk that a task or run gives out while it is at work.
CHUNK_BYTES = 64 * 1024
#: The most levels of brackets.
MAX_DEPTH = 64
#: How much more a record that carries such a value may have: bytes, and levels.
WRAPPING, DEEPER = 4096, 4
#: The most bytes of a record when it is read: it may hold the answers of many agents.
MAX_RECORD = 64 * 1024 * 1024

_STRING = re.compile(rb'"(?:[^"\\]|\\.)*"', re.DOTALL)
_ONE_KIND = bytes.maketrans(b"{}", b"[]")
_NO_BRACKET = bytes(set(range(256)) - set(b"[]{}"))

# Dataclasses pass through to `_written`: orjson leaves out fields that begin with an underscore,
# and writes attributes that are no fields. Times pass through too, because orjson rounds an offset to minutes;
# and subclasses, because it does not know the order of an OrderedDict.
_AS_GIVEN = orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_PASSTHROUGH_DATETIME | orjson.OPT_PASSTHROUGH_SUBCLASS
_SORTED = _AS_GIVEN | orjson.OPT_SORT_KEYS
_INFINITE = (float("inf"), float("-inf"))
#: Each item of these types takes at least one byte: a value that is far too large is refused before it is copied.
_SIZED = frozenset((str, list, tuple))


def encode(
    value: Any, *, limit: int = MAX_BYTES, depth: int = MAX_DEPTH, what: str = "payload", sort: bool = False
) -> bytes:
    """Encode ``value`` as UTF-8 JSON.

    Besides the types of JSON it takes: dataclasses and pydantic models (objects), tuples and named tuples
    (arrays), sets (arrays in the order of their items), datetime, date, time (ISO 8601), timedelta (seconds),
    UUID, Decimal and paths (strings), the values of enums; as keys strings, whole numbers, UUIDs, dates and enums
    of these. ``sort`` orders the keys, so that equal payloads are equal bytes. Raises InvalidPayload when the
    value has no form in JSON (NaN and infinities included) or is too deep, PayloadTooLarge when it has more than
    ``limit`` bytes; both say where.
    """
    if type(value) in _SIZED and len(value) > limit:
        raise _too_large(what, f"more than {len(value)}", limit)
    try:
        text = orjson.dumps(value, _written, _SORTED if sort else _AS_GIVEN)
    except (orjson.JSONEncodeError, RecursionError):
        # A key that is no string, or a value without a form in JSON:
        # `_plain` goes through it piece by piece, and finds the place.
        try:
            plain = _plain(value, what, "")
            text = orjson.dumps(plain, option=orjson.OPT_SORT_KEYS if sort else 0)
        except (orjson.JSONEncodeError, RecursionError):
            raise InvalidPayload(f"the {what} is not JSON: it is nested too deep, or holds itself") from None
    if len(text) > limit:
        raise _too_large(what, str(len(text)), limit)
    # Each level has two brackets.
    if len(text) > 2 * depth:
        _check_depth(text, what, depth)
    # orjson writes NaN and infinities as null: only a text with a null can hold one, and few texts have a null.
    if b"null" in text and _has_nan(value, text):
        _plain(value, what, "")
        raise _no_number(what, "")
    return text


def is_json(value: object) -> bool:
    """Whether `encode` takes it."""
    try:
        encode(value)
    except (InvalidPayload, PayloadTooLarge):
        return False
    return True


def encode_record(value: Any, what: str = "journal record") -> bytes:
    """As `encode`, for a record that carries a value: every accepted value fits, together with the fields around it."""
    return encode(value, limit=MAX_BYTES + WRAPPING, depth=MAX_DEPTH + DEEPER, what=what)


def _too_large(what: str, size: str, limit: int) -> PayloadTooLarge:
    return PayloadTooLarge(f"the {what} has {size} bytes, {limit} are allowed; store it elsewhere and pass a reference")


# -- types that JSON does not have, but that have a form in it


#: Below this number of seconds, some 272 years, a float is exact to the microsecond.
_EXACT_SECONDS = 2.0**33


@cache
def _fields_of(kind: Any) -> tuple[str, ...] | None:
    return tuple(field.name for field in dataclasses.fields(kind)) if dataclasses.is_dataclass(kind) else None


@cache
def _runs_own_code(kind: Any) -> bool:
    """Whether a dataclass may change its fields when it is built. Python compiles its own methods from a string."""
    codes = (getattr(getattr(kind, name), "__code__", None) for name in ("__init__", "__setattr__"))
    if hasattr(kind, "__post_init__") or any(code and code.co_filename != "<string>" for code in codes):
        return True
    # A descriptor or a property may convert what is set; those of slots do not.
    behind = (type(getattr_static(kind, field.name, None)) for field in dataclasses.fields(kind))
    return any(hasattr(one, "__set__") and one is not MemberDescriptorType for one in behind)


def _written(value: Any) -> Any:
    """``value`` converted one step towards JSON. Raises TypeError, which says what to use instead."""
    kind: Any = type(value)
    if issubclass(kind, (dict, list, str, int)):
        return _as_its_base(value)
    # A model or dataclass of pydantic; this needs no import of pydantic.
    serializer = getattr(kind, "__pydantic_serializer__", None)
    if serializer is not None:
        check_secret(value)
        way = way_to_write(value) if hasattr(kind, "__pydantic_validator__") else {"by_alias": True}
        written = serializer.to_python(value, mode="json", **way)
        return _sets_ordered(written, _as_python(value, way)) if _may_hold_sets(kind) else written
    names = _fields_of(kind)
    if names is not None:
        return _of_dataclass(value, names)
    match value:
        case datetime() | time() if value.fold and value.utcoffset() is None:
            raise TypeError(
                "it has fold=1 and no offset, so its text would mean the hour before; give it a time zone, as in "
                ".astimezone()"
            )
        case time() if value.tzinfo is not None and value.utcoffset() is None:
            raise TypeError("its zone has an offset only on a given day, so its text would lose it; use a datetime")
        case datetime() | date() | time():
            return _moment(value)
        case Decimal():
            if not value.is_finite():
                raise TypeError(f"{value} has no JSON; use null or a string")
            return str(value)
        case tuple():
            return list(value)
        case set() | frozenset():
            return _ordered(value)
        case PurePath() | UUID():
            return str(value)
        case timedelta():
            seconds = value.total_seconds()
            if kind is not timedelta and timedelta(seconds=seconds) != value:
                raise TypeError("it is finer than a microsecond; round it, as by value.round('us')")
            if value.microseconds and abs(seconds) >= _EXACT_SECONDS:
                # Beyond 272 years a float is not exact to the microsecond: the span is written as text, like a Decimal.
                whole, rest = divmod(abs(value) // timedelta(microseconds=1), 10**6)
                return f"{'-' if seconds < 0 else ''}{whole}.{rest:06}"
            return int(seconds) if seconds.is_integer() else seconds
        case float():
            return float(value)
        case bytes() | bytearray() | memoryview():
            raise TypeError("use text, such as base64.b64encode(…).decode()")
    if isinstance(value, Integral):
        # Such as those of numpy.
        return operator.index(value)
    if kind.__module__ == "numpy" and kind.__name__ in ("bool", "bool_"):
        return bool(value)
    if kind.__module__ == "numpy":
        raise TypeError("convert it to Python values, as with value.tolist()")
    if hasattr(kind, "__await__"):
        raise TypeError("it was not awaited")
    raise TypeError("use str, int, float, bool, None, list, dict, or a dataclass of such")


def _of_dataclass(value: Any, names: tuple[str, ...]) -> dict[str, Any]:
    kind: Any = type(value)
    if _runs_own_code(kind):
        _check_stays(value)
    try:
        return {name: getattr(value, name) for name in names}
    except AttributeError:
        # A field with init=False that nobody has set: the class on the other side may do that.
        fields = dataclasses.fields(value)
        return {one.name: getattr(value, one.name) for one in fields if one.init or hasattr(value, one.name)}


def _as_its_base(value: Any) -> Any:
    """An object of a subclass of dict, list, str or int, as it shows itself; where its methods raise, as it is stored.
    Raises TypeError for a dict that stores more than it shows."""
    if isinstance(value, dict):
        stored = dict(OrderedDict.items(value) if isinstance(value, OrderedDict) else dict.items(value))
        try:
            shown = dict(value.items())
        except Exception:
            return stored
        # The forms of Flask and Django keep a list for each key, and show one of its items.
        if any(type(one) is list and len(one) > 1 and type(shown.get(key)) is not list for key, one in stored.items()):
            raise TypeError("it has several values for a key; pass dict(value.lists()), or the values that are meant")
        # A dataclass may be a dict as well; the outputs of some models have a key for each field that is not None.
        names = (name for name in _fields_of(cast(Any, type(value))) or () if name not in shown)
        fields = {name: getattr(value, name, None) for name in names}
        return shown | {name: one for name, one in fields.items() if not shown or not (one is None or name[0] == "_")}
    if isinstance(value, list):
        try:
            # Django's list of errors keeps them elsewhere.
            return [*value]
        except Exception:
            return list.copy(value)
    return str.__str__(value) if isinstance(value, str) else int.__int__(value)


def _moment(value: Any) -> str:
    """The ISO 8601 text of a datetime, date or time. A class of a library may have finer moments, or one that is none,
    such as NaT: it raises TypeError, because the text would mean another moment, or nothing."""
    text: str = value.isoformat()
    kind: Any = datetime if isinstance(value, datetime) else date if isinstance(value, date) else time
    if type(value) is not kind:
        try:
            same = kind.fromisoformat(text) == value
        except ValueError:
            same = False
        if not same:
            raise TypeError(
                f"no {kind.__name__} of Python's stands for {text:.40}; round it to microseconds, or use null"
            )
    return text


def _does_end(value: Any) -> bool:
    """Whether it does something at its end, or a part of it: its copy would do that, too."""
    parts = value if isinstance(value, dict | list | tuple | set) else getattr(value, "__dict__", {})
    return hasattr(type(value), "__del__") or any(map(_does_end, parts.values() if isinstance(parts, dict) else parts))


def _check_stays(value: Any) -> None:
    """Raise TypeError for a dataclass that arrives changed:
    its ``__post_init__`` runs again where it is built again.
    """
    fields = [field.name for field in dataclasses.fields(value) if field.init]
    try:
        if _does_end(value):
            return
        again = type(value)(**deepcopy({name: getattr(value, name) for name in fields}))
        changed = [name for name in fields if getattr(again, name) != getattr(value, name)]
    except Exception:
        # It needs more than its fields, or cannot be compared: who builds it says so.
        return
    by_identity: Any = object.__eq__
    code = "__post_init__" if hasattr(value, "__post_init__") else "constructor"
    for name in changed:
        if type(getattr(again, name)).__eq__ is not by_identity:
            raise TypeError(
                f"its {code} changes {name!r} once more where {type(value).__name__} is built again; compute that "
                "in a property, or in a field with init=False"
            )


def _ordered(values: Collection[Any]) -> list[Any]:
    """The items of a set, sorted by value, or else by their JSON:
    the order of a set differs from process to process."""
    kinds = set(map(type, values))
    if kinds <= {int, float} or kinds == {str}:
        return sorted(values)
    return sorted(values, key=lambda item: orjson.dumps(item, _written, _SORTED))


@cache
def _may_hold_sets(kind: Any) -> bool:
    """Whether a model of pydantic's may hold a set, which pydantic writes in the order of this process."""
    schema = str(getattr(kind, "__pydantic_core_schema__", ""))
    named = any(f"'type': '{word}'" in schema for word in ("set", "frozenset", "any"))
    return named or "'extra_fields_behavior': 'allow'" in schema


def _as_python(model: Any, way: Mapping[str, bool]) -> Any:
    """A model as dicts and lists, with its sets."""
    try:
        return model.__pydantic_serializer__.to_python(model, warnings=False, **way)
    except TypeError:
        # A set of models, of which pydantic would make a set of dicts.
        return model.root if getattr(model, "__pydantic_root_model__", False) else vars(model)


def _sets_ordered(written: Any, value: Any) -> Any:
    """``written``, which pydantic made of ``value``, with every set in order."""
    if hasattr(type(value), "__pydantic_serializer__"):
        value = _as_python(value, {})
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = {one.name: getattr(value, one.name, None) for one in dataclasses.fields(value)}
    if isinstance(written, dict) and isinstance(value, dict) and len(written) == len(value):
        pairs = zip(written.items(), value.values(), strict=True)
        return {name: _sets_ordered(one, inner) for (name, one), inner in pairs}
    if isinstance(written, list):
        if isinstance(value, set | frozenset):
            return _ordered(written)
        if isinstance(value, list | tuple) and len(written) == len(value):
            return [_sets_ordered(one, inner) for one, inner in zip(written, value, strict=True)]
    return written


def key_of(key: Any) -> str | None:
    """The JSON form of a dict's key; None where it has none."""
    if isinstance(key, Enum):
        return key_of(key.value)
    if isinstance(key, str):
        return str.__str__(key)
    if isinstance(key, int) and not isinstance(key, bool):
        return int.__repr__(key)
    if isinstance(key, date | time):
        with suppress(TypeError):
            return _moment(key)
    return str(key) if isinstance(key, UUID | PurePath) else None


def _plain(value: Any, what: str, place: str) -> Any:
    """``value`` in the types of JSON.
    Raises InvalidPayload, which names the place without a form in JSON; ``place`` is such as `lines[3].price`."""
    if value is None or value is True or value is False:
        return value
    if isinstance(value, Enum):
        return _plain(value.value, what, place)
    if isinstance(value, str):
        if not is_text(value):
            raise _no_json(what, place, value, "UTF-8 cannot carry it; use value.encode('utf-8', 'replace').decode()")
        return value
    if isinstance(value, int):
        if not -(2**63) <= value < 2**64:
            raise _no_json(what, place, value, "Integer exceeds 64-bit range; use a string")
        return value
    if isinstance(value, float):
        if value != value or value in _INFINITE:
            raise _no_number(what, place)
        return value
    if type(value) is dict:
        plain: dict[str, Any] = {}
        for key, item in value.items():
            name = key_of(key)
            if name is None or not is_text(name):
                raise _no_json(what, place, value, f"its key {key!r:.80} is no text; use strings as keys")
            if name in plain:
                raise _no_json(what, place, value, f"two of its keys are {name[:80]!r} in JSON")
            plain[name] = _plain(item, what, f"{place}.{name[:40]}" if place else name[:40])
        return plain
    if type(value) is list:
        return [_plain(item, what, f"{place}[{number}]") for number, item in enumerate(value)]
    if isinstance(value, set | frozenset):
        # The items of a set have no index: an error names the place of the set.
        return _ordered([_plain(item, what, place) for item in value])
    try:
        inner = _written(value)
    except RecursionError:
        raise
    except Exception as error:
        raise _no_json(what, place, value, message_of(error).partition("\n")[0] or type(error).__name__) from None
    return _plain(inner, what, place)


def _no_number(what: str, place: str) -> InvalidPayload:
    at = f" at {place}" if place else ""
    return InvalidPayload(f"the {what} holds NaN or an infinity, which JSON has not{at}; use null or a string")


def _no_json(what: str, place: str, value: Any, why: str) -> InvalidPayload:
    return InvalidPayload(f"the {what} is not JSON: {place or 'it'} is of type {type(value).__name__}: {why}")


def _has_nan(value: Any, text: bytes) -> bool:
    """Whether a null in ``text`` is a NaN or an infinity in ``value``."""
    try:
        # Fast, because all in C. If both are equal, there is no NaN: NaN equals nothing, and None equals no number.
        if orjson.loads(text) == value:
            return False
    except Exception:
        # The compared objects may be the user's, and their `==` may raise.
        pass
    pending = [value]
    while pending:
        item = pending.pop()
        if isinstance(item, float):
            if item != item or item in _INFINITE:
                return True
        elif isinstance(item, dict):
            pending.extend(item.values())
        elif isinstance(item, ARRAYS):
            pending.extend(item)
        elif isinstance(item, Enum):
            pending.append(item.value)
        elif item is not None and not isinstance(item, str | int | UUID):
            # A field of a pydantic model may be of a type that pydantic alone can write, such as a URL.
            with suppress(TypeError):
                pending.append(_written(item))
            if hasattr(type(item), "__pydantic_serializer__"):
                # pydantic may already have written a NaN as null: look at the original fields too.
                pending += (vars(item), getattr(item, "__pydantic_extra__", None))
                with suppress(Exception):
                    # And at what its own serializers make of them, such as the list of an array.
                    if holds_no_number(item.__pydantic_serializer__.to_python(item, warnings=False)):
                        return True
    return False


def decode(text: str | bytes, *, limit: int = MAX_BYTES, depth: int = MAX_DEPTH, what: str = "payload") -> Any:
    """Decode JSON ``text`` under the limits of this module.

    Raises InvalidPayload (not UTF-8, not JSON, NaN, a duplicate key, too deep, an integer beyond 64 bits) or
    PayloadTooLarge.
    """
    if isinstance(text, str):
        try:
            text = text.encode()
        except UnicodeEncodeError:
            raise InvalidPayload(f"the {what} is not UTF-8 text; expected JSON") from None
    if len(text) > limit:
        raise PayloadTooLarge(f"the {what} has {len(text)} bytes, {limit} are allowed")
    if len(text) > 2 * depth:
        _check_depth(text, what, depth)
    try:
        value = orjson.loads(text)
    except orjson.JSONDecodeError as error:
        raise InvalidPayload(f"the {what} is not JSON: {error}") from None
    # A text that this module wrote is the same when it is written again. Any other text is checked closely:
    # orjson keeps the last of two equal keys and turns huge integers into floats, both without an error.
    if type(value) in (dict, list, float) and orjson.dumps(value) != text:
        _inspect(text, what)
    return value


def decode_own(text: bytes) -> Any:
    """As `decode`, for a text that `encode` has just made: nothing needs a check."""
    return orjson.loads(text)


def decode_record(text: str | bytes, what: str = "journal record") -> Any:
    """As decode, for a record that carries values."""
    return decode(text, limit=MAX_RECORD, depth=MAX_DEPTH + DEEPER, what=what)


def decode_object(
    text: str | bytes, *, limit: int = MAX_BYTES, depth: int = MAX_DEPTH, what: str = "payload"
) -> dict[str, Any]:
    """As decode, and the text must be a JSON object; blank text is an empty one."""
    if not text or text.isspace():
        return {}
    value = decode(text, limit=limit, depth=depth, what=what)
    if type(value) is not dict:
        raise InvalidPayload(f'the {what} is a JSON {_kind(value)}; expected an object such as {{"text": "hi"}}')
    return value


def pretty(value: Any) -> str:
    """Indented JSON for people."""
    return orjson.dumps(value, option=orjson.OPT_INDENT_2).decode()


def _kind(value: Any) -> str:
    names = {list: "array", str: "string", bool: "boolean", int: "number", float: "number", type(None): "null"}
    return names.get(type(value), "value")


def _check_depth(text: bytes, what: str, limit: int) -> None:
    if text.count(b"[") + text.count(b"{") > limit and _depth(text, limit) > limit:
        raise InvalidPayload(f"the {what} is nested deeper than {limit} levels")


def _depth(text: bytes, limit: int) -> int:
    """The deepest bracket level outside strings, up to one past the limit; runs only on texts with many brackets.

    Each round removes every `[]`, in C, and with it the innermost level.
    """
    bare = b"".join(text.split(b'"')[::2]) if b"\\" not in text else _STRING.sub(b"", text)
    brackets = bare.translate(_ONE_KIND, _NO_BRACKET)
    levels = 0
    while brackets and levels <= limit:
        fewer = brackets.replace(b"[]", b"")
        if len(fewer) == len(brackets):
            # Not balanced, so not JSON: each bracket that is left open counts as a level.
            return levels + brackets.count(b"[")
        brackets = fewer
        levels += 1
    return levels


def _inspect(text: bytes, what: str) -> None:
    def pairs(items: list[tuple[str, Any]]) -> None:
        seen: set[str] = set()
        for key, _ in items:
            if key in seen:
                raise InvalidPayload(f"the {what} has the key {key[:80]!r} twice in one object")
            seen.add(key)

    def integer(digits: str) -> None:
        if len(digits) > 20 or not -(2**63) <= int(digits) < 2**64:
            raise InvalidPayload(f"the {what} holds an integer beyond 64 bits; pass it as a string")

    def constant(word: str) -> NoReturn:
        raise InvalidPayload(f"the {what} holds {word}, which JSON has not")

    json.loads(text, object_pairs_hook=pairs, parse_int=integer, parse_constant=constant)


def same(text: str | bytes, other: str | bytes) -> bool:
    """Whether two texts are the same JSON, but for the order of keys."""
    return encode(decode(text), sort=True) == encode(decode(other), sort=True)


def digest(text: bytes) -> str:
    """The digest that identifies a payload: 16 hex digits."""
    return sha256(text).hexdigest()[:16]


def fields_of(payload: Any) -> dict[str, Any]:
    """A payload as a dict. Raises InvalidPayload for anything that is not a mapping."""
    if isinstance(payload, dict):
        return payload
    if isinstance(payload, Mapping):
        return dict(payload)
    raise InvalidPayload(f"the payload is a {type(payload).__name__}; expected a mapping of names to JSON values")


def either(payload: Mapping[str, Any] | None, fields: Mapping[str, Any]) -> Mapping[str, Any]:
    """The payload, given whole or as keyword arguments. Raises InvalidPayload when both are given."""
    if payload is None:
        return fields
    if fields:
        raise InvalidPayload(
            f"a payload and the field {next(iter(fields))!r} are both given; put the field into the payload, or give "
            "fields alone"
        )
    return payload
