"""Models of pydantic come back as they are, or are refused: pydantic by itself writes some of them for people, and
reads others not at all.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from datetime import date
from typing import Any

import pydantic
import pytest

from streammesh.errors import InvalidPayload
from streammesh.functions.value_builders import shape_of
from streammesh.wire import codec


class Square(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="forbid")
    side: int

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def area(self) -> int:
        return self.side**2


class Raw(pydantic.BaseModel):
    body: pydantic.Json[dict[str, int]]


class Renamed(pydantic.BaseModel):
    name: str = pydantic.Field(serialization_alias="title")


class Login(pydantic.BaseModel):
    user: str
    password: pydantic.SecretStr


class Trusting(Login):
    @pydantic.field_serializer("password", when_used="json")
    def shown(self, password: pydantic.SecretStr) -> str:
        return password.get_secret_value()


class Account(pydantic.BaseModel):
    user: str
    token: str = pydantic.Field(default="", exclude=True)


class Animal(pydantic.BaseModel):
    name: str


class Lion(Animal):
    mane: int


class Bird(Animal):
    pass


class Cage(pydantic.BaseModel):
    holds: Animal
    others: list[Animal] = []


class Zoo(pydantic.BaseModel):
    first: Animal | Bird


class Bag(pydantic.BaseModel):
    of: Any


class Rounded(pydantic.BaseModel):
    price: float

    @pydantic.field_serializer("price")
    def shown(self, price: float) -> float:
        return round(price, 1)


class Page(pydantic.BaseModel):
    """Only pydantic itself can write a URL."""

    url: pydantic.AnyUrl
    title: str | None = None


class Dated(pydantic.BaseModel):
    on: date

    @pydantic.field_serializer("on")
    def shown(self, on: date) -> str:
        return f"{on:%d.%m.%Y}"


FAITHFUL = [
    Square(side=3),
    Raw(body='{"a": 1}'),  # type: ignore[arg-type]
    Renamed(name="ada"),
    Trusting(user="ada", password=pydantic.SecretStr("hunter2")),
    Account(user="ada"),
    Cage(holds=Animal(name="leo")),
    Rounded(price=0.5),
    Page(url=pydantic.AnyUrl("https://example.org/a")),
]


@pytest.mark.parametrize("value", FAITHFUL, ids=repr)
def test_a_model_comes_back_as_it_is(value: Any) -> None:
    shape = shape_of(type(value))
    assert shape is not None
    assert shape.build(codec.decode(codec.encode(value))) == value


class Metrics(pydantic.BaseModel, extra="allow"):
    """All of its fields are extra ones."""


SECRET = Login(user="ada", password=pydantic.SecretStr("hunter2"))


@pytest.mark.parametrize(
    ("value", "says"),
    [
        (SECRET, "password would arrive as asterisks; .*@field_serializer"),
        (pydantic.SecretStr("hunter2"), r"arrive as asterisks; .*\.get_secret_value"),
        (pydantic.SecretBytes(b"hunter2"), "arrive as asterisks"),
        (Bag(of=[SECRET]), "password would arrive as asterisks"),
        (Bag(of={"a": pydantic.SecretStr("hunter2")}), "arrive as asterisks"),
        (Account(user="ada", token="t"), "token has exclude=True and would be lost"),
        (Cage(holds=Lion(name="leo", mane=3)), "holds would arrive as Animal; annotate its field with Lion"),
        (Cage(holds=Animal(name="a"), others=[Bird(name="b")]), r"others\[0\] would arrive as Animal"),
        (Zoo(first=Bird(name="b")), "first would arrive as Animal; annotate its field with Bird"),
        (Rounded(price=math.nan), "holds NaN or an infinity, which JSON has not at .*price"),
        (Metrics.model_validate({"loss": [math.inf]}), "holds NaN or an infinity"),
        (Dated(on=date(2026, 1, 2)), r"could not be read again \(on: "),
        (Rounded(price=0.55), "price would arrive changed"),
    ],
    ids=repr,
)
def test_a_model_that_would_come_back_as_another_is_refused(value: Any, says: str) -> None:
    for sent in (value, [value], {"it": value}):
        with pytest.raises(InvalidPayload, match=says) as caught:
            codec.encode(sent)
        assert "hunter2" not in str(caught.value)


def test_a_set_of_models_is_written_in_one_order() -> None:
    class Tag(pydantic.BaseModel, frozen=True):
        name: str

    class Post(pydantic.BaseModel):
        tags: set[Tag]

    class Blog(pydantic.BaseModel):
        posts: list[Post]

    blog = Blog(posts=[Post(tags={Tag(name=name) for name in "abcdefgh"})])
    assert codec.decode(codec.encode(blog)) == {"posts": [{"tags": [{"name": name} for name in "abcdefgh"]}]}


def test_a_model_in_a_field_of_any_type_is_json() -> None:
    assert codec.decode(codec.encode(Bag(of=Cage(holds=Animal(name="leo"))))) == {
        "of": {"holds": {"name": "leo"}, "others": []}
    }


def test_a_field_that_gives_its_items_once_is_refused() -> None:
    class Mail(pydantic.BaseModel):
        to: Iterable[str]

    with pytest.raises(InvalidPayload, match="to is an iterator, and would arrive empty"):
        codec.encode(Mail(to=["ada"]))
