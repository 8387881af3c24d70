"""Builds values whose types pydantic defines, from JSON."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import MISSING, fields
from functools import lru_cache, partial
from typing import Any, TypeVar

from streammesh.errors import InvalidPayload
from streammesh.serialization import codec
from streammesh.serialization.annotations import hints_of, name_of
from streammesh.serialization.pydantic_models import holds_no_number, is_table
from streammesh.serialization.value_errors import Misfit, Unbuildable
from streammesh.wire.error_text import error_text, message_of

#: How such checks look in the text of a core schema.
_LAPSING = {"'now_op': 'future'": "FutureDatetime or FutureDate", "PathType.validate_new": "NewPath"}
_SERIALIZERS = ("PlainSerializer", "WrapSerializer", "EncodedStr")
#: A text of which pydantic makes a float that is NaN or an infinity.
_NO_NUMBER = re.compile(rb'"\s*[+-]?(?:nan|inf|infinity|[0-9._]+e\+?[0-9]{3,})\s*"', re.IGNORECASE)


def is_pydantic(kind: Any) -> bool:
    """Whether pydantic itself defines how a class, or a marker in an Annotated, is built; without importing it."""
    if hasattr(kind, "__get_pydantic_core_schema__") or "__pydantic_validator__" in getattr(kind, "__dict__", ()):
        return True
    return kind.__module__.partition(".")[0] in ("pydantic", "annotated_types")


def is_bare_model(kind: Any) -> bool:
    """Whether it is pydantic's BaseModel itself, which stands for any model."""
    return getattr(kind, "__module__", "") == "pydantic.main" and getattr(kind, "__name__", "") == "BaseModel"


def by_pydantic(annotation: Any) -> Callable[[Any], Any]:
    """The function that builds values of ``annotation`` from JSON. Raises Unbuildable."""
    if is_bare_model(annotation):
        raise Unbuildable("BaseModel does not say which model it is; name your own subclass")
    try:
        from pydantic import TypeAdapter, ValidationError
    except ImportError:
        raise Unbuildable(
            f"{name_of(annotation)} needs pydantic: pip install '/path/to/streammesh[pydantic]'"
        ) from None
    try:
        adapter: TypeAdapter[Any] = TypeAdapter(annotation)
        # Without this, a name that pydantic could not resolve yet would fail at the first task.
        adapter.rebuild(raise_errors=True)
    except Exception as error:
        raise Unbuildable(
            f"pydantic cannot build {name_of(annotation)}: {message_of(error).partition(chr(10))[0]}"
        ) from None
    table = is_table(annotation)
    if not table and (inner := _table_in(adapter.core_schema)):
        raise Unbuildable(
            f"pydantic would leave the fields of the table {inner.__name__} in {name_of(annotation)} unchecked JSON; "
            "use a model without table=True there"
        )

    validator = adapter if isinstance(annotation, type) and is_pydantic(annotation) else _with_later_fields(adapter)

    def build(value: Any) -> Any:
        text = codec.encode_record(value)
        try:
            if table:
                built = annotation.model_validate(value)
            else:
                built = validator.validate_json(text, by_alias=True, by_name=True)
        except ValidationError as error:
            raise _of_pydantic(error.errors(include_url=False, include_context=False, include_input=False)) from None
        except InvalidPayload:
            raise
        except BaseException as error:
            # A validator of the model raised an error that pydantic does not turn into a validation error.
            raise Misfit(error_text(error), error) from None
        if _NO_NUMBER.search(text) and _made_no_number(adapter, built):
            raise Misfit("a text in it stands for NaN or an infinity, which no float may be; use null")
        return built

    return build


def _with_later_fields(adapter: Any) -> Any:
    """The validator of an adapter, which also sets the fields with ``init=False`` of plain dataclasses: pydantic leaves
    them at their defaults."""
    from pydantic_core import SchemaValidator, core_schema

    def taken(field: Any) -> Any:
        inner = field["schema"]["schema"] if field["schema"]["type"] == "default" else field["schema"]
        # `note: str = field(init=False, default=None)`, as people write it.
        inner = core_schema.with_default_schema(core_schema.nullable_schema(inner), default=MISSING)
        return field | {"init": True, "kw_only": True, "schema": inner}

    def whole(schema: Any) -> Any:
        if type(schema) in (list, tuple):
            return type(schema)(map(whole, schema))
        kind: Any = schema.get("cls") if type(schema) is dict else None
        if type(schema) is not dict or (isinstance(kind, type) and is_pydantic(kind)):
            return schema
        made = {key: one if key == "default" else whole(one) for key, one in schema.items()}
        args = made["schema"] if schema.get("type") == "dataclass" else {}
        if args.get("type") != "dataclass-args" or all(one.init for one in fields(kind)):
            return made
        if any(one.get("init_only") for one in args["fields"]):
            # Its `__post_init__` needs values that only pydantic has.
            return made
        args["collect_init_only"] = False
        changed.append(kind)
        # pydantic knows nothing of those without a default.
        more = {name: hint for name, hint in _later_hints(kind) if all(one["name"] != name for one in args["fields"])}
        for name, hint in more.items():
            built = core_schema.no_info_plain_validator_function(partial(_built, hint))
            args["fields"].append(core_schema.dataclass_field(name, built, init=False))
        args["fields"] = [one if one.get("init", True) else taken(one) for one in args["fields"]]
        made["fields"] = [*dict.fromkeys([*made["fields"], *more])]
        # After it, not around it: there pydantic would read Python's values, and not JSON.
        finish, ref = partial(_finish, kind), made.pop("ref", None)
        return core_schema.no_info_after_validator_function(finish, made | {"post_init": False}, ref=ref)

    changed: list[type] = []
    schema = whole(adapter.core_schema)
    return SchemaValidator(schema) if changed else adapter


