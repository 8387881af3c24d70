"""Converts a JSON Schema to form fields, and the submitted fields back to a value."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from streammesh.runs.inbox import texts_of, typed

#: JSON Schema types that get a dedicated input. Other types are entered as JSON.
_KINDS = ("string", "integer", "number", "boolean")


@dataclass(frozen=True, slots=True)
class Field:
    """One input of a form. `path` leads to its value in the object, and `kind` is one of `_KINDS` or `json`."""

    path: tuple[str, ...]
    kind: str
    options: tuple[str, ...]
    required: bool
    nullable: bool
    schema: Mapping[str, Any]

    @property
    def name(self) -> str:
        return ".".join(self.path)

    @property
    def default(self) -> Any:
        return self.schema.get("default")

    @property
    def about(self) -> str:
        return str(self.schema.get("description", ""))


def fields_of_schema(schema: Mapping[str, Any] | None, *, expand: bool = False) -> list[Field] | None:
    """Build the form fields for an object schema. Return None for other schemas.

    With `expand`, a required property that is itself an object gets one input for each of its properties.
    """
    if schema is None or not isinstance(schema.get("properties"), Mapping):
        return None
    fields = []
    for field in _fields(schema, schema, ()):
        inner = _fields(field.schema, schema, field.path) if expand and field.required and not field.nullable else []
        fields += inner or [field]
    return fields


def _fields(schema: Mapping[str, Any], root: Mapping[str, Any], path: tuple[str, ...]) -> list[Field]:
    found = []
    for name, declared in schema.get("properties", {}).items():
        field = declared if isinstance(declared, Mapping) else {}
        # `str | None` gets the input for a string.
        variants = [variant for variant in field.get("anyOf", ()) if variant.get("type") != "null"]
        nullable = len(variants) < len(field.get("anyOf", ()))
        if len(variants) == 1:
            field = {**field, **variants[0]}
        if "$ref" in field:
            field = {**root.get("$defs", {}).get(field["$ref"].rpartition("/")[2], {}), **field}
        options = texts_of(field)
        kind = "string" if options else "number" if field.get("format") == "decimal" else field.get("type")
        if kind not in _KINDS or ("enum" in field and not options):
            kind = "json"
        required = name in schema.get("required", ())
        found.append(Field((*path, str(name)), str(kind), options, required, nullable, field))
    return found


def value_of_form(fields: Sequence[Field], form: Mapping[str, str]) -> dict[str, Any]:
    """Build the object that the form describes. Empty optional fields are omitted. The caller validates the result."""
    value: dict[str, Any] = {}
    for field in fields:
        parent = value
        for name in field.path[:-1]:
            parent = parent.setdefault(name, {})
        text, name = form.get(f"field.{field.name}", ""), field.path[-1]
        if field.kind == "boolean":
            # Only a boolean with a default is a checkbox, which submits nothing when it is cleared.
            if text or isinstance(field.default, bool):
                parent[name] = text == "true"
        elif text:
            parent[name] = typed(text, field.schema)
        elif field.required and field.nullable:
            parent[name] = None
        elif field.required and field.kind == "string":
            parent[name] = ""
    return value
