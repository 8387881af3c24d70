"""Plain Pydantic models skip the round-trip check, and every other model still gets it."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, PlainSerializer, SecretStr, create_model

from streammesh.errors import InvalidPayload
from streammesh.serialization import codec
from streammesh.serialization.plain_models import is_plain


class Color(Enum):
    RED = "red"


class Line(BaseModel):
    sku: str = Field("a", min_length=1, description="The article")
    quantity: int = Field(1, gt=0)
    price: Decimal = Decimal("1.50")
    weight: float = 0


class GiftLine(Line):
    message: str = "hello"


class Order(BaseModel):
    id: UUID = UUID(int=7)
    placed: datetime = datetime(2026, 1, 2, tzinfo=UTC)
    due: date | None = None
    color: Color = Color.RED
    kind: Literal["new", "used"] = "new"
    paid: bool = False
    lines: list[Line] = Field(default_factory=lambda: [Line()])
    by_name: dict[str, Line] = {}
    notes: dict[str, Any] = {"tags": ["ü", 1, 2.5, None]}
    replaces: Order | None = None


def outcome(value: Any) -> bytes | str:
    try:
        return codec.encode(value)
    except InvalidPayload as error:
        return str(error)


def test_simple_model_skips_the_round_trip_check(monkeypatch: pytest.MonkeyPatch) -> None:
    order = Order(replaces=Order(due=date(2026, 2, 3)), by_name={"a": Line()})
    monkeypatch.delattr(codec, "round_trip_options")
    assert Order.model_validate_json(codec.encode(order)) == order


ODD_VALUES = [
    *(None, True, 0, -1, 2**53 + 1, 2**70, 1.5, float("nan"), "", "text", "\ud800", b"x", Color.RED, SecretStr("x")),
    *(
        Decimal("NaN"),
        Decimal("1E+3"),
        date(2026, 1, 1),
        datetime(2026, 1, 1, tzinfo=UTC).replace(tzinfo=None),
        UUID(int=1),
    ),
    datetime(1900, 1, 1, tzinfo=timezone(timedelta(minutes=19, seconds=32))),
    *(GiftLine(), [GiftLine()], (Line(),), {"a": GiftLine()}, {1: Line()}, {"a": {2, 1}}, {"a": {1: 1, "1": 2}}),
    {"a": float("inf")},
    Line.model_construct(quantity=0),
]


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("kind", [Line, Order])
def test_invalid_field_values_give_the_same_outcome_with_and_without_the_fast_path(
    kind: type[BaseModel], monkeypatch: pytest.MonkeyPatch
) -> None:
    models = [kind().model_copy(update={name: value}) for name in [*kind.model_fields, "other"] for value in ODD_VALUES]
    outcomes = [outcome(model) for model in models]
    assert {type(found) for found in outcomes} == {bytes, str}
    monkeypatch.setattr(codec, "is_plain", lambda _: False)
    assert outcomes == [outcome(model) for model in models]


@pytest.mark.parametrize(
    "field",
    [
        Annotated[str, AfterValidator(str.upper)],
        Annotated[str, PlainSerializer(str.upper)],
        Annotated[str, Field(serialization_alias="other")],
        Annotated[str, Field(exclude=True)],
        Annotated[str, Field(pattern="b")],
        str | int,
    ],
)
def test_model_with_a_possibly_lossy_field_does_not_take_the_fast_path(field: Any) -> None:
    inner: Any = create_model("Inner", name=(field, "a"))
    assert not is_plain(create_model("Outer", inner=(inner, inner()))())


@pytest.mark.parametrize("config", [ConfigDict(extra="allow"), ConfigDict(str_to_upper=True)])
def test_model_with_a_possibly_lossy_config_does_not_take_the_fast_path(config: ConfigDict) -> None:
    assert not is_plain(create_model("Named", __config__=config, name=(str, "a"))())


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("place", [lambda items: items, lambda items: dict(enumerate(items))], ids=["list", "int keys"])
def test_one_odd_model_among_plain_ones_is_tried(place: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    odd = [Order().model_copy(update={name: value}) for name in Order.model_fields for value in ODD_VALUES]
    values = [place([Order(), Line(), model, Order()]) for model in odd]
    outcomes = [*map(outcome, values)]
    monkeypatch.setattr(codec, "is_plain", lambda _: False)
    assert outcomes == [*map(outcome, values)]


def test_aliases_are_plain_unless_two_fields_share_a_key() -> None:
    def model(first: str, second: str) -> Any:
        return create_model("Pair", a=(int, Field(1, alias=first)), b=(int, Field(2, alias=second)))()

    assert is_plain(model("A", "B"))
    assert codec.encode(model("A", "B")) == b'{"A":1,"B":2}'
    assert not is_plain(model("A", "A"))
    assert not is_plain(model("b", "B"))


def test_nan_is_found_in_a_plain_class_inside_a_model_that_is_tried() -> None:
    outer: Any = create_model("Outer", line=(Line, ...), code=(str | int, 1))
    assert "NaN or an infinity at '[1].line.weight'" in str(outcome([Line(), outer(line=Line(weight=float("nan")))]))


def test_models_that_hold_each_other_are_rejected() -> None:
    class Node(BaseModel):
        links: list[Node] = []

    first, second = Node(), Node()
    first.links = second.links = [first, second]
    assert "is not JSON" in str(outcome(first))
