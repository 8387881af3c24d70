"""Every type in docs/tasks/serialization.md survives a JSON round trip, also when it is nested."""

from __future__ import annotations

import math
import re
from collections.abc import Generator, Iterable, Mapping, Sequence
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from pathlib import Path, PurePosixPath
from types import FunctionType
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, Self, TypedDict, TypeVar
from uuid import UUID

import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from streammesh.declarations.signature import returned
from streammesh.errors import InvalidPayload, PayloadError, PayloadTooLarge
from streammesh.serialization import codec
from streammesh.serialization.value_builders import shape_of
from streammesh.serialization.value_errors import Unbuildable, ValueMismatch
from streammesh.wire.text_checks import is_text
from tests.serialization.generic_classes import Cell, Dates, Ids, Page, Turned

Customer = NewType("Customer", str)


class Colour(Enum):
    RED = "red"
    PAIR = (1, 2)
    HALF = 0.5


class Lane(StrEnum):
    HIGH = "high"
    LOW = "low"


class Level(IntEnum):
    ONE = 1
    TWO = 2


class Right(Flag):
    READ = 1
    WRITE = 2


class Sku(str):
    """A text of a kind of its own."""


class Point(NamedTuple):
    x: int
    y: float = 0.5


class Options(TypedDict):
    lane: Lane
    note: NotRequired[str]


@dataclass(frozen=True)
class Line:
    sku: Sku
    price: Decimal
    count: int = 1
    _hidden: date | None = None


@dataclass
class Order:
    id: UUID
    lines: list[Line]
    total: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        self.total = sum(line.count for line in self.lines)


@dataclass(slots=True)
class Tree:
    name: str
    children: list[Tree] = field(default_factory=list)
    parent: Self | None = None


@dataclass
class Circle:
    radius: float
    kind: Literal["circle"] = "circle"


Round = TypeVar("Round", bound=Circle)


@dataclass
class Square:
    side: float
    kind: Literal["square"] = "square"


