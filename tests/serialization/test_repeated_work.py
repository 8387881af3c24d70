"""A typed value is converted once on each side, whatever checks it passes."""

from __future__ import annotations

from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property
from typing import Annotated, Any, Literal

import pydantic
import pytest
from pydantic import BaseModel, Field, field_validator

from streammesh.declarations.signature import Arguments, written
from streammesh.errors import InvalidPayload
from streammesh.serialization import codec
from streammesh.serialization.value_builders import shape_of
from streammesh.serialization.value_errors import ValueMismatch


@dataclass
class Car:
    make: str
    price: Decimal = Decimal(1)
    note: str | None = None


@dataclass
class UsedCar(Car):
    pass


@dataclass
class Fleet:
    cars: dict[str, list[Car | None]]


def move(fleet: Fleet) -> Fleet:
    return fleet


class Name(BaseModel):
    text: str
    note: str | None = None

    @field_validator("text")
    @classmethod
    def counted(cls, text: str) -> str:
        VALIDATED.append(text)
        return text


VALIDATED: list[str] = []


def greet(names: list[Name], by_key: dict[str, Name]) -> None: ...


def test_declared_classes_are_not_rebuilt_by_the_sender(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = Fleet({"north": [Car("VW"), None]})
    monkeypatch.delattr(codec, "decode")
    Arguments.of("move", move).check_classes({"fleet": fleet}, "move")
    assert written(move, fleet, strict=True) == codec.encode(fleet)


def test_a_subclass_behind_many_exact_items_fails_at_the_call() -> None:
    fleet = Fleet({"north": [*[Car("VW")] * 50, UsedCar("VW")]})
    with pytest.raises(InvalidPayload, match="this UsedCar would be deserialized as Car"):
        Arguments.of("move", move).check_classes({"fleet": fleet}, "move")


def test_a_field_may_be_named_make() -> None:
    given = {"fleet": {"cars": {"north": [{"make": "VW"}]}}}
    assert Arguments.of("move", move).bind(given, "payload", "move") == {"fleet": Fleet({"north": [Car("VW")]})}


def test_null_does_not_repeat_the_round_trip_of_a_model() -> None:
    name = Name(text="Ada")
    VALIDATED.clear()
    codec.encode(name)
    assert VALIDATED == ["Ada"]


@pytest.mark.parametrize(("name", "place"), [("names", r"names\[1\]\.text"), ("by_key", r"by_key\.b\.text")])
def test_an_error_in_models_validated_together_names_its_item(name: str, place: str) -> None:
    items = {"a": {"text": "Ada"}, "b": {"text": 1}, "c": {}}
    given = {"names": [], "by_key": {}, name: items if name == "by_key" else [*items.values()]}
    with pytest.raises(InvalidPayload, match=place):
        Arguments.of("greet", greet).bind(given, "payload", "greet")


def test_a_pydantic_dataclass_with_slots_may_hold_none_but_not_nan() -> None:
    @pydantic.dataclasses.dataclass(slots=True)
    class Reading:
        value: float | None

    make: Any = Reading
    assert codec.encode(make(None)) == b'{"value":null}'
    with pytest.raises(InvalidPayload, match="NaN"):
        codec.encode(make(float("nan")))


@dataclass
class Swapped:
    first: int = field(kw_only=True)
    second: int


@pytest.mark.parametrize(
    ("kind", "row"), [(Car, {"note": None, "price": "2.5", "make": "VW"}), (Swapped, {"first": 1, "second": 2})]
)
def test_a_long_list_of_dataclasses_is_built_like_its_single_items(kind: Any, row: dict[str, Any]) -> None:
    one, many = shape_of(kind), shape_of(list[kind])
    assert one is not None
    assert many is not None
    lacking = [{key: item for key, item in row.items() if key != name} for name in row]
    changed = [row | {name: item} for name in [*row, "other"] for item in (None, True, 1, 1.5, "7", "x", [])]
    for last in [row, None, [*row], *lacking, *changed, *(part | {"other": 1} for part in lacking)]:
        try:
            expected = repr([*map(one.build, [*[row] * 9, last])])
        except ValueMismatch as error:
            expected = str(error.within("[9]"))
        try:
            found = repr(many.build([*[row] * 9, last]))
        except ValueMismatch as error:
            found = str(error)
        assert found == expected


def test_the_search_for_nan_ends_at_urls_and_skips_cached_attributes() -> None:
    class Page(BaseModel):
        url: pydantic.HttpUrl
        note: str | None = None

        @cached_property
        def itself(self) -> Any:
            return self

    page = Page.model_validate({"url": "https://example.org/"})
    assert codec.encode(page.itself) == b'{"url":"https://example.org/","note":null}'


@dataclass
class Folder:
    children: list[Folder]


@dataclass
class Archive(Folder):
    pass


class Viewed(BaseModel):
    kind: Literal["viewed"] = "viewed"


class ViewedTwice(Viewed):
    pass


class Bought(BaseModel):
    kind: Literal["bought"] = "bought"


def store(root: Folder, events: list[Annotated[Viewed | Bought, Field(discriminator="kind")]]) -> None: ...


def test_trees_and_tagged_unions_are_tried_only_if_they_hold_a_subclass(monkeypatch: pytest.MonkeyPatch) -> None:
    check = Arguments.of("store", store).check_classes
    with pytest.raises(InvalidPayload, match="this Archive would be deserialized as Folder"):
        check({"root": Folder([Folder([Archive([])])])}, "store")
    with pytest.raises(InvalidPayload, match="this ViewedTwice would be deserialized as Viewed"):
        check({"events": [Bought(), ViewedTwice()]}, "store")
    monkeypatch.delattr(codec, "decode")
    check({"root": Folder([Folder([Folder([])])]), "events": [Bought(), Viewed()]}, "store")


def test_a_tree_that_contains_itself_is_left_to_the_codec() -> None:
    root = Folder([])
    root.children += [root, root]
    Arguments.of("store", store).check_classes({"root": root}, "store")
    with pytest.raises(InvalidPayload, match="contains itself"):
        codec.encode(root)
