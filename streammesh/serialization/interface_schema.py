"""Generates the JSON Schemas that agents publish, for every annotation that `value_builders` supports.

An input schema describes the canonical form of each value. `accepted_schema` adds the coercions, for validation.
An output schema accepts what the codec writes for a value of the annotated type.

Questions use the smaller schemas of `json_schema`. A question has a size limit, so a schema that grew could fail the
replay of an open run.
"""

from __future__ import annotations

import collections.abc as abc
import dataclasses
import typing
from collections import OrderedDict
from collections.abc import Callable
from datetime import datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import count
from pathlib import PurePath
from types import UnionType
from typing import Any

from streammesh.serialization import codec
from streammesh.serialization import value_builders as builders
from streammesh.serialization.annotations import is_typed_dict, lacks_a_name
from streammesh.serialization.ciphertext import ciphertext_schema, is_encrypted
from streammesh.serialization.json_schema import default_of, schema_of
from streammesh.serialization.pydantic_builder import is_bare_model, is_pydantic
from streammesh.serialization.pydantic_schema import Schema, nullable, result_schema_by_pydantic, schema_by_pydantic
from streammesh.serialization.scalar_builders import EXACT_SECONDS


class SchemaWriter:
    """Writes the parts of one input or output schema, and collects the definitions that they refer to."""

    def __init__(self, *, output: bool = False) -> None:
        self._output = output
        self._definitions: dict[str, Schema] = {}
        #: The classes and aliases that are being written, and the names of those that contain themselves.
        self._inside: list[Any] = []
        self._recursive: dict[Any, str] = {}

    def document(self, root: Schema) -> Schema:
        """Add the definitions to the top-level schema."""
        return {**root, "$defs": self._definitions} if self._definitions else root

    def write(self, annotation: Any) -> Schema:
        """Return the schema of an annotation. {} allows any value."""
        kind, args = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
        if lacks_a_name(annotation) or is_bare_model(kind) or annotation is typing.Annotated:
            return {}
        if isinstance(kind, typing.TypeVar):
            return self._any_of(kind.__constraints__) if kind.__constraints__ else self.write(kind.__bound__ or Any)
        if kind is typing.Self:
            return self.write(self._inside[-1]) if self._inside else {}
        # The codec writes a value by its runtime type, so markers do not affect a result.
        if kind is typing.Annotated and not self._output and any(is_pydantic(type(arg)) for arg in args[1:]):
            return self._by_pydantic(annotation)
        if (inner := builders.unwrapped(annotation)) is not annotation:
            return self.write(inner)
        if kind in (typing.Union, UnionType):
            return self._any_of(args)
        if isinstance(kind, type):
            return self._class(annotation, kind, args)
        if (alias := getattr(kind, "__value__", None)) is not None:
            if is_pydantic(annotation):
                return self._by_pydantic(annotation)
            return self._named(annotation, lambda: self.write(alias[args] if args else alias))
        return schema_of(type(None) if kind is None else annotation)

    def write_fields(self, annotation: Any) -> Schema:
        """Return the object schema of a class whose fields callers pass as parameters."""
        schema = self.write(annotation)
        return self._definitions.get(schema.get("$ref", "").rpartition("/")[2], schema)

    def _any_of(self, members: tuple[Any, ...]) -> Schema:
        return {"anyOf": [self.write(member) for member in members]}

    def _class(self, annotation: Any, kind: type, args: tuple[Any, ...]) -> Schema:
        if is_encrypted(kind):
            return ciphertext_schema()
        if is_pydantic(kind):
            return self._by_pydantic(annotation)
        if issubclass(kind, Enum):
            return self._enum(kind)
        if kind is bool:
            return schema_of(kind)
        if dataclasses.is_dataclass(kind):
            return self._named(annotation, partial(self._dataclass, kind, args))
        if is_typed_dict(kind):
            return self._named(annotation, partial(self._typed_dict, kind, args))
        if builders.is_named_tuple(kind):
            return self._named(annotation, partial(self._named_tuple, kind, args))
        if kind is tuple and args and args[-1] is not Ellipsis:
            return _positions([self.write(arg) for arg in args], len(args))
        if kind in (*builders.ARRAYS, tuple, set, frozenset, abc.Set, abc.MutableSet):
            return {"type": "array", "items": self.write(args[0] if args else Any)}
        if kind in builders.OBJECTS:
            return self._mapping(*args)
        if issubclass(kind, OrderedDict):
            return self._mapping(*builders.keys_and_values(kind, args))
        return self._scalar(kind)

    def _enum(self, kind: type[Enum]) -> Schema:
        return schema_of(kind)

    def _scalar(self, kind: type) -> Schema:
        if kind is timedelta:
            exact = {"type": "string", "pattern": f"^{EXACT_SECONDS.pattern}$"}
            return {"anyOf": [{"type": "number"}, exact], "description": "A duration in seconds."}
        # The formats date-time and time require a UTC offset, which a naive value lacks.
        if issubclass(kind, PurePath) or (self._output and kind in (datetime, time, Decimal)):
            return schema_of(str)
        return schema_of(next((base for base in (str, int, float) if issubclass(kind, base)), kind))

    def _mapping(self, key: Any = Any, item: Any = Any) -> Schema:
        schema: Schema = {"type": "object"}
        if values := self.write(item):
            schema["additionalProperties"] = values
        # A key is never coerced, and deserialization ignores the bound of a key's type variable.
        checked = self._output or builders.key_builder(key)
        names = SchemaWriter(output=self._output).write(key) if checked else {}
        if "enum" in names:
            schema["propertyNames"] = {"enum": [codec.key_of(name) for name in names["enum"]]}
        elif names.get("type") == "integer":
            schema["propertyNames"] = {"pattern": "^(0|-?[1-9][0-9]*)$"}
        elif "format" in names:
            schema["propertyNames"] = names
        return schema

    def _dataclass(self, kind: Any, args: tuple[Any, ...]) -> Schema:
        properties, required = {}, []
        for field, hint in builders.dataclass_hints(kind, args)[0]:
            if self._output and field not in dataclasses.fields(kind):
                continue  # An InitVar is not serialized.
            schema = self.write(hint)
            properties[field.name] = nullable(schema) if field.default is None else schema | default_of(field)
            if field.init and field.default is field.default_factory is dataclasses.MISSING:
                required.append(field.name)
        # A result may be an instance of a subclass, with more fields.
        closed = {} if self._output else {"additionalProperties": False}
        return {"type": "object", "title": kind.__name__, "properties": properties, "required": required, **closed}

    def _typed_dict(self, kind: Any, args: tuple[Any, ...]) -> Schema:
        hints, required, _ = builders.typed_dict_hints(kind, args)
        return {
            "type": "object",
            "title": kind.__name__,
            "properties": {name: self.write(hint) for name, hint in hints.items()},
            "required": [name for name in hints if name in required],
        }

    def _named_tuple(self, kind: Any, args: tuple[Any, ...]) -> Schema:
        hints, _ = builders.named_tuple_hints(kind, args)
        items = [self.write(hint) | {"title": name} for name, hint in hints.items()]
        return _positions(items, len(items) - len(kind._field_defaults))

    def _named(self, annotation: Any, write: Callable[[], Schema]) -> Schema:
        """Write a class or alias in place, or as a definition if it contains itself."""
        if annotation not in self._recursive and annotation in self._inside:
            names = (f"{annotation.__name__}{number or ''}" for number in count())
            name = self._recursive[annotation] = next(name for name in names if name not in self._definitions)
            self._definitions[name] = {}
        elif annotation not in self._recursive:
            self._inside.append(annotation)
            try:
                schema = write()
            finally:
                self._inside.pop()
            if annotation not in self._recursive:
                return schema
            self._definitions[self._recursive[annotation]] = schema
        return {"$ref": f"#/$defs/{self._recursive[annotation]}"}

    def _by_pydantic(self, annotation: Any) -> Schema:
        if not self._output:
            return self._merged(partial(schema_by_pydantic, annotation))
        # The codec writes field names if the aliases do not survive a round trip.
        by_alias = self._merged(partial(result_schema_by_pydantic, annotation, by_alias=True))
        by_name = self._merged(partial(result_schema_by_pydantic, annotation, by_alias=False))
        return by_alias if by_alias == by_name else {"anyOf": [by_alias, by_name]}

    def _merged(self, generate: Callable[[str], Schema], attempt: int = 0) -> Schema:
        """Adopt the definitions of a Pydantic schema. They get a suffix if a different class has taken a name."""
        suffix = str(attempt or "")
        schema = generate(suffix)
        added = {name + suffix: definition for name, definition in schema.pop("$defs", {}).items()}
        if any(self._definitions.get(name, definition) != definition for name, definition in added.items()):
            return self._merged(generate, attempt + 1)
        self._definitions |= added
        return schema


def _positions(items: list[Schema], least: int) -> Schema:
    # Some model APIs reject an array schema without `items`.
    listed = {"prefixItems": items} if items else {}
    return {"type": "array", **listed, "items": {}, "minItems": least, "maxItems": len(items)}
