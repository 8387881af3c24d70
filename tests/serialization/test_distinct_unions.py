"""A union whose members cannot be told apart in JSON is rejected at declaration."""

from collections.abc import Callable
from dataclasses import field, make_dataclass
from decimal import Decimal
from typing import Any, Literal, TypedDict

import pydantic
import pytest

from streammesh import Agent, Mesh, Run
from streammesh.declarations.signature import written
from streammesh.errors import ConfigError
from streammesh.serialization.value_builders import shape_of
from streammesh.testing import working

Fields = dict[str, tuple[Any, Any]]
BY: Fields = {"by": (str, ...)}


def as_dataclass(name: str, fields: Fields) -> Any:
    made = [(key, kind) if one is ... else (key, kind, field(default=one)) for key, (kind, one) in fields.items()]
    return make_dataclass(name, made)


def as_model(name: str, fields: dict[str, Any]) -> Any:
    return pydantic.create_model(name, **fields)


def declare(place: str, annotation: Any) -> None:
    async def function(run: Run, it: Any = None) -> Any: ...

    async def handler(it: Any = None) -> Any: ...

    kind, _, name = place.partition(" ")
    chosen = function if kind == "workflow" else handler
    chosen.__annotations__[name] = annotation
    getattr(Agent("shop"), kind)("decide")(chosen)


makers = pytest.mark.parametrize("make", [as_dataclass, as_model])
places = pytest.mark.parametrize("place", ["capability it", "capability return", "workflow it", "workflow return"])
ALIKE: dict[str, tuple[Fields, Fields]] = {
    "same": (BY, BY),
    "empty": ({}, {}),
    "fewer": (BY | {"note": (str, "")}, BY),
    "defaults": ({"kind": (str, "yes")}, {"kind": (str, "no")}),
}
DISTINCT: dict[str, tuple[Fields, Fields]] = {
    "literal": ({"kind": (Literal["yes"], "yes")}, {"kind": (Literal["no"], "no")}),
    "more": (BY, BY | {"why": (str, "")}),
    "required": (BY | {"note": (str, ...)}, BY),
    "types": (BY, {"by": (int, ...)}),
}


@makers
@places
@pytest.mark.parametrize("case", ALIKE)
def test_union_of_classes_with_identical_json_raises_config_error(
    make: Callable[[str, Fields], Any], place: str, case: str
) -> None:
    first, other = map(make, ("Approved", "Declined"), ALIKE[case])
    with pytest.raises(ConfigError, match="Declined has the same JSON as Approved"):
        declare(place, make_dataclass("Report", [("events", list[first | other | None])]))  # type: ignore[valid-type]


@makers
@places
@pytest.mark.parametrize("case", DISTINCT)
def test_union_of_distinguishable_classes_is_accepted(
    make: Callable[[str, Fields], Any], place: str, case: str
) -> None:
    first, other = map(make, ("Approved", "Declined"), DISTINCT[case])
    declare(place, first | other)


def test_union_of_classes_with_identical_fields_is_accepted_if_one_has_custom_validation() -> None:
    picky = make_dataclass("Approved", [("by", str)], namespace={"__post_init__": lambda self: None})
    validators: Any = {"known": pydantic.field_validator("by")(lambda value: value)}
    model = pydantic.create_model("Approved", by=(str, ...), __validators__=validators)
    declare("capability it", picky | as_dataclass("Declined", BY))
    declare("capability it", model | as_model("Declined", BY))


async def test_ambiguous_signal_union_logs_a_warning(
    url: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    agent, answer = Agent("shop"), as_dataclass("Yes", BY) | as_dataclass("No", BY)

    @agent.workflow("decide")
    async def decide(run: Run) -> str:
        return type(await run.signal("answer", as_type=answer)).__name__

    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        run = await mesh.start("decide")
        await run.signal("answer", {"by": "ada"})
        assert await run.result(timeout=20) == "Yes"
    assert "the payload of signal 'answer': No has the same JSON as Yes" in caplog.text


class Item(TypedDict):
    name: str


class Priced(TypedDict):
    name: str
    price: Decimal


@pytest.mark.parametrize("union", [Item | Priced, Priced | Item, Item | int | Priced | None])
def test_typed_dict_union_deserializes_as_the_member_that_declares_all_given_keys(union: Any) -> None:
    shape = shape_of(union)
    assert shape is not None
    assert shape.build({"name": "pen", "price": "1.10"}) == {"name": "pen", "price": Decimal("1.10")}
    for other in ({"name": "pen"}, {"name": "pen", "price": "free"}, {"name": "pen", "colour": "red"}):
        assert shape.build(other) == other


def test_decimal_is_not_rounded_to_fit_another_union_member() -> None:
    def either() -> list[float] | list[Decimal]:
        return [Decimal("0.12345678901234567890")]

    def both() -> tuple[float, Decimal] | None: ...

    def other() -> list[float] | dict[str, Decimal] | None: ...

    assert written(other, [Decimal("1.5")]) == b"[1.5]"
    assert written(either, either()) == b'["0.12345678901234567890"]'
    assert written(both, (Decimal("1.5"), Decimal("1.5"))) == b'[1.5,"1.5"]'