def _later_hints(kind: Any) -> list[tuple[str, Any]]:
    """The fields with ``init=False`` and their types, as far as these are known and have no type variables."""
    hints = hints_of(kind)[0]
    named = [(one.name, hints[one.name]) for one in fields(kind) if not one.init and one.name in hints]
    return [(name, one) for name, one in named if type(one) is not TypeVar and not getattr(one, "__parameters__", ())]


def _built(annotation: Any, value: Any) -> Any:
    try:
        return _builder(annotation)(value)
    except (Misfit, Unbuildable) as error:
        # Only this class lets pydantic try the next type of a union.
        raise ValueError(str(error)) from None


_builder = lru_cache(256)(by_pydantic)


def _finish(kind: Any, made: Any) -> Any:
    """Call ``__post_init__`` with the defaults of the fields with ``init=False``; then set those that were given."""
    later = [one for one in fields(kind) if not one.init]
    given = {one.name: getattr(made, one.name, MISSING) for one in later}
    for one in later:
        default = one.default if one.default_factory is MISSING else one.default_factory()
        if default is not MISSING:
            object.__setattr__(made, one.name, default)
        else:
            with suppress(AttributeError):
                object.__delattr__(made, one.name)
    if hasattr(made, "__post_init__"):
        made.__post_init__()
    for name, value in given.items():
        if value is not MISSING:
            object.__setattr__(made, name, value)
    return made


def _table_in(schema: Any) -> Any:
    """A table of SQLModel in a core schema of pydantic; None where there is none."""
    if type(schema) is dict:
        return schema["cls"] if is_table(schema.get("cls")) else _table_in([*schema.values()])
    return next(filter(None, map(_table_in, schema)), None) if type(schema) in (list, tuple) else None


def _made_no_number(adapter: Any, built: Any) -> bool:
    """Whether pydantic has made NaN or an infinity of a text, unless the model itself writes them as texts."""
    if "'ser_json_inf_nan': 'strings'" not in str(adapter.core_schema):
        with suppress(Exception):
            return holds_no_number(adapter.dump_python(built, exclude_unset=True, warnings=False))
    return False


def serialized(annotation: Any, value: Any) -> Any:
    """``value`` as pydantic writes it for ``annotation``; as it is where pydantic cannot, or would hide a NaN."""
    with suppress(Exception):
        write = partial(_adapter(annotation).dump_python, value, by_alias=True, warnings="error")
        return value if holds_no_number(write()) else write(mode="json")
    return value


@lru_cache(256)
def _adapter(annotation: Any) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(annotation)


def schema_by_pydantic(annotation: Any) -> dict[str, Any]:
    """The JSON Schema of an annotation that `by_pydantic` can build; {} where pydantic has none for it."""
    from pydantic import TypeAdapter
    from pydantic.json_schema import GenerateJsonSchema

    class MarkDecimals(GenerateJsonSchema):
        """Without the format, a form could not tell a Decimal from ``float | str``."""

        def decimal_schema(self, schema: Any) -> dict[str, Any]:
            return {**super().decimal_schema(schema), "format": "decimal"}

    with suppress(Exception):
        return TypeAdapter(annotation).json_schema(schema_generator=MarkDecimals)
    return {}


def has_serializer(annotation: Any) -> bool:
    """Whether it is an Annotated that says how its value is written, which only a model around it heeds."""
    return any(type(one).__name__ in _SERIALIZERS for one in getattr(annotation, "__metadata__", ()))


def lapsing_check(annotation: Any) -> str:
    """The check of pydantic in an annotation that a value passes today and fails later, in words; '' for none."""
    from pydantic import TypeAdapter

    with suppress(Exception):
        schema = str(TypeAdapter(annotation).core_schema)
        return next((said for mark, said in _LAPSING.items() if mark in schema), "")
    return ""


def _of_pydantic(errors: list[Any]) -> Misfit:
    texts = []
    for one in errors[:3]:
        place = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in one["loc"])
        texts.append((place, str(one["msg"])))
    if len(errors) == 1:
        return Misfit(texts[0][1]).within(texts[0][0])
    listed = "; ".join(f"{place.removeprefix('.')}: {text}" if place else text for place, text in texts)
    return Misfit(listed + (f"; and {len(errors) - 3} more" if len(errors) > 3 else ""))
