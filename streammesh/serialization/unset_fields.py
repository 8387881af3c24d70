"""Names the unset fields of the Pydantic models in a typed call, so that they are unset for the receiver too.

The payload stays whole, because the receiver may have other defaults and digests depend on it. The names are stored
alongside it, in the format that docs/reference/keys.md describes under "Unset fields".
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, Literal, get_args, get_origin

from streammesh.errors import PayloadError
from streammesh.serialization import codec
from streammesh.serialization.plain_models import is_plain_class
from streammesh.serialization.pydantic_models import (
    ARRAYS,
    LEAVES,
    dataclass_names,
    fields_of,
    has_factory,
    is_default,
    same,
)
from streammesh.text.printable import logger

#: The field with the names. The claim script copies it from a task's record to the fields of its entry.
UNSET_FIELD = "~unset"

_WITHOUT_MODELS = (*LEAVES, *ARRAYS, dict, Any, Ellipsis)


def unset_of(payload: object) -> str:
    """Return the names to store with a payload, or ''."""
    return payload.unset() if type(payload) is codec.TypedPayload else ""


def unset_pair(payload: object) -> tuple[str, ...]:
    """Return the record field and its value for a payload, or nothing."""
    return (UNSET_FIELD, names) if type(payload) is codec.TypedPayload and (names := payload.unset()) else ()


def unset_names(value: Any, who: str) -> str:
    """Return the names of the unset fields in ``value``, which has passed the codec, or '' if there are none."""
    text = codec.encode_unchecked(node) if (node := _node(value)) else b""
    if len(text) > codec.MAX_BYTES:
        logger("streammesh").warning(
            "the models in a call of %s arrive with all their fields set, because the names of the unset fields exceed "
            "1 MiB; split the call, or send model_dump(exclude_unset=True)",
            who,
        )
        return ""
    return text.decode()


def _node(value: Any) -> Any:
    if facts := _facts(type(value)):  # type: ignore[arg-type]
        defaults, nested = facts
        node = {name: inner for name in nested if (inner := _node(getattr(value, name, None)))} if nested else {}
        if defaults:
            given, state, names = value.__pydantic_fields_set__, value.__dict__, []
            for name, default, is_validated in defaults:
                # A default list that was changed in place holds data, although Pydantic counts it as unset.
                if name not in given and (
                    (item := state.get(name)) is default or same(item, default) or (is_validated and item.__hash__)
                ):
                    names.append(name)
            if names:
                node[""] = names
        return node or None
    if isinstance(value, dict) and not LEAVES.issuperset(map(type, value.values())):
        return {codec.key_of(key): inner for key, item in value.items() if (inner := _node(item))} or None
    if isinstance(value, ARRAYS) and not all(map(_is_always_set, kinds := {*map(type, value)})):
        if len(kinds) == 1 and _are_alike(value):
            return [len(value), inner] if (inner := _node(value[0])) else None
        runs = [part for inner, like in groupby(map(_node, value)) for part in (len([*like]), inner)]
        return runs if any(runs[1::2]) else None
    return None


def _are_alike(items: Any) -> bool:
    """Return whether items of one class are flat models with the same node. This makes no Python call for each."""
    if not (facts := _facts(type(items[0]))) or facts[1]:  # type: ignore[arg-type]
        return False
    names = [name for name, _, _ in facts[0] if name not in items[0].__pydantic_fields_set__]
    states = [*map(attrgetter("__pydantic_fields_set__", *names), items)]
    try:
        return states.count(states[0]) == len(states)
    except Exception:
        return False  # Such as a NumPy array, whose comparison has no truth value.


def _is_always_set(kind: Any) -> bool:
    return kind in LEAVES or _facts(kind) == ([], [])


@cache
def _facts(kind: Any) -> tuple[list[tuple[str, Any, bool]], list[str]] | None:
    """Return a class's fields that can arrive unset with their defaults, and the fields that may hold models."""
    if (fields := fields_of(kind)) is None:
        return None
    defaults, nested = [], []
    for name in dataclass_names(kind) or fields:
        field = fields[name]
        annotation = field.annotation if hasattr(field, "annotation") else field.type
        if _may_hold_models(annotation):
            nested.append(name)
        is_tag = get_origin(annotation) is Literal and len(get_args(annotation)) == 1
        # A generated value is data too, and `call_digest` depends on whether it is set.
        if hasattr(kind, "model_fields_set") and not (field.is_required() or is_tag or has_factory(field)):
            is_validated = field.validate_default or kind.model_config.get("validate_default", False)
            defaults.append((name, field.get_default(call_default_factory=True), is_validated))
    return defaults, nested


