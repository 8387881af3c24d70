"""Pydantic models either round-trip unchanged or are rejected.

Pydantic alone writes some models in a lossy display form, and cannot read others back.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import date, time
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal, NewType
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import numpy as np
import pydantic
import pytest
from typing_extensions import TypeAliasType

from streammesh.declarations.signature import written
from streammesh.errors import InvalidPayload
from streammesh.serialization import codec
from streammesh.serialization.value_builders import shape_of
from streammesh.serialization.value_errors import Unbuildable, ValueMismatch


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
def test_model_round_trips_unchanged(value: Any) -> None:
    shape = shape_of(type(value))
    assert shape is not None
    assert shape.build(codec.decode(codec.encode(value))) == value


class Metrics(pydantic.BaseModel, extra="allow"):
    """All of its fields are extra ones."""


SECRET = Login(user="ada", password=pydantic.SecretStr("hunter2"))


@pytest.mark.parametrize(
    ("value", "says"),
    [
        (SECRET, "password is a secret and would be serialized as asterisks; .*Encrypted"),
        (pydantic.SecretStr("hunter2"), r"serialized as asterisks; .*\.get_secret_value"),
        (pydantic.SecretBytes(b"hunter2"), "serialized as asterisks"),
        (Bag(of=[SECRET]), "password is a secret and would be serialized as asterisks"),
        (Bag(of={"a": pydantic.SecretStr("hunter2")}), "serialized as asterisks"),
        (Account(user="ada", token="t"), "token has exclude=True, so its value would be lost"),
        (Cage(holds=Lion(name="leo", mane=3)), "holds would be deserialized as Animal; annotate the field with Lion"),
        (Cage(holds=Animal(name="a"), others=[Bird(name="b")]), r"others\[0\] would be deserialized as Animal"),
        (Zoo(first=Bird(name="b")), "first would be deserialized as Animal; annotate the field with Bird"),
        (Rounded(price=math.nan), "contains NaN or an infinity at .*price"),
        (Metrics.model_validate({"loss": [math.inf]}), "contains NaN or an infinity"),
        (Dated(on=date(2026, 1, 2)), r"rejects its own JSON \(on: "),
        (Rounded(price=0.55), "price would be deserialized as a different"),
    ],
    ids=repr,
)
def test_model_that_would_change_in_a_round_trip_raises_invalid_payload(value: Any, says: str) -> None:
    for sent in (value, [value], {"it": value}):
        with pytest.raises(InvalidPayload, match=says) as caught:
            codec.encode(sent)
        assert "hunter2" not in str(caught.value)


def test_set_of_models_is_serialized_in_a_stable_order() -> None:
    class Tag(pydantic.BaseModel, frozen=True):
        name: str

    class Post(pydantic.BaseModel):
        tags: set[Tag]

    class Blog(pydantic.BaseModel):
        posts: list[Post]

    blog = Blog(posts=[Post(tags={Tag(name=name) for name in "abcdefgh"})])
    assert codec.decode(codec.encode(blog)) == {"posts": [{"tags": [{"name": name} for name in "abcdefgh"]}]}


def test_set_in_an_extra_field_is_serialized_in_a_stable_order() -> None:
    post = pydantic.create_model("Post", __config__={"extra": "allow"})(tags=set("abcdefgh"))
    assert codec.decode(codec.encode(post)) == {"tags": list("abcdefgh")}


def test_model_in_an_any_field_is_serialized_as_json() -> None:
    assert codec.decode(codec.encode(Bag(of=Cage(holds=Animal(name="leo"))))) == {
        "of": {"holds": {"name": "leo"}, "others": []}
    }


def test_iterator_field_raises_invalid_payload() -> None:
    class Mail(pydantic.BaseModel):
        to: Iterable[str]

    with pytest.raises(InvalidPayload, match="to is an iterator, and would arrive empty"):
        codec.encode(Mail(to=["ada"]))


class Reading(pydantic.BaseModel):
    value: float
    name: str = ""
    most: float = float("inf")


@pytest.mark.parametrize("text", ["NaN", "nan", "-inf", "+Infinity", " inf ", "1e999", "-1.5E+400 "])
def test_string_is_not_parsed_into_nan_or_infinity(text: str) -> None:
    shape = shape_of(Reading)
    assert shape is not None
    with pytest.raises(ValueMismatch, match="NaN or an infinity"):
        shape.build({"value": text})
    assert shape.build({"value": "1.5", "name": text}) == Reading(value=1.5, name=text)


class Table(pydantic.BaseModel):
    """As a table of SQLModel: its constructor checks nothing, and pydantic calls that."""

    model_config = pydantic.ConfigDict(table=True)  # type: ignore[typeddict-unknown-key]
    due: date

    def __init__(self, **fields: Any) -> None:
        made = self.model_construct(**fields)
        for name in ("__dict__", "__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__"):
            object.__setattr__(self, name, getattr(made, name))

    @classmethod
    def model_validate(cls, obj: Any, **_: Any) -> Table:
        return cls(due=pydantic.TypeAdapter(date).validate_python(obj.get("due")))


def test_sqlmodel_table_is_deserialized_with_validation_but_rejected_as_a_field_of_another_model() -> None:
    shape, tables = shape_of(list[Table]), [Table(due=date(2027, 1, 1))]
    assert shape is not None
    assert shape.build(codec.decode(codec.encode(tables))) == tables
    with pytest.raises(ValueMismatch):
        shape.build([{"due": "soon"}])
    with pytest.raises(Unbuildable, match="the table model Table"):
        shape_of(pydantic.create_model("Order", table=(Table, ...)))


class Entity(pydantic.BaseModel):
    id: int
    balance: int = pydantic.Field(0, exclude=True)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entity) and other.id == self.id

    def __hash__(self) -> int:
        return self.id


class Node(pydantic.BaseModel):
    _parent: Any = None


@dataclass
class Cents:
    amount: int

    def __init__(self, amount: int) -> None:
        self.amount = amount * 100


def test_round_trip_check_detects_changes_despite_a_custom_eq_or_init_method() -> None:
    with pytest.raises(InvalidPayload, match="balance has exclude=True"):
        codec.encode(Entity(id=1, balance=5))
    with pytest.raises(InvalidPayload, match=r"the constructor of .* would change the field 'amount' again"):
        codec.encode(Cents(1))
    node = Node()
    node._parent = node
    assert codec.encode(node) == b"{}"


class Colour(Enum):
    RED = "red"


class Unvalidated(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(use_enum_values=True)
    colour: Colour = Colour.RED
    url: pydantic.HttpUrl = "https://example.org/"  # type: ignore[assignment]
    tags: set[str] = []  # type: ignore[assignment]


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_model_whose_default_does_not_match_the_field_type_is_serialized() -> None:
    assert codec.encode(Unvalidated()) == b'{"colour":"red","url":"https://example.org/","tags":[]}'


class Quote(pydantic.BaseModel):
    price: Annotated[float, pydantic.PlainSerializer(lambda price: round(price))]
    more: Any = None


def test_result_that_fails_the_round_trip_check_is_stored_with_a_warning_unless_data_would_be_lost(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def quote() -> Any: ...

    assert written(quote, [Quote(price=1.2)]) == b'[{"price":1,"more":null}]'
    assert "quote: the result is stored as its Pydantic dump: the value at '[0]' is of type Quote" in caplog.text
    with pytest.raises(InvalidPayload, match="price would be deserialized as a different"):
        written(quote, Quote(price=1.2), strict=True)
    for lost in (pydantic.SecretStr("s"), [float("nan")], iter([1])):
        with pytest.raises(InvalidPayload):
            written(quote, Quote(price=1.2, more=lost))


@pytest.mark.parametrize("when", ["always", "json"])
def test_nan_in_an_array_with_a_serializer_is_rejected(when: Any) -> None:
    class Series(pydantic.BaseModel, arbitrary_types_allowed=True):
        values: Annotated[
            np.ndarray[Any, Any],
            pydantic.BeforeValidator(lambda given: np.asarray(given, dtype=float)),
            pydantic.PlainSerializer(lambda array: array.tolist(), when_used=when),
        ]
        note: str | None = None

    assert codec.encode(Series(values=np.array([1.5]))) == b'{"values":[1.5],"note":null}'
    for bad in (np.inf, np.nan) if when == "always" else (np.inf,):
        with pytest.raises(InvalidPayload, match=r"NaN or an infinity|would be deserialized as a different"):
            codec.encode(Series(values=np.array([1.5, bad])))


def test_array_that_round_trips_unchanged_is_accepted() -> None:
    class Vector(pydantic.BaseModel, arbitrary_types_allowed=True):
        values: Annotated[
            np.ndarray[Any, Any],
            pydantic.BeforeValidator(lambda given: (one := np.asarray(given, float)) / np.sqrt(np.nansum(one**2))),
            pydantic.PlainSerializer(lambda array: [None if np.isnan(x) else x for x in array], when_used="json"),
        ]

    for row in np.random.default_rng(1).random((50, 8)):
        codec.encode(Vector(values=np.append(row, np.nan)))


def test_array_is_rejected_if_its_validator_would_transform_it_again_on_deserialization() -> None:
    class Image(pydantic.BaseModel, arbitrary_types_allowed=True):
        pixels: Annotated[
            np.ndarray[Any, Any],
            pydantic.BeforeValidator(lambda given: np.asarray(given) / 255),
            pydantic.PlainSerializer(lambda array: array.tolist()),
        ]

    with pytest.raises(InvalidPayload, match="pixels would be deserialized as a different"):
        codec.encode(Image(pixels=np.array([255, 51])))


def test_dataclass_whose_descriptor_converts_a_field_is_rejected() -> None:
    class Cents:
        def __get__(self, price: Any, _: Any) -> int:
            return 0 if price is None else int(price.cents)

        def __set__(self, price: Any, euros: int) -> None:
            price.cents = 100 * euros

    @dataclass
    class Price:
        amount: Cents = Cents()  # noqa: RUF009

    with pytest.raises(InvalidPayload, match="would change the field 'amount' again"):
        codec.encode(Price(3))


Url, UserId = NewType("Url", str), NewType("UserId", UUID)


@pytest.mark.parametrize(
    ("annotation", "text"),
    [
        (Path | Url, "https://example.org/a/"),
        (Decimal | Annotated[str, "an article"], "007"),
        (UserId | str, "D41D8CD98F00B204E9800998ECF8427E"),
        (TypeAliasType("Source", Path | None) | str, "https://example.org/a/"),
    ],
)
def test_string_stays_a_string_in_a_union_with_newtype_annotated_or_alias_members(annotation: Any, text: str) -> None:
    shape = shape_of(annotation)
    assert shape is not None
    assert shape.build(text) == text


def test_string_that_fails_str_constraints_is_deserialized_as_the_other_union_member() -> None:
    slug: Any = Annotated[str, pydantic.StringConstraints(pattern="^[a-z]+$")]
    shape, text = shape_of(UUID | slug), "D41D8CD98F00B204E9800998ECF8427E"
    assert shape is not None
    assert (shape.build(text), shape.build("abc")) == (UUID(text), "abc")


def test_time_with_a_time_zone_is_accepted_if_the_model_has_a_custom_serializer() -> None:
    def read(text: Any) -> Any:
        return time.fromisoformat(text[:8]).replace(tzinfo=ZoneInfo(text[9:])) if isinstance(text, str) else text

    write = pydantic.PlainSerializer(lambda at: f"{at} {at.tzinfo}")
    model = pydantic.create_model("Opening", at=(Annotated[time, pydantic.BeforeValidator(read), write], ...))
    assert codec.encode(model(at="09:00:00 Europe/Berlin")) == b'{"at":"09:00:00 Europe/Berlin"}'


def test_computed_field_that_raises_is_omitted_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    class Line(pydantic.BaseModel):
        count: int

        @pydantic.computed_field
        def each(self) -> int:
            return 6 // self.count

    assert (codec.encode(Line(count=2)), caplog.text) == (b'{"count":2,"each":3}', "")
    assert codec.encode(Line(count=0)) == b'{"count":0}'
    assert "Line is serialized without its computed fields" in caplog.text


class Open(pydantic.BaseModel):
    it: Any


@pytest.mark.parametrize("value", [{1: "a", "1": "b"}, [{math.nan: 1}], {"sum": Decimal("NaN")}])
def test_model_field_typed_any_rejects_nan_and_dict_keys_that_collide_in_json(value: Any) -> None:
    for write in (codec.encode, lambda model: written(lambda: None, model)):
        with pytest.raises(InvalidPayload):
            write(Open(it=value))
    assert codec.encode(Open(it={1: "a", "2": "b"})) == b'{"it":{"1":"a","2":"b"}}'


@dataclass(frozen=True)
class Paid:
    day: date
    kind: Literal["paid"] = "paid"
    id: UUID = field(init=False, default_factory=uuid4)
    parts: list[Paid] = field(default_factory=list)


@dataclass
class Sent:
    kind: Literal["sent"] = "sent"
    total: Decimal = field(init=False)

    def __post_init__(self) -> None:
        self.total = Decimal(0)


Event = Annotated[Paid | Sent, pydantic.Field(discriminator="kind")]


@pytest.mark.parametrize("turn", [False, True])
def test_dataclass_fields_with_init_false_are_deserialized_inside_an_annotated_type(turn: bool) -> None:
    sent = Sent()
    sent.total = Decimal("1.50")
    events = [Paid(date(2026, 1, 2), parts=[Paid(date(2026, 1, 1))]), sent, Paid(date(2026, 1, 3))]
    order = pydantic.AfterValidator(lambda found: found[::-1] if turn else found)
    shape = shape_of(Annotated[list[Event], pydantic.Field(min_length=1), order])
    assert shape is not None
    assert shape.build(codec.decode(codec.encode(events))) == (events[::-1] if turn else events)
    assert shape.build([{"kind": "sent"}]) == [Sent()]
    with pytest.raises(ValueMismatch, match="decimal"):
        shape.build([{"kind": "sent", "total": "much"}])


@dataclass
class Cat:
    born: Annotated[date, pydantic.Strict()]
    price: Decimal | str
    kind: Literal["cat"] = field(init=False, default="cat")


@dataclass
class Dog:
    born: date
    price: Decimal | str
    kind: Literal["dog"] = field(init=False, default="dog")


def test_init_false_field_does_not_affect_other_fields() -> None:
    shape = shape_of(Annotated[list[Dog | Cat], pydantic.Field(min_length=1)])
    pets = [Cat(date(2026, 1, 2), Decimal(5)), Dog(date(2026, 1, 2), Decimal(5))]
    assert shape is not None
    assert shape.build(codec.decode(codec.encode(pets))) == pets


@dataclass(frozen=True)
class Grant:
    name: str


@dataclass
class Role:
    grants: set[Grant]


def test_sets_of_dataclasses_in_models_have_a_stable_order() -> None:
    class User(pydantic.BaseModel):
        role: Role

    names = [f"grant {n:02}" for n in range(30)]
    grants, wanted = {*map(Grant, names)}, [{"name": name} for name in names]
    assert codec.decode(codec.encode(User(role=Role(grants)))) == {"role": {"grants": wanted}}
    assert codec.decode(codec.encode(pydantic.RootModel[set[Grant]](grants))) == wanted


def test_step_result_of_the_declared_model_is_validated_exactly_once() -> None:
    validated = []

    class Stock(pydantic.BaseModel):
        count: int = pydantic.Field(ge=0)

        def model_post_init(self, _: Any) -> None:
            validated.append(self.count)

    def count() -> None: ...

    stock = Stock(count=3)
    validated.clear()
    assert written(count, stock, strict=True, shape=shape_of(Stock)) == b'{"count":3}'
    assert validated == [3]
    # Pydantic does not validate assignments, so a valid instance says nothing about the next one.
    stock.count = -1
    with pytest.raises(InvalidPayload, match="rejects its own JSON"):
        written(count, stock, strict=True, shape=shape_of(Stock))
