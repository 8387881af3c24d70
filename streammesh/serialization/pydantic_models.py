"""How a pydantic model is written so that the same model can be built again. This module does not import pydantic.

By default pydantic writes for people: a secret as asterisks, a model in a field of its base class without its
own fields, fields with `exclude=True` not at all, and some values in a form that it cannot read. So the written
text is read back, and compared.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import MISSING, is_dataclass
from dataclasses import fields as dataclass_fields
from datetime import UTC, datetime, time
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from itertools import islice, repeat
from math import isfinite
from pathlib import PurePath
from types import UnionType
from typing import Any, Union, cast, get_args, get_origin
from weakref import WeakSet

from streammesh.wire.error_text import error_text
from streammesh.wire.printable import logger

#: Options of the model's serializer, best first: the defaults;
#: without computed fields, and `Json` as text; by the names of fields.
_WAYS: tuple[Mapping[str, bool], ...] = (
    {"by_alias": True},
    {"by_alias": True, "round_trip": True},
    {"by_alias": False, "round_trip": True},
)
ARRAYS = (list, tuple, deque)
_SEVERAL = (*ARRAYS, set, frozenset)
_COLLECTIONS = (dict, *ARRAYS)
_SCALARS = frozenset((str, int, float, bool, type(None)))
#: Items of a collection that tell whether it holds models.
_LOOKED_AT = 5
#: The files of the `==` of models and of dataclasses.
_COMPARING = (os.path.join("pydantic", "main.py"), "<string>")
_JSON = (str, int, dict, list, float, bool, type(None))
_EMPTY = (None, MISSING, list, dict, set, tuple, frozenset, deque)
#: In the text of an annotation: a value of any type, or a type variable.
_ANYTHING = re.compile(r"\b(Any|object)\b|~")
_told: WeakSet[type] = WeakSet()
_log = logger("streammesh")
_LOST_KEY = "a dict in it has a key that JSON would lose, or two that are one there; use strings as keys"
_AS_SHOWN = "or pass .model_dump(mode='json') if what pydantic shows of it is enough"


def check_secret(value: Any) -> None:
    """Raise TypeError for a bare secret: it would arrive as asterisks."""
    if hasattr(type(value), "get_secret_value"):
        raise TypeError(
            "it would arrive as asterisks; pass a reference to the secret, or .get_secret_value() if it may stand in "
            "the server"
        )


def is_table(kind: Any) -> bool:
    """Whether it is a table of SQLModel: pydantic gives it raw JSON, and only its own `model_validate` builds it."""
    return isinstance(kind, type) and getattr(kind, "model_config", {}).get("table") is True


def as_shown(value: Any) -> Any:
    """``value`` with each model as pydantic shows it, where that has all of its fields, though it may not be read again
    as the same. Raises TypeError where a part would be lost."""
    if hasattr(type(value), "__pydantic_validator__"):
        write = partial(type(value).__pydantic_serializer__.to_python, value, warnings=False)
        if holds_no_number(shown := write(by_alias=False)) or _loses(value, shown):
            raise TypeError("a part of it would be lost")
        return write(mode="json", by_alias=True)
    if is_dataclass(value) and not isinstance(value, type) and not hasattr(value, "__post_init__"):
        return {one.name: as_shown(getattr(value, one.name)) for one in dataclass_fields(value)}
    if type(value) is dict:
        return {key: as_shown(one) for key, one in value.items()}
    return [as_shown(one) for one in value] if type(value) in (list, tuple) else value


def _loses(value: Any, shown: Any) -> bool:
    """Whether ``value`` holds a secret, an iterator, a NaN, or a field or key that is not in ``shown``."""
    if getattr(type(value), "__pydantic_root_model__", False):
        return _loses(value.root, shown)
    if (names := fields_of(type(value))) is not None:
        value = {name: getattr(value, name, None) for name in names} | (getattr(value, "model_extra", None) or {})
    if isinstance(value, dict) and isinstance(shown, dict):
        return _loses_a_key(value) or any(key not in shown or _loses(one, shown[key]) for key, one in value.items())
    if isinstance(value, ARRAYS) and isinstance(shown, ARRAYS):
        return any(map(_loses, value, shown))
    no_number = isinstance(value, Decimal) and not value.is_finite()
    return no_number or isinstance(value, Iterator) or hasattr(type(value), "get_secret_value")


def way_to_write(value: Any) -> Mapping[str, bool]:
    """The options of the serializer with which a model, or a dataclass of pydantic, is read back unchanged.

    Raises TypeError, which names the field and the cure, where there are no such options.
    """
    kind: Any = type(value)
    lost = ""
    for way in _WAYS:
        try:
            text = kind.__pydantic_serializer__.to_json(value, warnings=False, **way)
            if is_table(kind):
                again = kind.model_validate(json.loads(text))
            else:
                again = kind.__pydantic_validator__.validate_json(text, by_alias=True, by_name=True)
        except Exception as error:
            lost = lost or f"it could not be read again ({_why(error)}); mend the model, {_AS_SHOWN}"
            continue
        # A field may be an array of numpy, whose comparison has no truth value; an own `==` may look at ids alone.
        with suppress(Exception):
            if (
                kind.__eq__.__code__.co_filename.endswith(_COMPARING)
                and value == again
                and not _loses_a_zone(value, again)
            ):
                # The usual case; pydantic compares the types, too.
                return _chosen(kind, way, lost)
        changed = _changed(value, again, "")
        if not changed:
            return _chosen(kind, way, lost)
        lost = changed
    if holds_no_number(kind.__pydantic_serializer__.to_python(value, mode="json", warnings=False)):
        # The caller itself refuses a NaN or an infinity, and says where it is.
        return _WAYS[0]
    raise TypeError(lost)


def _chosen(kind: Any, way: Mapping[str, bool], why: str) -> Mapping[str, bool]:
    """``way``; the log says once where it leaves out computed fields, since an earlier way has failed so."""
    if way.get("round_trip") and kind not in _told:
        _told.add(kind)
        if "'computed-field'" in str(getattr(kind, "__pydantic_core_schema__", "")):
            _log.warning("%s is written without its computed fields, since with them %s", kind.__name__, why)
    return way


def _loses_a_zone(value: Any, again: Any) -> bool:
    """Whether a time of day has lost a zone such as Europe/Berlin: it is equal all the same."""
    if isinstance(value, time):
        return isinstance(again, time) and value.tzinfo is not None and again.tzinfo is None
    if isinstance(value, dict):
        return any(map(_loses_a_zone, value.values(), again.values()))
    if isinstance(value, ARRAYS):
        return any(map(_loses_a_zone, value, again))
    return any(
        _loses_a_zone(getattr(value, name), getattr(again, name)) for name in _with_times(cast(Any, type(value)))
    )


@cache
def _with_times(kind: Any) -> tuple[str, ...]:
    """The fields of a model or dataclass that may hold a time of day."""
    found = (fields_of(kind) or {}) if _may_hold_a_time(kind) else {}
    return tuple(name for name, one in found.items() if _may_hold_a_time(getattr(one, "annotation", Any)))


def _may_hold_a_time(annotation: Any) -> bool:
    if isinstance(annotation, type) and hasattr(annotation, "__pydantic_core_schema__"):
        return "'type': 'time'" in str(annotation.__pydantic_core_schema__)
    plain = (get_origin(annotation) or annotation) in (*_JSON, Union, UnionType)
    return not plain or any(map(_may_hold_a_time, get_args(annotation)))


def as_another(value: Any, again: Any, values: bool = False, unsure: frozenset[type] = frozenset()) -> str:
    """How ``again``, which was built from the JSON of ``value``, is of another class, in words; '' where it is not.
    JSON does not say which of two classes with the same fields it was, or which subclass. With ``values`` also how
    it is another value of the same class. Classes without fields count where they are among ``unsure``."""
    kind, other = type(value), type(again)
    among = tuple(unsure)
    if isinstance(value, among) and isinstance(again, among) and (said := _as_another_value(value, again)):
        return said
    fields = fields_of(kind)
    if fields is not None:
        if fields_of(other) is None or (hasattr(kind, "__pydantic_validator__") and _origin(other) is _origin(kind)):
            # `way_to_write` has looked into a model.
            return ""
        if other is kind:
            pairs = ((getattr(value, name, None), getattr(again, name, None)) for name in fields)
            return next((said for one, new in pairs if (said := as_another(one, new, values, unsure))), "")
        return (
            f"a {kind.__name__} would arrive as {other.__name__}; annotate it with {kind.__name__} alone, or give each "
            "class of a union a field that no other has, such as kind: Literal[…]"
        )
    if isinstance(value, dict) and isinstance(again, dict) and len(value) == len(again):
        return next(filter(None, map(as_another, value.values(), again.values(), repeat(values), repeat(unsure))), "")
    if isinstance(value, ARRAYS) and isinstance(again, ARRAYS):
        return next(filter(None, map(as_another, value, again, repeat(values), repeat(unsure))), "")
    if values and kind is other and not same(value, again):
        return (
            f"a {kind.__name__} would arrive changed: the serializer of an Annotated is used in a pydantic model "
            "alone; put the field into one"
        )
    return ""


def _as_another_value(value: Any, again: Any) -> str:
    """The same for a class without fields. Texts that are equal, as members of two StrEnums, pass."""
    kind, other = type(value), type(again)
    if issubclass(kind, other) or issubclass(other, kind):
        if kind is other and not isinstance(value, Enum) and _is_changed(value, again):
            return (
                f"a {kind.__name__} would arrive changed: its constructor runs again there, with its JSON alone; "
                "convert in a classmethod, and use a dataclass for more than one value"
            )
        return ""
    if isinstance(value, str) and value == again:
        return ""
    return (
        f"a {kind.__name__} would arrive as {other.__name__}; annotate it with {kind.__name__} alone, or give the "
        "types of the union values that differ in JSON"
    )


def _is_changed(value: Any, again: Any) -> bool:
    """Whether the constructor of a named tuple, or of a subclass of a number or text, has made another value."""
    with suppress(Exception):
        if isinstance(value, tuple):
            # Not by ``again``: items without an annotation arrive as JSON.
            return not all(map(same, value, type(value)(*value)))
        if isinstance(value, int | float | str):
            kept = getattr(again, "__dict__", {}).items()
            return value != again or not all(same(getattr(value, name), one) for name, one in kept)
    return False


def makes_defaults(value: Any) -> bool:
    """Whether there is a model or dataclass in ``value`` whose own code may give it other values each time it is built:
    by a default that is made anew, and is more than an empty collection, or by ``__post_init__`` or a validator."""
    fields = fields_of(type(value))
    if fields is None:
        items = value.values() if isinstance(value, dict) else value if isinstance(value, _SEVERAL) else ()
        return any(map(makes_defaults, items))
    kind = type(value)
    if hasattr(kind, "__post_init__") or getattr(kind, "__pydantic_post_init__", None):
        return True
    rules = getattr(kind, "__pydantic_decorators__", None)
    if any(
        getattr(rules, name, None) for name in ("validators", "field_validators", "root_validators", "model_validators")
    ):
        return True
    return any(has_factory(field) or makes_defaults(getattr(value, name, None)) for name, field in fields.items())


def has_factory(field: Any) -> bool:
    """Whether a field has a default that is made anew, and is more than an empty collection."""
    return getattr(field, "default_factory", None) not in _EMPTY


def without_defaults(value: Any) -> Any:
    """``value`` with a dict in place of each model and dataclass, which has no field that is as its default."""
    fields = fields_of(type(value))
    if fields is not None:
        found = ((name, field, getattr(value, name, None)) for name, field in fields.items())
        return {name: without_defaults(one) for name, field, one in found if not is_default(field, one)}
    if isinstance(value, dict):
        return {key: without_defaults(one) for key, one in value.items()}
    return [without_defaults(one) for one in value] if isinstance(value, ARRAYS) else value


def is_default(field: Any, value: Any) -> bool:
    """Whether a field of a model or dataclass has its default."""
    if hasattr(field, "get_default"):
        return bool(not field.is_required() and field.get_default(call_default_factory=True) == value)
    if field.default_factory is not MISSING:
        return bool(field.default_factory() == value)
    return bool(field.default is not MISSING and field.default == value)


def holds_classes(value: Any, levels: int = 3) -> bool:
    """Whether a value is a model or dataclass, or, to judge by the first items of a few ``levels``, holds some."""
    if not isinstance(value, _COLLECTIONS):
        return fields_of(type(value)) is not None
    for item in islice(value.values() if isinstance(value, dict) else value, _LOOKED_AT if levels else 0):
        if type(item) not in _SCALARS and holds_classes(item, levels - 1):
            return True
    return False


def _origin(kind: Any) -> Any:
    """``Page`` for ``Page[Item]``."""
    return (getattr(kind, "__pydantic_generic_metadata__", None) or {}).get("origin") or kind


def _why(error: Any) -> str:
    """The place and kind of pydantic's error. Not its whole text, which shows the value."""
    try:
        first = error.errors(include_url=False, include_context=False, include_input=False)[0]
        return f"{'.'.join(map(str, first['loc'])) or 'all of it'}: {first['msg']}"
    except Exception:
        return error_text(error).partition("\n")[0][:200]