def _may_hold_models(annotation: Any) -> bool:
    """Return False only if that is certain. A forward reference or a type variable may stand for anything."""
    origin, inner = get_origin(annotation), get_args(annotation)
    if not inner:
        return annotation not in _WITHOUT_MODELS
    is_container = getattr(origin, "__module__", "") in ("builtins", "types", "typing", "collections.abc")
    return origin is not Literal and (not is_container or any(map(_may_hold_models, inner)))


def restore_unset(built: Any, names: str, sent: Any, validated: bool) -> None:
    """Mark the fields ``names`` as unset in the models of ``built``, which was deserialized from the JSON ``sent``.

    A validator may have sorted a list or filled a field. ``validated`` says whether an annotation has one. If the
    value has changed, only the names that cannot be wrong apply. Names that do not match the value are ignored.
    """
    # Any client can write the text.
    with suppress(ValueError, TypeError, AttributeError, RecursionError):
        _restore([built], codec.decode_own(names), validated, cache(lambda: _has_changed(built, sent)))


def _restore(values: list[Any], node: Any, validated: bool, has_changed: Callable[[], bool]) -> None:
    """Apply one node to all ``values``."""
    if type(node) is list and not (validated and len(node) > 2 and has_changed()):
        for value in values:
            if isinstance(value, ARRAYS) and len(value) == sum(node[::2]):
                items = iter(value)
                for count, inner in zip(node[::2], node[1::2], strict=True):
                    _restore([*islice(items, count)], inner, validated, has_changed)
    elif type(node) is dict:
        names, nested = node.get("", ()), node.keys() - {""}
        validated = validated or any(map(_has_code, {*map(type, values)}))
        for value in values:
            if (given := getattr(value, "__pydantic_fields_set__", None)) is not None:
                filled = _filled(value, names) if validated else ()
                given.difference_update({*names}.difference(filled) if filled and has_changed() else names)
            elif isinstance(value, dict):
                for key, item in value.items():
                    _restore([item], node.get(codec.key_of(key)), validated, has_changed)
            for name in nested.intersection(fields_of(type(value)) or ()) if nested else ():
                _restore([getattr(value, name, None)], node[name], validated, has_changed)


@cache
def _has_code(kind: Any) -> bool:
    """Return whether building an instance may run code that changes its fields."""
    if hasattr(kind, "__pydantic_validator__"):
        return not is_plain_class(kind)
    return dataclass_names(kind) is not None and codec.runs_own_code(kind)


def _filled(model: Any, names: list[str]) -> list[str]:
    """Return the ``names`` whose values are not this process's defaults."""
    fields = fields_of(type(model)) or {}
    return [name for name in names if name in fields and not is_default(fields[name], getattr(model, name))]


def _has_changed(built: Any, sent: Any) -> bool:
    def differs(now: Any, before: Any) -> bool:
        # The classes of sender and receiver may have different fields.
        if type(now) is type(before) is dict:
            return any(differs(now[key], before[key]) for key in now.keys() & before.keys())
        if type(now) is type(before) is list:
            return len(now) != len(before) or any(map(differs, now, before))
        return bool(now != before)

    with suppress(PayloadError):
        now = codec.decode_own(codec.encode(built, limit=codec.MAX_VALUE_BYTES))
        return now != sent and differs(now, sent)
    return True
