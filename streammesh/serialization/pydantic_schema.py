"""Gets the JSON Schemas of the types that Pydantic defines. A ``suffix`` is appended to the target of each `$ref`."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

Schema = dict[str, Any]


def nullable(schema: Schema) -> Schema:
    """Return a schema that also accepts null."""
    if not schema or {"type": "null"} in schema.get("anyOf", [schema]):
        return schema
    return {"anyOf": [*(schema["anyOf"] if schema.keys() == {"anyOf"} else [schema]), {"type": "null"}]}


def schema_by_pydantic(annotation: Any, suffix: str = "") -> dict[str, Any]:
    """Return the schema of what Pydantic reads, or {} if it has none."""
    from pydantic.json_schema import GenerateJsonSchema

    class MarkDecimals(GenerateJsonSchema):
        """Without the format, a form could not tell a Decimal from ``float | str``."""

        def decimal_schema(self, schema: Any) -> dict[str, Any]:
            return {**super().decimal_schema(schema), "format": "decimal"}

    return _generated(annotation, suffix, schema_generator=MarkDecimals)


def result_schema_by_pydantic(annotation: Any, suffix: str = "", *, by_alias: bool) -> dict[str, Any]:
    """Return the schema of what Pydantic writes, with or without ``round_trip=True``, or {} if it has none."""
    from pydantic.json_schema import GenerateJsonSchema

    class Written(GenerateJsonSchema):
        def generate_inner(self, schema: Any) -> dict[str, Any]:
            # Clients check formats more strictly than Pydantic does, and read patterns in another dialect.
            written = super().generate_inner(schema)
            written.pop("pattern", None)
            if written.get("format") not in ("date", "uuid"):
                written.pop("format", None)
            return written

        def ser_schema(self, schema: Any) -> dict[str, Any] | None:
            # Pydantic assumes that a serializer without a return annotation keeps the type.
            written = super().ser_schema(schema)
            return {} if written is None and schema["type"].startswith("function") else written

        def json_schema(self, schema: Any) -> dict[str, Any]:
            return {"anyOf": [super().json_schema(schema), {"type": "string"}]}

        def model_schema(self, schema: Any) -> dict[str, Any]:
            # A round trip omits computed fields.
            written = super().model_schema(schema)
            if "required" in written and "properties" in written:
                computed = {name for name, field in written["properties"].items() if field.get("readOnly")}
                written["required"] = [name for name in written["required"] if name not in computed]
            return written

    return _generated(annotation, suffix, schema_generator=Written, mode="serialization", by_alias=by_alias)


def _generated(annotation: Any, suffix: str, **options: Any) -> dict[str, Any]:
    from pydantic import TypeAdapter

    with suppress(Exception):
        return TypeAdapter(annotation).json_schema(ref_template="#/$defs/{model}" + suffix, **options)
    return {}
