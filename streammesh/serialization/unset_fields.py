"""Leaves the unset fields of Pydantic models out of a typed call, so that they are unset for the receiver too.

A field is left out only if it still equals a constant default, which the receiver's class supplies again. Digests and
idempotency keys are stored data, so they still follow from the whole form.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from itertools import chain, compress
from typing import Any, Generic, Literal, TypeVar, cast, get_args, get_origin

from streammesh.errors import PayloadError
from streammesh.serialization import codec
from streammesh.serialization.annotations import hints_of, is_typed_dict, members
from streammesh.serialization.plain_models import is_plain_class
from streammesh.serialization.pydantic_models import (
    ARRAYS,
    dataclass_names,
    fields_of,
    has_factory,
    makes_defaults,
    same,
)
from streammesh.serialization.value_builders import Shape
from streammesh.serialization.value_errors import ValueMismatch
from streammesh.text.printable import logger

#: Returns the JSON forms of some values. Most calls have nothing to leave out, and never need them.
_Written = Callable[[], list[Any]]
_COLLECTIONS = (dict, *ARRAYS)


class PartialPayload(dict[str, Any]):
    """The fields of a call that stores ``sent`` instead. If they lack the unset fields too, pass their ``digest``."""

    def __init__(self, fields: Mapping[str, Any], sent: bytes, digest: str = "") -> None:
        super().__init__(fields)
        self.sent, self.digest = sent, digest


def sent_json(payload: Any, whole: bytes = b"", what: str = "payload") -> bytes:
    """Return the JSON to store for a payload. Pass its ``whole`` JSON if that is known. Raises PayloadError."""
    if type(payload) is PartialPayload:
        return payload.sent
    return whole or codec.encode(codec.fields_of(payload), what=what, limit=codec.MAX_VALUE_BYTES)


def digest_of(payload: Any) -> str:
    """Return a digest that ignores the order of a payload's keys, and which fields are set."""
    if type(payload) is PartialPayload and payload.digest:
        return payload.digest
    return codec.digest(codec.encode(payload, sort=True, limit=codec.MAX_VALUE_BYTES))


def may_be_partial(value: Any) -> bool:
    """Return False if ``value`` is known to have nothing to leave out. This takes constant time."""
    constants, nested, _ = _facts(cast(Any, type(value)))
    is_open = nested or isinstance(value, _COLLECTIONS)
    return bool(is_open) or any(name not in value.__pydantic_fields_set__ for name, _, _ in constants)


def without_unset(fields: dict[str, Any], value: Any, shape: Shape, who: str) -> dict[str, Any]:
    """Return ``fields``, as a `PartialPayload` if any can be left out. ``shape`` builds ``value`` from their JSON."""
    whole, form = b"", dict[str, Any]()

    def written() -> list[Any]:
        nonlocal whole, form
        if not whole:
            form = codec.decode_own(whole := sent_json(fields))
        return [{name: form[name] for name in value} if type(value) is dict else form]

    # The other errors come from a serializer that writes another structure, or from a value that contains itself.
    with suppress(PayloadError, ValueMismatch, LookupError, TypeError, AttributeError, RecursionError):
        is_plain = _remove_unset([value], written)
        if whole:
            sent = codec.encode_checked(form)
            if (is_plain and shape.exact(value)) or _arrives_alike(value, whole, sent, shape):
                return PartialPayload(fields, sent)
    if whole:
        _warn(who)
    return fields


def _arrives_alike(value: Any, whole: bytes, sent: bytes, shape: Shape) -> bool:
    """With fewer fields, a union may choose another member, and a model in place of a dict would lose keys."""
    if same(value, built := shape.build(codec.decode_own(sent))):
        return True
    # The caller may have passed a dict for a class, or a model may have private attributes.
    forms = (codec.encode(part, limit=codec.MAX_VALUE_BYTES) for part in (built, shape.build(codec.decode_own(whole))))
    return same(*map(codec.decode_own, forms))


@cache
def _warn(who: str) -> None:
    logger("streammesh").warning(
        "the models in a call of %s arrive with all their fields set, because the payload would be invalid or change "
        "without the unset ones; give each class of a union a tag, such as kind: Literal['card'] = 'card'",
        who,
    )


def _remove_unset(values: list[Any], written: _Written) -> bool:
    """Remove the unset fields in ``values`` from their JSON. Return whether no class can react to that."""
    is_plain, kinds = True, set[Any](map(type, values))
    for kind in kinds:
        own, forms = values, written
        if len(kinds) > 1:
            mask = [type(value) is kind for value in values]
            own, forms = [*compress(values, mask)], partial(_selected, written, mask)
        if issubclass(kind, _COLLECTIONS):
            is_plain &= _remove_unset(_items(own), lambda forms=forms: _items(forms()))  # type: ignore[misc]
            continue
        constants, nested, is_plain_kind = _facts(kind)
        for name, alias in nested:
            is_plain &= _remove_unset([getattr(value, name) for value in own], partial(_column, forms, name, alias))
        for name, alias, default in constants:
            unset = [name not in model.__pydantic_fields_set__ and same(getattr(model, name), default) for model in own]
            for form in compress(forms(), unset) if any(unset) else ():
                form.pop(alias if alias in form else name, None)
        is_plain &= is_plain_kind
    return is_plain


def _selected(written: _Written, mask: list[bool]) -> list[Any]:
    return [*compress(written(), mask)]


def _items(collections: list[Any]) -> list[Any]:
    return [*chain.from_iterable(one.values() if isinstance(one, dict) else one for one in collections)]


def _column(written: _Written, name: str, alias: str | None) -> list[Any]:
    return written() if alias is None else [form[alias if alias in form else name] for form in written()]


@cache
def _facts(kind: Any) -> tuple[list[tuple[str, str, Any]], list[tuple[str, str | None]], bool]:
    """Return a class's fields with constant defaults, those that may hold models, and whether it is plain."""
    constants, nested, fields = [], [], fields_of(kind) or {}
    is_root, is_pydantic = getattr(kind, "__pydantic_root_model__", False), hasattr(kind, "__pydantic_fields__")
    hints = hints_of(kind)[0] if fields and not is_pydantic else {name: fields[name].annotation for name in fields}
    for name in dataclass_names(kind) or fields:
        field, annotation = fields[name], hints.get(name)
        alias = getattr(field, "serialization_alias", None) or name
        if _may_hold_models(annotation):
            nested.append((name, None if is_root else alias))
        is_tag = get_origin(annotation) is Literal and len(get_args(annotation)) == 1
        if hasattr(kind, "model_fields_set") and not (is_root or is_tag or field.is_required()):
            constants += [(name, alias, default) for default in _constant_default(field)]
    return constants, nested, (not is_pydantic or is_plain_class(kind)) and Generic not in kind.__mro__


def _constant_default(field: Any) -> list[Any]:
    """Return the default in a list, or an empty list if it may be generated."""
    if not has_factory(field):
        return [field.get_default(call_default_factory=True)]
    # Such as `default_factory=Options`. A class with code of its own may read the environment.
    kind = field.default_factory
    made = [kind.model_construct()] if hasattr(kind, "model_construct") and is_plain_class(kind) else []
    return [] if makes_defaults(made) else made


def _may_hold_models(annotation: Any, levels: int = 8) -> bool:
    for member in members(annotation) if levels else ():
        kind = get_origin(member) or member
        if type(kind) is TypeVar or fields_of(kind) or is_typed_dict(kind) or hasattr(kind, "_field_defaults"):
            return True
        if any(_may_hold_models(inner, levels - 1) for inner in get_args(member)):
            return True
    return False