def holds_no_number(written: Any) -> bool:
    """Whether there is NaN or an infinity in what pydantic wrote."""
    if isinstance(written, (*_COLLECTIONS, set, frozenset)):
        return any(map(holds_no_number, written.values() if isinstance(written, dict) else written))
    return isinstance(written, float) and not isfinite(written)


def _changed(value: Any, again: Any, place: str) -> str:
    """How ``again``, which was read back, differs from ``value``, in words; '' where it is the same."""
    kind: Any = type(value)
    names = fields_of(kind)
    if names is not None:
        if type(again) is not kind:
            other = type(again).__name__
            return f"{place or 'it'} would arrive as {other}; annotate its field with {kind.__name__}, {_AS_SHOWN}"
        for name, field in names.items():
            one, inner = getattr(value, name, None), f"{place}.{name}".lstrip(".")
            changed = _changed(one, getattr(again, name, None), inner)
            if not changed:
                continue
            if getattr(field, "exclude", None):
                return f"{inner} has exclude=True and would be lost; take that away, {_AS_SHOWN}"
            if name not in getattr(value, "__pydantic_fields_set__", names) and _is_harmless(one):
                # pydantic does not validate defaults: this one arrives as the type of its field.
                continue
            said = str(getattr(field, "annotation", None) or getattr(field, "type", ""))
            # The annotation of an array has an Any for its shape.
            if not _ANYTHING.search(said) or hasattr(getattr(again, name, None), "tolist"):
                return changed
            _check_whole(one)
        more, others = getattr(value, "__pydantic_extra__", None), getattr(again, "__pydantic_extra__", None)
        if (more or {}).keys() != (others or {}).keys():
            return f"{place or 'it'} would have other fields; mend the model, {_AS_SHOWN}"
        _check_whole(more)
        return ""
    if isinstance(value, dict) and isinstance(again, dict) and len(value) == len(again):
        if _loses_a_key(value) and value.keys() != again.keys():
            raise TypeError(_LOST_KEY)
        pairs = zip(value, value.values(), again.values(), strict=True)
        return next((said for key, one, other in pairs if (said := _changed(one, other, f"{place}.{key!s:.40}"))), "")
    if isinstance(value, ARRAYS) and isinstance(again, ARRAYS) and len(value) == len(again):
        items = enumerate(zip(value, again, strict=True))
        return next((said for n, (one, other) in items if (said := _changed(one, other, f"{place}[{n}]"))), "")
    _check_lasts(value, place)
    if isinstance(value, time) and _loses_a_zone(value, again):
        _check_scalar(value, place)
    if same(value, again):
        return ""
    if hasattr(kind, "get_secret_value"):
        return (
            f"{place} would arrive as asterisks; pass a reference to the secret, or, if it may stand in the server, "
            "give the field a @field_serializer that returns .get_secret_value()"
        )
    return f"{place or 'it'} would arrive changed; mend how the model writes it, {_AS_SHOWN}"


