"""The values of the `values` group. Peers import this file too, so it needs only Pydantic."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from pydantic import BaseModel, TypeAdapter


@dataclass
class Line:
    sku: str
    quantity: int
    price: Decimal
    note: str | None = None


@dataclass
class Order:
    id: UUID
    placed: datetime
    lines: list[Line]


class Item(BaseModel):
    id: int
    name: str
    price: float
    tags: list[str]
    note: str | None = None


class Shape:
    """A value with its annotation. ``batch`` is the number of tasks in one bulk call."""

    def __init__(self, annotation: Any, value: Any, batch: int) -> None:
        self.annotation = annotation
        self.value = value
        self.batch = batch
        # Nobody converts what is JSON data already.
        self._adapter = None if annotation is dict else TypeAdapter(annotation)

    def dump(self, value: Any) -> Any:
        return self._adapter.dump_python(value, mode="json") if self._adapter else value

    def load(self, data: Any) -> Any:
        return self._adapter.validate_python(data) if self._adapter else data


_NOW = datetime(2030, 1, 2, tzinfo=UTC)


SHAPES = {
    "dict": Shape(dict, {"to": "ada@example.org", "subject": "Hello", "user_id": 7, "urgent": False}, 1000),
    "order": Shape(Order, Order(UUID(int=7), _NOW, [Line(f"s{n}", n, Decimal("9.50")) for n in range(20)]), 250),
    "models": Shape(
        list[Item], [Item(id=n, name=f"item {n}", price=n + 0.5, tags=["a", "b"]) for n in range(1000)], 10
    ),
}
