"""If the sender knows the annotation, a value that would change in transit is rejected."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, time
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from pathlib import Path
from typing import Any, Final, NamedTuple, Self
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, HttpUrl

from streammesh import Agent, Mesh, Run, injected
from streammesh.declarations import signature
from streammesh.errors import InvalidPayload, RunFailed
from streammesh.testing import working
from tests.support.eventually import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.sharded]

Tier = Enum("Tier", "GOLD")
Size = Enum("Size", "SMALL LARGE")
Warn = IntEnum("Warn", "SLOW")
Fatal = IntEnum("Fatal", "DISK")
Order = StrEnum("Order", "OPEN")
Payment = StrEnum("Payment", "OPEN")


class Point(NamedTuple):
    x: int
    y: int


class Span(NamedTuple):
    start: int
    end: int


class Price(Point):
    def __new__(cls, x: int, y: int) -> Self:
        return super().__new__(cls, x * 100, y)


class Cents(int):
    def __new__(cls, euros: float) -> Self:
        return super().__new__(cls, round(euros * 100))


class Length(float):
    def __new__(cls, value: float, unit: str = "m") -> Self:
        made = super().__new__(cls, value)
        vars(made)["unit"] = unit
        return made


class Lower(str):
    def __new__(cls, text: str) -> Self:
        return super().__new__(cls, text.lower())


@dataclass
class Hours:
    begin: time


class Opening(BaseModel):
    hours: list[Hours] = []
    at: time = time(9)
    extra: Any = None


@dataclass
class Row(dict[str, int]):
    count: int


@dataclass
class Dated:
    day: Final[date]
    note: Any


Dated.__annotations__["note"] = "unknown.Note"
NINE = time(9, tzinfo=ZoneInfo("Europe/Berlin"))
REFUSED = {
    "zone-in-a-model": (Opening, Opening(at=NINE), "at would lose its time zone"),
    "zone-deeper": (Opening, Opening(hours=[Hours(NINE)]), "would lose its time zone"),
    "zone-in-any": (Opening, Opening(extra=[NINE]), "would lose its time zone"),
    "nan-in-any": (Opening, Opening(extra={"a": Decimal("NaN")}), "is NaN, which JSON cannot represent"),
    "enums": (Tier | Size, Size.SMALL, "this Size would be deserialized as Tier"),
    "numbered-enums": (Warn | Fatal, Fatal.DISK, "this Fatal would be deserialized as Warn"),
    "named-tuples": (list[Point | Span], [Span(1, 2)], "this Span would be deserialized as Point"),
    "url": (Path | HttpUrl, HttpUrl("https://a.example/x"), "would be deserialized as PosixPath"),
    "id": (Path | UUID, UUID(int=1), "this UUID would be deserialized as PosixPath"),
    "decimal": (date | Decimal, Decimal(20240102), "this Decimal would be deserialized as date"),
    "new-tuple": (Price | None, Price(1, 2), "its constructor runs again"),
    "new-number": (dict[str, Cents], {"a": Cents(1.5)}, "its constructor runs again"),
    "attribute": (Length, Length(2, "km"), "its constructor runs again"),
}
PASSED = {
    "time-in-a-model": (Opening, Opening(at=time(8)), Opening(at=time(8))),
    "dataclass-and-dict": (Row, Row(3), Row(3)),
    "final-beside-unknown": (Dated, Dated(date(2024, 1, 2), ""), Dated(date(2024, 1, 2), "")),
    "enum": (Tier | Size, Size.LARGE, Size.LARGE),
    "equal-texts": (Order | Payment, Payment.OPEN, Order.OPEN),
    "plain-tuple": (Point | tuple, (1, 2), Point(1, 2)),
    "abstract": (Sequence | Mapping, (1, 2), [1, 2]),
    "path-as-text": (str | Path | UUID, Path("a"), "a"),
    "digits": (date | time | str, "1030", "1030"),
    "more-digits": (date | str, "20240102", "20240102"),
    "date": (date | Decimal | str, date(2024, 1, 2), date(2024, 1, 2)),
    "same-again": (Lower, Lower("A"), Lower("a")),
    "default-attribute": (Length, Length(2), Length(2)),
    "not-looked-at": (Any, Price(1, 2), [100, 2]),
}


def shop(annotation: Any, value: Any, got: list[Any]) -> tuple[Agent, Any]:
    """An agent whose capability takes the annotation, and whose workflow has a step that returns the value."""
    agent = Agent("shop")

    async def take(it: Any) -> None:
        got.append(it)

    def give() -> Any:
        return value

    take.__annotations__["it"] = give.__annotations__["return"] = annotation

    @agent.workflow("steps")
    async def steps(run: Run) -> None:
        got.append(await run.step(give))

    return agent, agent.capability("take")(take)


@pytest.mark.parametrize(("annotation", "value", "said"), REFUSED.values(), ids=REFUSED)
async def test_value_that_would_change_in_transit_is_rejected(
    mesh: Mesh, annotation: Any, value: Any, said: str
) -> None:
    agent, take = shop(annotation, value, [])
    async with working(mesh, agent):
        with pytest.raises(InvalidPayload, match=said):
            await mesh.call(take, value)
        with pytest.raises(RunFailed, match=said):
            await (await mesh.start("steps")).result(10)


@pytest.mark.parametrize(("annotation", "value", "arrives"), PASSED.values(), ids=PASSED)
async def test_lossless_values_arrive_with_the_expected_type(
    mesh: Mesh, annotation: Any, value: Any, arrives: Any
) -> None:
    got: list[Any] = []
    agent, take = shop(annotation, value, got)
    async with working(mesh, agent):
        await mesh.call(take, value)
        await (await mesh.start("steps")).result(10)
    assert [(type(one), one) for one in got] == [(type(arrives), arrives)] * 2


@dataclass
class Parcel:
    weight: Decimal
    due: Any


Parcel.__annotations__["due"] = "unknown.Day"


async def test_warning_is_logged_if_an_unusable_annotation_leaves_a_result_or_signal_as_plain_json(
    mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("shop")
    # Each is said once in a process.
    signature._warn_once.cache_clear()
    signature._warn_unresolved.cache_clear()

    @agent.capability("count-words")
    def count() -> tuple[Decimal, Counter[str]]:
        return Decimal(1), Counter("a")

    def pack() -> Parcel:
        return Parcel(Decimal(1), "today")

    @agent.workflow("ships")
    async def ships(run: Run) -> None:
        await run.call(count)
        await run.step(pack)
        await run.signal("sent", as_type=Parcel)

    async with working(mesh, agent):
        run = await mesh.start(ships)
        await run.signal("sent", pack())
        await run.result(30)
    assert "the whole result of count-words arrives as plain JSON, because" in caplog.text
    assert "function 'pack': the annotation Parcel.due: unknown.Day" in caplog.text
    assert "signal 'sent': the annotation Parcel.due: unknown.Day" in caplog.text


@dataclass
class Said:
    text: str | None


@dataclass
class Thought:
    text: str


Rights = Flag("Rights", "READ WRITE")


async def test_warning_is_logged_if_a_streamed_value_would_be_deserialized_as_another_class(
    mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("shop")
    signature._warn_once.cache_clear()

    @agent.capability("speak")
    async def speak() -> AsyncIterator[Said | Thought]:
        yield Said("a")
        yield Thought("b")

    async with working(mesh, agent):
        await mesh.call(speak)
    assert "this Thought would be deserialized as Said" in caplog.text


async def test_workflow_gets_typed_values_from_a_class_used_as_a_step_and_from_a_flag_enum_answer(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.workflow("grants")
    async def grants(run: Run) -> list[Any]:
        said = await run.step(Said, "Which rights?")
        return [said.text, await run.ask(str(said.text), schema=Rights) is Rights(3)]

    async with working(mesh, agent):
        run = await mesh.start(grants)
        (question,) = await eventually(mesh.inbox.questions)
        await mesh.inbox.answer(question.id, 3)
        assert await run.result(10) == ["Which rights?", True]


async def test_lifespan_dict_is_not_injected_into_a_payload_parameter(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.lifespan
    async def opened() -> AsyncIterator[dict[str, Any]]:
        yield {"pool": 1}

    @agent.lifespan
    async def connected() -> AsyncIterator[dict[str, Mesh]]:
        yield {"main": mesh}

    @agent.capability("both")
    async def both(order: dict[str, Any], clients: dict[str, Mesh], state: dict[str, Any] = injected) -> list[Any]:
        assert clients == {"main": mesh}
        return [order, state]

    async with working(mesh, agent):
        assert await mesh.call("both", order={"item": 2}) == [{"item": 2}, {"pool": 1}]


@pytest.mark.parametrize("option", [{"unique": "a"}, {"debounce": 0.01}], ids=str)
async def test_run_map_with_unique_or_debounce_raises_config_error(mesh: Mesh, option: dict[str, Any]) -> None:
    agent, take = shop(int, 1, [])

    @agent.workflow("maps")
    async def maps(run: Run) -> None:
        await run.map(take.with_options(**option), [{"it": 1}, {"it": 2}])

    async with working(mesh, agent):
        with pytest.raises(RunFailed, match=f"ConfigError.*{next(iter(option))}"):
            await (await mesh.start(maps)).result(10)
