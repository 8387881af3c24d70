"""Generates the schemas that gateways enforce. Callers never see them.

Such a schema accepts every value that deserialization accepts, including the coercions that a published schema omits.
If only application code can decide, the schema allows any value, and the agent reports the error.
"""

from __future__ import annotations

from decimal import Decimal
from enum import STRICT, Flag
from typing import Any

from streammesh.serialization import codec
from streammesh.serialization.interface_schema import SchemaWriter
from streammesh.serialization.pydantic_rules import PydanticRules
from streammesh.serialization.pydantic_schema import Schema
from streammesh.serialization.scalar_builders import has_custom_lookup


class AcceptedWriter(SchemaWriter):
    """Differs from `SchemaWriter` in the types that coerce their input: enums, and those of Pydantic."""

    has_pydantic = False

    def _by_pydantic(self, annotation: Any) -> Schema:
        self.has_pydantic = True
        return PydanticRules(annotation, self._definitions).schema()

    def _enum(self, kind: Any) -> Schema:
        if has_custom_lookup(kind):
            return {}
        values = [member.value for member in kind.__members__.values()]
        if issubclass(kind, Flag):
            # A negative value stands for the complement.
            limit = 1 << max(map(abs, values), default=0).bit_length()
            bounded = getattr(kind, "_boundary_", None) is STRICT
            return {"type": "number", "multipleOf": 1} | ({"minimum": -limit, "maximum": limit - 1} if bounded else {})
        # A member may have several values.
        values += [value for value in kind._value2member_map_ if value not in values]
        listed = {"enum": codec.decode(codec.encode(values))}
        equals_number = any(isinstance(value, bool | Decimal) for value in values)
        return {"anyOf": [listed, {"type": "number"}]} if equals_number else listed
