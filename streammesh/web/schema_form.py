"""Converts a JSON Schema to form fields, and the submitted fields back to a value."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from math import isfinite
from typing import Any

from streammesh.errors import InvalidPayload
from streammesh.serialization import codec
from streammesh.text.printable import json_text
from streammesh.web.form_text import as_submitted
from streammesh.web.redaction import redacted

#: The JSON Schema types and formats that get a dedicated input, and what it expects. Others are entered as JSON.
_KINDS = {
    "string": "a string",
    "integer": "an integer of at most 64 bits",
    "number": "a number",
    "decimal": "a number",
    "date": "a date such as 2030-12-31",
    "date-time": "a date and time such as 2030-12-31T18:00:00Z",
}


@dataclass(frozen=True, slots=True)
class Field:
    """One input of a form. `path` leads to its value. `kind` is one of `_KINDS`, `boolean`, `choice` or `json`."""

    path: tuple[str, ...]
    kind: str
    #: The value of each choice, by the text that the form sends for it.
    options: Mapping[str, Any]
    required: bool
    nullable: bool
    schema: Mapping[str, Any]

    @property
    def name(self) -> str:
        return ".".join(self.path)

    @property
    def default(self) -> Any:
        # A form must not show a default that holds a secret.
        default = self.schema.get("default")
        return default if redacted(default) == default else None

    def text_of(self, value: Any) -> str:
        """Return the text that stands for `value` in this input."""
        if value is None and self.kind != "json":
            return ""
        plain = isinstance(value, str) and self.kind != "json" and self.options.get(json_text(value)) != value
        return as_submitted(value) if plain else json_text(value)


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
        listed = field.get("enum") or ([True, False] if field.get("type") == "boolean" else [])
        plain = all(option and option == as_submitted(option) for option in listed)
        options = {option if plain else json_text(option): option for option in listed}
        known = next((field[key] for key in ("format", "type") if str(field.get(key)) in _KINDS), "json")
        kind = "choice" if field.get("enum") else "boolean" if options else known
        required = name in schema.get("required", ())
        found.append(Field((*path, str(name)), kind, options, required, nullable, field))
    return found


def value_of_form(fields: Sequence[Field], form: Mapping[str, str]) -> dict[str, Any]:
    """Build the object that the form describes, for the caller to validate. Raises `InvalidPayload`.

    An empty optional field is omitted, unless the form showed a default in it.
    """
    value: dict[str, Any] = {}
    for field in fields:
        parent = value
        for name in field.path[:-1]:
            parent = parent.setdefault(name, {})
        text = form.get(f"field.{field.name}")
        if text and f"zone.{field.name}" in form:
            # A browser's date and time field has no time zone, and omits zero seconds.
            text += ":00" * (text.count(":") == 1) + form[f"zone.{field.name}"]
        try:
            if text is not None and (text or field.required or field.default is not None):
                parent[field.path[-1]] = _parse(field, text)
        except (ValueError, ArithmeticError, KeyError):
            raise InvalidPayload(f"{field.name}: expected {_KINDS.get(field.kind, 'one of the options')}") from None
    return value


def _parse(field: Field, text: str) -> Any:
    if field.default is not None and text == field.text_of(field.default):
        return field.default
    if not text and field.nullable:
        return None
    if field.options:
        return field.options[text]
    if field.kind in ("integer", "number", "decimal"):
        number = Decimal(text)
        whole = -(2**63) <= number < 2**64 and number == int(number)
        if not (whole if field.kind == "integer" else isfinite(number)):
            raise ValueError(text)
        if field.kind != "decimal":
            return int(number) if whole and (field.kind == "integer" or text.lstrip("-").isdecimal()) else float(number)
    if field.kind in ("date", "date-time"):
        (date if field.kind == "date" else datetime).fromisoformat(text)
    return codec.decode(text, what=f"field {field.name}") if field.kind == "json" else text
