"""Deserializes the types that Pydantic defines."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import MISSING, fields
from functools import lru_cache, partial
from typing import Annotated, Any, TypeVar, get_args

from streammesh.errors import InvalidPayload
from streammesh.serialization import codec
from streammesh.serialization.annotations import hints_of, name_of
from streammesh.serialization.ciphertext import is_encrypted
from streammesh.serialization.pydantic_models import fields_of, has_non_finite, is_table
from streammesh.serialization.value_errors import Unbuildable, ValueMismatch
from streammesh.wire.error_text import error_text, message_of

#: Validators whose result changes over time, keyed by their marker in the repr of a core schema.
_TIME_DEPENDENT = {"'now_op': 'future'": "FutureDatetime or FutureDate", "PathType.validate_new": "NewPath"}
_SERIALIZERS = ("PlainSerializer", "WrapSerializer", "EncodedStr")
#: A JSON string that Pydantic would parse as NaN or Infinity.
_NAN_STRING = re.compile(rb'"\s*[+-]?(?:nan|inf|infinity|[0-9._]+e\+?[0-9]{3,})\s*"', re.IGNORECASE)
_FOLDED = bytes.maketrans(b"AEFIN123456789+", b"aefin0000000000")


def is_pydantic(kind: Any) -> bool:
    """Return whether Pydantic handles a class or `Annotated` marker, without importing Pydantic."""
    if hasattr(kind, "__get_pydantic_core_schema__") or "__pydantic_validator__" in getattr(kind, "__dict__", ()):
        return not is_encrypted(kind)
    return kind.__module__.partition(".")[0] in ("pydantic", "annotated_types")


def is_bare_model(kind: Any) -> bool:
    """Return whether ``kind`` is BaseModel itself rather than a subclass."""
    return getattr(kind, "__module__", "") == "pydantic.main" and getattr(kind, "__name__", "") == "BaseModel"


def certain_models(annotation: Any) -> list[Any]:
    """Return the model classes that ``annotation`` never confuses: itself, or the members of a union with tags."""
    kinds, markers = [annotation], [*getattr(annotation, "__metadata__", ())]
    if len(markers) == 1 and type(tag := getattr(markers[0], "discriminator", None)) is str and not markers[0].metadata:
        tags = [(kind, (fields_of(kind) or {}).get(tag)) for kind in get_args(annotation.__origin__)]
        kinds = [kind for kind, field in tags if len(get_args(getattr(field, "annotation", None))) == 1]
    return [kind for kind in kinds if isinstance(kind, type) and hasattr(kind, "__pydantic_root_model__")]


def by_pydantic(annotation: Any, *, many: bool = False) -> Callable[[Any], Any]:
    """Return a function that deserializes ``annotation`` with Pydantic, or a list of ``many``. Raises Unbuildable."""
    if is_bare_model(annotation):
        raise Unbuildable("BaseModel has no fields to deserialize; annotate with your own subclass")
    try:
        from pydantic import FailFast, TypeAdapter, ValidationError
    except ImportError:
        raise Unbuildable(
            f"{name_of(annotation)} needs pydantic: pip install '/path/to/streammesh[pydantic]'"
        ) from None
    try:
        adapter: TypeAdapter[Any] = TypeAdapter(Annotated[list[annotation], FailFast()] if many else annotation)
        # Report an unresolved name now rather than at the first task.
        adapter.rebuild(raise_errors=True)
    except Exception as error:
        raise Unbuildable(
            f"pydantic cannot build {name_of(annotation)}: {message_of(error).partition(chr(10))[0]}"
        ) from None
    table = is_table(annotation)
    if not table and (inner := _table_in(adapter.core_schema)):
        raise Unbuildable(
            f"Pydantic does not validate the table model {inner.__name__} inside {name_of(annotation)}; replace "
            f"{inner.__name__} with a model that does not have table=True"
        )

    validator = adapter if isinstance(annotation, type) and is_pydantic(annotation) else _with_non_init_fields(adapter)

    def build(value: Any) -> Any:
        text = codec.encode_checked(value)
        try:
            if table:
                built = annotation.model_validate(value)
            else:
                built = validator.validate_json(text, by_alias=True, by_name=True)
        except ValidationError as error:
            raise _to_mismatch(error.errors(include_url=False, include_context=False, include_input=False)) from None
        except InvalidPayload:
            raise
        except BaseException as error:
            # Pydantic lets some exceptions from validators propagate unchanged.
            raise ValueMismatch(error_text(error), error) from None
        if _has_nan_string(text) and _parsed_nan(adapter, built):
            raise ValueMismatch(
                "it contains a string that Pydantic parses as NaN or an infinity; use a finite number or null"
            )
        return built

    return build


def _with_non_init_fields(adapter: Any) -> Any:
    """Return a validator that also sets the ``init=False`` fields of plain dataclasses, which Pydantic ignores."""
    from pydantic_core import SchemaValidator, core_schema

    def as_init_field(field: Any) -> Any:
        inner = field["schema"]["schema"] if field["schema"]["type"] == "default" else field["schema"]
        # Nullable, to allow `note: str = field(init=False, default=None)`.
        inner = core_schema.with_default_schema(core_schema.nullable_schema(inner), default=MISSING)
        return field | {"init": True, "kw_only": True, "schema": inner}

    def rewrite(schema: Any) -> Any:
        if type(schema) in (list, tuple):
            return type(schema)(map(rewrite, schema))
        kind: Any = schema.get("cls") if type(schema) is dict else None
        if type(schema) is not dict or (isinstance(kind, type) and is_pydantic(kind)):
            return schema
        result = {key: item if key == "default" else rewrite(item) for key, item in schema.items()}
        args = result["schema"] if schema.get("type") == "dataclass" else {}
        if args.get("type") != "dataclass-args" or all(item.init for item in fields(kind)):
            return result
        if any(item.get("init_only") for item in args["fields"]):
            # Its `__post_init__` needs InitVar values that only Pydantic has.
            return result
        args["collect_init_only"] = False
        changed.append(kind)
        # Pydantic's schema omits init=False fields that have no default.
        more = {
            name: hint for name, hint in _non_init_hints(kind) if all(item["name"] != name for item in args["fields"])
        }
        for name, hint in more.items():
            built = core_schema.no_info_plain_validator_function(partial(_built, hint))
            args["fields"].append(core_schema.dataclass_field(name, built, init=False))
        args["fields"] = [item if item.get("init", True) else as_init_field(item) for item in args["fields"]]
        result["fields"] = [*dict.fromkeys([*result["fields"], *more])]
        # Use an after validator, because a wrap validator would switch Pydantic from JSON mode to Python mode.
        finish, ref = partial(_finish, kind), result.pop("ref", None)
        return core_schema.no_info_after_validator_function(finish, result | {"post_init": False}, ref=ref)

    changed: list[type] = []
    schema = rewrite(adapter.core_schema)
    return SchemaValidator(schema) if changed else adapter


def _non_init_hints(kind: Any) -> list[tuple[str, Any]]:
    """Return the names and types of ``init=False`` fields, skipping unresolved and generic ones."""
    hints = hints_of(kind)[0]
    named = [(field.name, hints[field.name]) for field in fields(kind) if not field.init and field.name in hints]
    return [
        (name, hint) for name, hint in named if type(hint) is not TypeVar and not getattr(hint, "__parameters__", ())
    ]


def _built(annotation: Any, value: Any) -> Any:
    try:
        return _builder(annotation)(value)
    except (ValueMismatch, Unbuildable) as error:
        # Pydantic tries the next union member only after a ValueError.
        raise ValueError(str(error)) from None


_builder = lru_cache(256)(by_pydantic)


def _finish(kind: Any, instance: Any) -> Any:
    """Call ``__post_init__`` with the ``init=False`` fields at their defaults, then restore the given values."""
    non_init = [field for field in fields(kind) if not field.init]
    given = {field.name: getattr(instance, field.name, MISSING) for field in non_init}
    for field in non_init:
        default = field.default if field.default_factory is MISSING else field.default_factory()
        if default is not MISSING:
            object.__setattr__(instance, field.name, default)
        else:
            with suppress(AttributeError):
                object.__delattr__(instance, field.name)
    if hasattr(instance, "__post_init__"):
        instance.__post_init__()
    for name, value in given.items():
        if value is not MISSING:
            object.__setattr__(instance, name, value)
    return instance


def _table_in(schema: Any) -> Any:
    """Return the first SQLModel table in a Pydantic core schema, or None."""
    if type(schema) is dict:
        return schema["cls"] if is_table(schema.get("cls")) else _table_in([*schema.values()])
    return next(filter(None, map(_table_in, schema)), None) if type(schema) in (list, tuple) else None


def _has_nan_string(text: bytes) -> bool:
    """Search for `_NAN_STRING`. That takes almost as long as validation, so rule out most texts first."""
    folded = text.translate(_FOLDED)
    return bool((b"nan" in folded or b"inf" in folded or b"e000" in folded) and _NAN_STRING.search(text))


def _parsed_nan(adapter: Any, built: Any) -> bool:
    """Return whether Pydantic parsed a string as NaN or Infinity, unless the model writes them as strings."""
    if "'ser_json_inf_nan': 'strings'" not in str(adapter.core_schema):
        with suppress(Exception):
            return has_non_finite(adapter.dump_python(built, exclude_unset=True, warnings=False))
    return False


def serialized(annotation: Any, value: Any) -> Any:
    """Dump ``value`` with Pydantic. Return it unchanged if that fails or would hide a NaN."""
    with suppress(Exception):
        write = partial(_adapter(annotation).dump_python, value, by_alias=True, warnings="error")
        return value if has_non_finite(write()) else write(mode="json")
    return value


@lru_cache(256)
def _adapter(annotation: Any) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(annotation)


def has_serializer(annotation: Any) -> bool:
    """Return whether an `Annotated` type has a custom serializer, which only applies inside a model."""
    return any(type(marker).__name__ in _SERIALIZERS for marker in getattr(annotation, "__metadata__", ()))


def lapsing_check(annotation: Any) -> str:
    """Return the name of a validator in ``annotation`` that can pass now and fail later, or ''."""
    from pydantic import TypeAdapter

    with suppress(Exception):
        schema = str(TypeAdapter(annotation).core_schema)
        return next((name for mark, name in _TIME_DEPENDENT.items() if mark in schema), "")
    return ""


def _to_mismatch(errors: list[Any]) -> ValueMismatch:
    texts = []
    for error in errors[:3]:
        place = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in error["loc"])
        texts.append((place, str(error["msg"])))
    if len(errors) == 1:
        return ValueMismatch(texts[0][1]).within(texts[0][0])
    listed = "; ".join(f"{place.removeprefix('.')}: {text}" if place else text for place, text in texts)
    return ValueMismatch(listed + (f"; and {len(errors) - 3} more" if len(errors) > 3 else ""))