class Address(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(strict=True)
    street: str = pydantic.Field(alias="from")
    since: date
    tags: frozenset[UUID] = frozenset()


class Person(pydantic.BaseModel):
    name: str
    home: Address | None = None
    spends: dict[str, Decimal] = {}


def _unfolded(value: datetime | time) -> bool:
    """Its text says all of it."""
    return not value.fold or value.utcoffset() is not None


#: Annotation -> values that it stands for.
TYPES: dict[str, tuple[Any, st.SearchStrategy[Any]]] = {
    "str": (str, st.text()),
    "int": (int, st.integers(-(2**63), 2**64 - 1)),
    "float": (float, st.floats(allow_nan=False, allow_infinity=False)),
    "bool": (bool, st.booleans()),
    "None": (None, st.none()),
    "dict": (dict, st.dictionaries(st.text(), st.integers(-5, 5))),
    "list": (list, st.lists(st.text())),
    "Any": (Any, st.none() | st.integers(-5, 5) | st.lists(st.text(max_size=3))),
    "UUID": (UUID, st.uuids()),
    "datetime": (
        datetime,
        st.datetimes(
            timezones=st.sampled_from(
                [None, UTC, timezone(timedelta(hours=-3, minutes=-30)), timezone(timedelta(seconds=3208))]
            )
        ).filter(_unfolded),
    ),
    "date": (date, st.dates()),
    "time": (time, st.times(timezones=st.none() | st.just(UTC)).filter(_unfolded)),
    "timedelta": (timedelta, st.timedeltas()),
    "Decimal": (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    "Path": (Path, st.sampled_from([Path("/srv/a b"), Path("ü"), Path(".")])),
    "PurePosixPath": (PurePosixPath, st.just(PurePosixPath("/a/b"))),
    "Enum": (Colour, st.sampled_from(Colour)),
    "StrEnum": (Lane, st.sampled_from(Lane)),
    "IntEnum": (Level, st.sampled_from(Level)),
    "Flag": (Right, st.sampled_from([Right.READ, Right.WRITE, Right.READ | Right.WRITE])),
    "Literal": (Literal["a", 1, None, Lane.HIGH], st.sampled_from(["a", 1, None, Lane.HIGH])),
    "NewType": (Customer, st.text()),
    "Annotated": (Annotated[int, "of something"], st.integers(-5, 5)),
    "a str of its own": (Sku, st.text().map(Sku)),
    "NamedTuple": (Point, st.builds(Point, st.integers(-5, 5), st.floats(-1, 1))),
    "TypedDict": (Options, st.fixed_dictionaries({"lane": st.sampled_from(Lane)}, optional={"note": st.text()})),
    "dataclass": (Line, st.builds(Line, st.text().map(Sku), st.decimals(-5, 5), _hidden=st.none() | st.dates())),
    "dataclass with init=False": (
        Order,
        st.builds(Order, st.uuids(), st.lists(st.builds(Line, st.just(Sku("x")), st.just(Decimal(1))), max_size=2)),
    ),
    "dataclass that holds itself": (
        Tree,
        st.recursive(
            st.builds(Tree, st.text()),
            lambda more: st.builds(Tree, st.text(), st.lists(more, max_size=2), st.none() | more),
            max_leaves=3,
        ),
    ),
    "generic dataclass": (
        Page[UUID],
        st.builds(
            Page, st.lists(st.uuids(), max_size=2), st.none() | st.builds(Page, st.lists(st.uuids(), max_size=2))
        ),
    ),
    "generic dataclass for one type": (Ids, st.builds(Ids, st.lists(st.uuids(), max_size=2), st.none())),
    "generic dataclass that turns its types": (Turned[int, UUID], st.builds(Turned, st.uuids(), st.integers(0, 9))),
    "generic named tuple": (Cell[UUID], st.builds(Cell, st.uuids())),
    "generic typed dict": (Dates, st.fixed_dictionaries({"cells": st.lists(st.dates(), max_size=2), "of": st.text()})),
    "bound type variable": (Round, st.builds(Circle, st.floats(0, 1))),
    "alike dataclasses": (Circle | Square, st.builds(Circle, st.floats(0, 1)) | st.builds(Square, st.floats(0, 1))),
    "pydantic model": (
        Person,
        st.builds(
            Person,
            name=st.text(),
            home=st.none()
            | st.builds(
                lambda street, since, tags: Address.model_validate({"from": street, "since": since, "tags": tags}),
                st.text(),
                st.dates(),
                st.frozensets(st.uuids(), max_size=2),
            ),
            spends=st.dictionaries(st.text(), st.decimals(-5, 5, places=2), max_size=2),
        ),
    ),
    "pydantic's Annotated": (Annotated[int, pydantic.Field(gt=0)], st.integers(1, 5)),
}


def of(outer: Any, *inner: Any) -> Any:
    """``outer[inner]``, made at run time."""
    return outer[inner if len(inner) > 1 else inner[0]]


#: How types stand in each other: the annotation that is made of one, and values made of its values.
NESTED: dict[str, tuple[Any, Any]] = {
    "itself": (lambda kind: kind, lambda values: values),
    "list": (lambda kind: of(list, kind), lambda values: st.lists(values, max_size=3)),
    "Sequence": (lambda kind: of(Sequence, kind), lambda values: st.lists(values, max_size=3)),
    "Iterable": (lambda kind: of(Iterable, kind), lambda values: st.lists(values, max_size=3)),
    "tuple of two": (lambda kind: of(tuple, kind, int), lambda values: st.tuples(values, st.integers(-5, 5))),
    "tuple of many": (lambda kind: of(tuple, kind, ...), lambda values: st.lists(values, max_size=3).map(tuple)),
    "dict": (lambda kind: of(dict, str, kind), lambda values: st.dictionaries(st.text(), values, max_size=3)),
    "Mapping by int": (
        lambda kind: of(Mapping, int, kind),
        lambda values: st.dictionaries(st.integers(), values, max_size=3),
    ),
    "dict by enum": (lambda kind: of(dict, Lane, kind), lambda values: st.dictionaries(st.sampled_from(Lane), values)),
    "dict by UUID": (lambda kind: of(dict, UUID, kind), lambda values: st.dictionaries(st.uuids(), values, max_size=3)),
    "Optional": (lambda kind: kind | None if kind is not None else None, lambda values: values | st.none()),
    "deep": (
        lambda kind: of(dict, str, of(list, of(tuple, kind, ...))),
        lambda values: st.dictionaries(
            st.text(), st.lists(st.lists(values, max_size=2).map(tuple), max_size=2), max_size=2
        ),
    ),
}


@pytest.mark.parametrize("inner", TYPES)
def test_value_round_trips_alone_and_in_every_container(inner: str) -> None:
    """Alone, and in everything that can hold it."""
    annotation, values = TYPES[inner]
    made = {outer: (shape_of(within(annotation)), more(values)) for outer, (within, more) in NESTED.items()}

    @settings(max_examples=20, deadline=None, suppress_health_check=list(HealthCheck))
    @given(st.sampled_from(list(NESTED)).flatmap(lambda outer: st.tuples(st.just(outer), made[outer][1])))
    def law(case: tuple[str, Any]) -> None:
        outer, value = case
        shape = made[outer][0]
        text = codec.encode(value)
        plain = codec.decode(text)
        built = plain if shape is None else shape.build(plain)
        assert built == value
        assert type(built) is type(value) or isinstance(value, int | float)
        # The value that was built goes out as the same text again.
        assert codec.encode(built) == text

    law()


@settings(max_examples=40, deadline=None)
@given(st.sets(st.uuids() | st.text() | st.integers(-(2**63), 2**63) | st.tuples(st.integers(-9, 9))))
def test_set_is_serialized_in_a_stable_order(values: set[Any]) -> None:
    assert codec.encode(values) == codec.encode({*reversed(list(values))}) == codec.encode(frozenset(values))


class Sets(pydantic.BaseModel):
    names: set[str]
    deep: dict[str, list[frozenset[int]]] = {}
    anything: Any = None
    more: Sets | None = None


def test_sets_in_models_are_serialized_in_a_stable_order() -> None:
    names = {"d", "b", "c", "a"}
    value = Sets(names=names, deep={"x": [frozenset({3, 10, 2})]}, anything=[names], more=Sets(names=names))
    ordered = ["a", "b", "c", "d"]
    written = codec.decode(codec.encode(value))
    assert (written["names"], written["deep"], written["anything"]) == (ordered, {"x": [[2, 3, 10]]}, [ordered])
    assert written["more"]["names"] == ordered


@pytest.mark.parametrize("kind", [set, frozenset])
def test_sets_round_trip(kind: Any) -> None:
    shape = shape_of(kind[Point])
    assert shape is not None
    value = kind({Point(2, 0.5), Point(10, 0.5)})
    assert shape.build(codec.decode(codec.encode(value))) == value
    assert codec.encode({10, 9, 2}) == b"[2,9,10]"


#: Annotation, JSON that does not fit, and what the error says of it.
MISFITS: list[tuple[Any, Any, str]] = [
    (int, "one", "expected an integer, got a string"),
    (int, "1", "expected an integer, got a string"),
    (int, True, "expected an integer, got true or false"),
    (int, 1.0, "expected an integer, got a number"),
    (str, None, "expected a string, got null"),
    (float, "1", "expected a number"),
    (bool, 0, "expected true or false"),
    (list[int], [1, "x"], "[1]: expected an integer"),
    (dict[str, list[UUID]], {"a": ["x"]}, "a[0]: the string is not a valid UUID"),
    (dict[int, str], {"x": "y"}, "x: expected a key that contains an integer"),
    (dict[Lane, str], {"x": "y"}, "x: the key is not a value of the enum Lane; expected one of: high, low"),
    (date, "yesterday", "the string is not a valid date"),
    (timedelta, "PT5S", "expected a number of seconds for a timedelta"),
    (timedelta, 1e300, "expected a number of seconds for a timedelta"),
    (Decimal, "NaN", "expected a finite decimal number"),
    (Colour, "blue", 'expected one of "red", [1,2], 0.5'),
    (Level, True, "expected one of 1, 2, got true or false"),
    (Literal["a", 1], True, 'expected one of "a", 1'),
    (tuple[int, str], [1], "expected an array of length 2"),
    (Point, {"x": 1}, "expected an array of x, y for Point"),
    (
        Order,
        {"id": "0" * 32, "lines": [{"sku": "a", "price": "1"}, {"sku": 1, "price": "1"}]},
        ("lines[1].sku: expected a string"),
    ),
    (
        Line,
        {"price": 1},
        "the object for Line is missing sku; it takes sku, price, count (optional), _hidden (optional)",
    ),
    (Line, {"sku": "a", "price": 1, "colour": 1}, "has unknown fields: colour"),
    (Options, {}, "the object for Options is missing lane"),
    (UUID | int, "x", "member of the union: UUID (the string is not a valid UUID), int (expected an integer"),
    (UUID | None, "x", "the string is not a valid UUID"),
    (Circle | Square, {"kind": "square", "radius": 1}, 'union: Circle (kind: expected one of "circle"'),
    (Person, {"name": 1}, "name: Input should be a valid string"),
    (Person, {"name": "a", "home": {"from": "b"}}, "home.since: Field required"),
    (list[Person], [{"name": "a"}, {}], "[1].name: Field required"),
    (Annotated[int, pydantic.Field(gt=0)], 0, "Input should be greater than 0"),
]


@pytest.mark.parametrize("case", range(len(MISFITS)), ids=[f"{one[0]} of {one[1]!r}"[:60] for one in MISFITS])
def test_mismatch_error_names_the_location_but_not_the_value(case: int) -> None:
    annotation, value, said = MISFITS[case]
    shape = shape_of(annotation)
    assert shape is not None
    with pytest.raises(ValueMismatch, match=re.escape(said)) as caught:
        shape.build(value)
    assert "pydantic" not in str(caught.value)


class Opaque:
    """A class that is none of those that have a form in JSON."""


@dataclass
class Holds:
    opaque: Opaque


@dataclass
class Initialised:
    start: InitVar[date]
    year: int = 0

    def __post_init__(self, start: date) -> None:
        self.year = start.year


@pytest.mark.parametrize(
    "kind",
    [
        bytes,
        complex,
        Opaque,
        Holds,
        type,
        type[int],
        memoryview,
        re.Pattern,
        dict[tuple[int], str],
        list[Opaque],
        Literal[b"x"],
    ],
)
@pytest.mark.parametrize(
    "nested",
    [lambda kind: kind, lambda kind: kind | None, lambda kind: of(list, kind), lambda kind: of(dict, str, kind)],
)
def test_building_a_deserializer_for_a_type_that_json_cannot_represent_raises(kind: Any, nested: Any) -> None:
    with pytest.raises(Unbuildable):
        shape_of(nested(kind))


def test_dataclass_initvar_field_is_deserialized() -> None:
    shape = shape_of(Initialised)
    assert shape is not None
    assert shape.build({"start": "2026-11-28"}) == Initialised(date(2026, 1, 1))


def test_exception_in_a_dataclass_constructor_is_raised_as_value_mismatch() -> None:
    @dataclass
    class Leaves:
        n: int

        def __post_init__(self) -> None:
            raise SystemExit("no")

    shape = shape_of(list[Leaves])
    assert shape is not None
    with pytest.raises(ValueMismatch, match=r"\[0\]: SystemExit: no"):
        shape.build([{"n": 1}])


def test_union_members_are_tried_in_order() -> None:
    text = "00000000-0000-0000-0000-000000000001"
    first, second = shape_of(UUID | str), shape_of(str | UUID)
    assert first is not None
    assert second is not None
    assert first.build(text) == UUID(int=1)
    assert second.build(text) == text


def test_functions_with_identical_code_each_deserialize_results_by_their_own_annotation() -> None:
    """Equal lines have equal code, and unions are equal in any order."""
    for kind, meant in ((UUID | str, UUID), (str | UUID, str), ("Thing", UUID), ("Thing", Path)):
        load = FunctionType((lambda: None).__code__, {"Thing": meant}, "load")
        load.__qualname__, load.__annotations__ = "load", {"return": kind}
        shape = returned(load)
        built = str(UUID(int=1)) if shape is None else shape.build(str(UUID(int=1)))
        assert isinstance(built, meant)


# -- what goes out


@dataclass
class Price:
    value: Any


class Wrapped(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    value: Any


#: Ways in which a value can hide.
HIDDEN: dict[str, Any] = {
    "alone": lambda value: value,
    "a list": lambda value: [None, value],
    "a tuple": lambda value: (1, value),
    "a dict": lambda value: {"a": {"b": value}},
    "a dataclass": lambda value: Price(value),
    "dataclasses in a dict": lambda value: {"a": [Price(None), Price(value)]},
    "a model": lambda value: Wrapped(value=value),
    "a model in a dataclass": lambda value: Price(Wrapped(value=[value])),
    "the last of many dataclasses": lambda value: [*map(Price, [None] * 9 + [value])],
    "a list in many dataclasses": lambda value: [*map(Price, [None] * 9 + [[value]])],
    "a named tuple": lambda value: {"p": Point(1, value)},
    "a set": lambda value: {value},
    "an enum": lambda value: Enum("Odd", {"ONE": [value]}).ONE,  # type: ignore[attr-defined]
    "beside a null": lambda value: {"a": None, "b": {"c": [None, value]}},
    "under a key": lambda value: {UUID(int=1): {1: value}},
}


@pytest.mark.parametrize("where", HIDDEN)
@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf, Decimal("NaN"), Decimal("Infinity")], ids=str)
def test_nan_is_rejected_in_any_container(number: Any, where: str) -> None:
    if isinstance(number, Decimal) and "a model" in where:
        pytest.skip("not applicable: Pydantic can serialize this type")
    with pytest.raises(InvalidPayload, match=r"NaN or an infinity|JSON cannot represent (NaN|Infinity)"):
        codec.encode(HIDDEN[where](number))


@pytest.mark.parametrize("where", HIDDEN)
@pytest.mark.parametrize(
    "value",
    [b"x", object(), Opaque, "caf\udce9", "\ud83d", 2**64, (n for n in [1]), 1j],
    ids=lambda v: type(v).__name__,
)
def test_non_json_value_is_rejected_in_any_container(value: Any, where: str) -> None:
    if isinstance(value, bytes | complex | Generator) and "a model" in where:
        pytest.skip("not applicable: Pydantic can serialize this type")
    with pytest.raises(InvalidPayload, match=r"is not JSON: .+ is of type"):
        codec.encode(HIDDEN[where](value))


@pytest.mark.parametrize("where", HIDDEN)
@pytest.mark.parametrize("value", [None, 0, -0.0, "null", "", 1e308], ids=repr)
def test_null_is_not_mistaken_for_nan(value: Any, where: str) -> None:
    codec.encode(HIDDEN[where](value))


def test_encoding_error_names_the_path_of_the_value() -> None:
    with pytest.raises(
        InvalidPayload,
        match=re.escape(
            "the result is not JSON: the value at 'lines[3].price' is of type bytes: convert it to a string"
        ),
    ):
        codec.encode({"lines": [1, 2, 3, Price({"price": b""}).value]}, what="result")


def test_dict_keys_become_strings_and_unsupported_or_colliding_keys_are_rejected() -> None:
    keys = {1: 1, Lane.HIGH: 2, UUID(int=1): 3, date(2026, 1, 2): 4, "a": {Level.TWO: 5}, Sku("b"): 6}
    plain = codec.decode(codec.encode(keys, sort=True))
    assert plain == {
        "1": 1,
        "high": 2,
        "00000000-0000-0000-0000-000000000001": 3,
        "2026-01-02": 4,
        "a": {"2": 5},
        "b": 6,
    }
    for odd in (None, True, 1.5, (1, 2), Opaque):
        with pytest.raises(InvalidPayload, match="its key"):
            codec.encode({"a": {odd: 1}})
    with pytest.raises(InvalidPayload, match="two of its keys become '1'"):
        codec.encode({1: 1, "1": 2})


def test_dataclass_attributes_that_are_not_fields_are_not_serialized() -> None:
    line = Line(Sku("a"), Decimal("1.50"), 2, date(2026, 1, 2))
    object.__setattr__(line, "cached", 5)
    assert codec.encode(line) == b'{"sku":"a","price":"1.50","count":2,"_hidden":"2026-01-02"}'


def test_circular_reference_raises_invalid_payload() -> None:
    tree = Tree("a")
    tree.parent = tree
    endless: list[Any] = []
    endless.append(endless)
    for value in (tree, endless, {"a": endless}, {1: endless}):
        with pytest.raises(InvalidPayload, match="nested"):
            codec.encode(value)


def test_oversized_value_is_rejected_before_it_is_copied() -> None:
    import tracemalloc

    text = "x" * (64 * codec.MAX_BYTES)
    tracemalloc.start()
    with pytest.raises(PayloadTooLarge):
        codec.encode(text)
    assert tracemalloc.get_traced_memory()[1] < codec.MAX_BYTES
    tracemalloc.stop()


@settings(max_examples=60, deadline=None)
@given(st.text(alphabet=st.characters(exclude_categories=())))
def test_encode_and_decode_accept_the_same_strings(text: str) -> None:
    if is_text(text):
        assert codec.decode(codec.encode({text: text})) == {text: text}
    else:
        with pytest.raises(PayloadError):
            codec.encode({"a": text})
        with pytest.raises(PayloadError):
            codec.decode(f'"{text}"')


@pytest.mark.parametrize("digits", ["12345678901234567890123", "-9223372036854775809", "18446744073709551616"])
def test_integer_beyond_64_bits_raises_invalid_payload(digits: str) -> None:
    for text in (digits, f"[{digits}]", f'{{"n":{digits}}}'):
        with pytest.raises(InvalidPayload, match="beyond 64 bits"):
            codec.decode(text)


def test_value_at_the_size_or_depth_limit_can_still_be_encoded_inside_a_record() -> None:
    deep: Any = 0
    for _ in range(codec.MAX_DEPTH):
        deep = [deep]
    wide = "x" * (codec.MAX_BYTES - 2)
    for value in (deep, wide):
        codec.encode(value)
        record = {"what": "done", "result": {"answers": [["agent", value]]}}
        assert codec.decode_record(codec.encode_record(record)) == record
        with pytest.raises(PayloadError):
            codec.encode(record)


def test_encoding_does_not_construct_a_dataclass_again() -> None:
    made, ended = list[str](), list[str]()

    @dataclass
    class Upload:
        path: str

        def __post_init__(self) -> None:
            made.append(self.path)

        def __del__(self) -> None:
            ended.append(self.path)

    @dataclass
    class Mail:
        to: str
        upload: Upload

        def __post_init__(self) -> None:
            self.to = self.to.strip()

    mail = Mail("ann", Upload("a.txt"))
    assert codec.encode(mail) == b'{"to":"ann","upload":{"path":"a.txt"}}'
    assert (made, ended) == (["a.txt"], [])