def _is_harmless(default: Any) -> bool:
    return isinstance(default, str | int | float | Enum | PurePath) or (type(default) in _EMPTY and not default)


def _check_lasts(value: Any, place: str) -> None:
    """Raise TypeError for an iterator, which pydantic makes of a field that is an Iterable: it gives its items once."""
    if isinstance(value, Iterator):
        raise TypeError(f"{place or 'it'} is an iterator, and would arrive empty; annotate it with list[…]")


def _check_scalar(value: Any, place: str) -> None:
    """Raise TypeError for a value that the codec refuses outside of a model, and that pydantic writes as a text."""
    if isinstance(value, time) and value.tzinfo is not None and value.utcoffset() is None:
        raise TypeError(f"the zone of {place} has an offset only on a given day, and would be lost; use a datetime")
    if isinstance(value, Decimal) and not value.is_finite():
        raise TypeError(f"{place} is {value}, which has no JSON; use null or a string")


def _check_whole(value: Any) -> None:
    """Raise TypeError where a part of ``value`` is not written completely.
    A field of type Any gets JSON back, as everywhere without an annotation."""
    if hasattr(type(value), "__pydantic_validator__"):
        way_to_write(value)
    elif isinstance(value, dict):
        if _loses_a_key(value):
            raise TypeError(_LOST_KEY)
        _check_whole([*value.values()])
    elif isinstance(value, (*ARRAYS, set, frozenset)):
        for one in value:
            _check_whole(one)
    else:
        check_secret(value)
        _check_scalar(value, "a part of it")


