"""Annotations that could be resolved in more than one way."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NotRequired, Optional
from uuid import UUID

import pytest

from streammesh.serialization.annotations import resolved
from streammesh.serialization.value_builders import shape_of
from tests.serialization.generic_classes import Dated

if TYPE_CHECKING:
    from fractions import Fraction


@pytest.mark.parametrize(
    ("kind", "kept", "built"),
    [(Path, "https://example.org/", "a/b"), (UUID, "0" * 32, str(UUID(int=1))), (Decimal, "007", "7.50")],
)
def test_union_such_as_uuid_or_str_keeps_the_string_if_parsing_would_change_it(
    kind: Any, kept: str, built: str
) -> None:
    shape = shape_of(kind | str)
    assert shape is not None
    assert (shape.build(kept), shape.build(built)) == (kept, kind(built))


class Partly(Dated):
    price: NotRequired[Fraction]


def test_unresolvable_annotation_of_one_typed_dict_key_does_not_affect_the_other_keys() -> None:
    shape = shape_of(Partly)
    assert shape is not None
    assert shape.build({}) == {}
    assert str(shape.build({"day": "20270101"})["day"]) == "2027-01-01"


@dataclass
class Outer:
    class Kind(Enum):
        A = "a"

    kind: Kind
    price: Fraction


def test_nested_class_annotation_resolves_even_if_a_sibling_annotation_does_not() -> None:
    shape = shape_of(Outer)
    assert shape is not None
    assert shape.build({"kind": "a", "price": 1}).kind is Outer.Kind.A


class Status(Enum):
    OPEN = "open"


@dataclass
class Invoice:
    class Status(Enum):
        PAID = "paid"

    status: Status
    before: Optional["Status"] = None  # noqa: UP037, UP045


def test_annotation_resolves_to_a_nested_class_rather_than_a_module_level_class_of_the_same_name() -> None:
    shape = shape_of(Invoice)
    assert shape is not None
    assert shape.build({"status": "paid"}).status is Invoice.Status.PAID
    # The same object as in the class.
    assert resolved(Optional["Status"], lambda: None) == Status | None


def test_inherited_typed_dict_keys_resolve_types_in_the_module_of_the_base_class(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sources = {
        "bills": "from decimal import Decimal as Price\nclass Bill(typing.TypedDict): net: 'Price'",
        "orders": "import bills\nPrice = str\nclass Order(bills.Bill): shown: 'Price'",
    }
    for name, source in sources.items():
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        exec(compile(f"import typing\n{source}", name, "exec", dont_inherit=True), vars(module))  # noqa: S102
    shape = shape_of(sys.modules["orders"].Order)
    assert shape is not None
    assert shape.build({"net": "1.5", "shown": "1.5"}) == {"net": Decimal("1.5"), "shown": "1.5"}


@dataclass
class Note:
    text: str = None  # type: ignore[assignment]


def test_field_with_a_none_default_accepts_null() -> None:
    shape = shape_of(Note)
    assert shape is not None
    assert shape.build({"text": None}) == Note()
