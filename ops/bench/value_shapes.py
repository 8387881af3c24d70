"""The values of the `values` groups. Peers import this file too, so it needs only Pydantic."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import StrEnum
from typing import Annotated, Any, Literal
from uuid import UUID

from pydantic import BaseModel, Field, TypeAdapter
from typing_extensions import TypedDict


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


@dataclass
class Folder:
    name: str
    size: int
    children: list[Folder] = field(default_factory=list)


class Viewed(BaseModel):
    kind: Literal["viewed"] = "viewed"
    at: datetime
    page: str


class Bought(BaseModel):
    kind: Literal["bought"] = "bought"
    at: datetime
    sku: str
    amount: Decimal


class Message(TypedDict):
    role: Literal["user", "assistant"]
    content: str
    tokens: int


class Currency(StrEnum):
    EUR = "EUR"
    USD = "USD"


class Invoice(BaseModel):
    due: date
    currency: Currency
    total: Decimal


@dataclass
class Contact:
    name: str
    email: str
    age: int

    def __post_init__(self) -> None:
        self.email = self.email.lower()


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


def _folder(depth: int) -> Folder:
    return Folder(f"folder {depth}", depth, [_folder(depth - 1) for _ in range(4 if depth else 0)])


def _event(n: int) -> Viewed | Bought:
    return Viewed(at=_NOW, page=f"/{n}") if n % 2 else Bought(at=_NOW, sku=f"s{n}", amount=Decimal("9.50"))


_INVOICES = {f"i{n}": Invoice(due=_NOW.date(), currency=Currency.EUR, total=Decimal(n)) for n in range(200)}

SHAPES = {
    "dict": Shape(dict, {"to": "ada@example.org", "subject": "Hello", "user_id": 7, "urgent": False}, 1000),
    "order": Shape(Order, Order(UUID(int=7), _NOW, [Line(f"s{n}", n, Decimal("9.50")) for n in range(20)]), 250),
    "models": Shape(
        list[Item], [Item(id=n, name=f"item {n}", price=n + 0.5, tags=["a", "b"]) for n in range(1000)], 10
    ),
    "tree": Shape(Folder, _folder(4), 20),
    "events": Shape(list[Annotated[Viewed | Bought, Field(discriminator="kind")]], [*map(_event, range(200))], 20),
    "chat": Shape(list[Message], [Message(role="user", content="Grüße. " * 100, tokens=n) for n in range(100)], 20),
    "invoices": Shape(dict[str, Invoice], _INVOICES, 20),
    "contacts": Shape(list[Contact], [Contact(f"name {n}", f"{n}@example.org", n) for n in range(200)], 20),
}