def _loses_a_key(value: dict[Any, Any]) -> bool:
    """Whether pydantic would write two keys as one text, as 1 and "1", or a key that is NaN as "None"."""
    others = [key for key in value if not isinstance(key, str)]
    return holds_no_number(others) or any(str(key) in value for key in others)


def fields_of(kind: Any) -> Mapping[str, Any] | None:
    """The fields of a model or dataclass, by name."""
    if kind in _JSON:
        # Most values; to ask a class for what it does not have is slow.
        return None
    found = getattr(kind, "__pydantic_fields__", getattr(kind, "__dataclass_fields__", None))
    return found if isinstance(found, Mapping) else None


def _comparable(value: Any) -> Any:
    """In the hour in which clocks change, a time is equal to none of another zone (PEP 495): here it is."""
    if isinstance(value, set | frozenset):
        return frozenset(map(_comparable, value))
    return value.astimezone(UTC) if isinstance(value, datetime) and value.tzinfo is not None else value


def same(value: Any, again: Any) -> bool:
    """Whether two values are equal; those that cannot be compared are, where their types are."""
    try:
        if value is again or value == again or _comparable(value) == _comparable(again):
            return True
    except Exception:
        # Such as a numpy array, which has no truth value.
        return type(value) is type(again) and _same_items(value, again)
    # Some classes do not define `==`.
    by_identity: Any = object.__eq__
    return type(value) is type(again) and type(value).__eq__ is by_identity


def _same_items(value: Any, again: Any) -> bool:
    """Whether two arrays are equal, but for rounding, as by a validator that normalizes; True for other objects."""
    with suppress(Exception):
        if hasattr(value, "tolist"):
            numpy = sys.modules["numpy"]
            one, other = numpy.asarray(value), numpy.asarray(again)
            floats = one.dtype.kind in "fc" and other.dtype.kind in "fc" and one.shape == other.shape
            if floats and numpy.allclose(one, other, rtol=16 * numpy.finfo(one.dtype).eps, atol=0, equal_nan=True):
                return True
            # Their own lists know of a mask; as a text, NaN is equal to NaN.
            items, others = value.tolist(), again.tolist()
            return bool(items == others) or repr(items) == repr(others)
    return True
