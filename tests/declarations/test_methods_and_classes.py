"""Handlers and values from real applications: methods, partials, subclasses, enums and third-party types."""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from email.message import Message
from enum import Enum
from errno import ENOENT
from functools import lru_cache, partial
from typing import Annotated, Any, Literal, NotRequired, Protocol, Self, cast
from urllib.error import HTTPError

import pytest
import typing_extensions
from pydantic import BaseModel, BeforeValidator, PlainSerializer

from streammesh import Agent, Ballot, Load, Mesh, Reject, Run, Work, injected
from streammesh.declarations import signature
from streammesh.errors import (
    ConfigError,
    InvalidPayload,
    InvalidVote,
    PayloadConflict,
    RunFailed,
    TaskDead,
    TaskFailed,
    UpdateFailed,
)
from streammesh.testing import working
from tests.support.library import reaches

pytestmark = [pytest.mark.anyio, pytest.mark.sharded]


class Shape(BaseModel):
    name: str


class Circle(Shape):
    radius: float


@dataclass
class Drawing:
    shape: Shape


class Line(typing_extensions.TypedDict):
    item: str


@dataclass
class Money:
    cents: int

    @classmethod
    def read(cls, text: str) -> Self:
        return cls(int(text))

    def plus(self, others: list[Self], line: Line) -> str:
        return f"{line['item']}: {self.cents + sum(one.cents for one in others)}"


class Database:
    name = "primary"


class Replica(Database):
    name = "replica"


class Named(Protocol):
    name: str


async def pack(order: int, db: Database) -> str:
    return f"{order} by {db.name}"


async def test_methods_and_partials_can_be_handlers(mesh: Mesh) -> None:
    agent = Agent("shop")
    plus: Any = agent.capability("plus")(Money(1).plus)
    agent.capability("pack")(partial(pack, db=Database()))

    @agent.workflow("read")
    async def read(run: Run) -> int:
        return (await run.step(Money.read, "5")).cents

    async with working(mesh, agent):
        assert await mesh.call("plus", others=[{"cents": 2}], line={"item": "pen"}, timeout=10) == "pen: 3"
        assert await mesh.call("pack", order=17, timeout=10) == "17 by primary"
        assert await (await mesh.start("read")).result(10) == 5
    with pytest.raises(ConfigError, match=r"cannot call the bound method Money\.plus directly"):
        await mesh.call(plus, others=[])


async def test_subclass_instance_is_rejected_if_it_would_be_deserialized_as_its_base_class(
    mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    # Another variant of this test may have used up the warnings.
    signature._warn_once.cache_clear()
    agent, circle = Agent("shop"), Circle(name="c", radius=2.5)

    @agent.capability("draw")
    async def draw(shapes: list[Shape], drawing: Drawing | None = None) -> int:
        return len(shapes)

    @agent.capability("make")
    async def make() -> Shape:
        return circle

    @agent.workflow("build")
    async def build(run: Run) -> list[Shape]:
        return [circle]

    def sketch() -> Drawing:
        return Drawing(circle)

    @agent.workflow("step")
    async def step(run: Run) -> None:
        await run.step(sketch)

    async with working(mesh, agent):
        assert await mesh.call(draw, [Shape(name="s")], Drawing(Shape(name="s"))) == 1
        circles: list[Shape] = [circle]
        for shapes, drawing in ((circles, None), ([], Drawing(circle))):
            with pytest.raises(InvalidPayload, match="this Circle would be deserialized as Shape"):
                await mesh.call(draw, shapes, drawing)
        with pytest.raises(RunFailed, match="this Circle would be deserialized as Shape"):
            await (await mesh.start("step")).result(10)
        # The work is done: callers by name get all of its result, and the log names what the others miss.
        assert await mesh.call("make", timeout=10) == {"name": "c", "radius": 2.5}
        assert await (await mesh.start("build")).result(10) == [{"name": "c", "radius": 2.5}]
        assert (
            caplog.text.count("returns a different class than it declares: this Circle would be deserialized as Shape")
            == 2
        )


German = Annotated[
    Decimal,
    BeforeValidator(lambda text: str(text).replace(".", "").replace(",", ".")),
    PlainSerializer(lambda amount: str(amount).replace(".", ",")),
]


async def test_custom_serializer_is_applied_to_results_and_lossy_round_trips_are_rejected(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.capability("pay")
    async def pay(amounts: list[German]) -> str:
        return str(sum(amounts))

    @agent.capability("prices")
    def prices() -> list[German]:
        return [Decimal("12.50")]

    @agent.capability("shown")
    def shown() -> Annotated[Decimal, PlainSerializer(lambda amount: f"${amount}")]:
        return Decimal("1.50")

    @agent.workflow("ask")
    async def ask(run: Run) -> German:
        return (await run.step(prices))[0] + (await run.call(prices))[0]

    def rounded() -> Annotated[Decimal, BeforeValidator(lambda text: round(Decimal(text))), PlainSerializer(str)]:
        return Decimal("12.50")

    @agent.workflow("lose")
    async def lose(run: Run) -> None:
        await run.step(rounded)

    async with working(mesh, agent):
        with pytest.raises(RunFailed, match="this Decimal would be deserialized as a different"):
            await (await mesh.start(lose)).result(10)
        assert await mesh.call("pay", amounts=["12,50"], timeout=10) == "12.50"
        with pytest.raises(InvalidPayload, match="this Decimal would be deserialized as a different"):
            await mesh.call(pay, [Decimal("12.50")])
        assert await mesh.call("prices", timeout=10) == ["12,50"]
        assert await mesh.call(shown) == Decimal("1.50")
        assert await mesh.call(prices) == [Decimal("12.50")]
        assert await (await mesh.start(ask)).result(10) == Decimal("25.00")


async def test_custom_serializer_is_applied_once_to_a_generator_result(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.capability("prices")
    async def prices() -> AsyncIterator[German]:
        yield Decimal("12.50")
        yield Decimal("0.99")

    @agent.capability("spans")
    def spans() -> Iterator[Annotated[float, PlainSerializer(lambda s: s * 1000), BeforeValidator(lambda s: s / 1000)]]:
        yield 1.5

    agent.capability("longest", result=lambda parts: str(max(parts)))(partial(spans))
    async with working(mesh, agent):
        assert await mesh.call(prices) == [Decimal("12.50"), Decimal("0.99")]
        assert (await mesh.call(spans), await mesh.call("spans"), await mesh.call("longest")) == ([1.5], [1500], "1.5")


async def test_bulk_calls_and_continue_as_new_reject_a_subclass_that_would_lose_fields(mesh: Mesh) -> None:
    agent = Agent("shop")
    good: dict[str, Any] = {"shapes": {"a": [None, Shape(name="s")]}}
    bad: dict[str, Any] = {"shapes": {"a": [None, Circle(name="c", radius=2.5)]}}

    @agent.capability("draw")
    async def draw(shapes: dict[str, list[Shape | None]]) -> int:
        return len(shapes)

    @agent.workflow("many")
    async def many(run: Run) -> None:
        await run.map(draw, [good, bad])

    @agent.workflow("again")
    async def again(run: Run, shapes: dict[str, list[Shape | None]] | None = None) -> None:
        if shapes is None:
            run.continue_as_new(**bad)

    async with working(mesh, agent):
        assert [one async for one in mesh.map(draw, iter([good, good]))] == [1, 1]
        for payloads in (list, iter):
            with pytest.raises(InvalidPayload, match=r"payload at index 1.*this Circle would be deserialized as Shape"):
                await mesh.enqueue_many(draw, payloads([good, bad]))
            results = mesh.map(draw, payloads([good, bad]))
            assert await anext(results) == 1
            with pytest.raises(InvalidPayload, match="this Circle would be deserialized as Shape"):
                await anext(results)
        for name in ("many", "again"):
            with pytest.raises(RunFailed, match="this Circle would be deserialized as Shape"):
                await (await mesh.start(name)).result(30)
        # The good ones of the client's calls, and none of the runs.
        assert len(await mesh.tasks(capability="draw")) == 6


async def test_payload_dict_order_is_preserved_but_ignored_for_duplicate_detection(mesh: Mesh) -> None:
    agent, columns = Agent("shop"), OrderedDict(name=1, first=2, born=3)

    @agent.capability("export")
    async def export(columns: dict[str, int], title: str) -> str:
        return ";".join(columns)

    async with working(mesh, agent):
        assert await mesh.call("export", columns=columns, title="", id="e", timeout=30) == "name;first;born"
        again = await mesh.enqueue("export", title="", columns=dict(reversed(columns.items())), id="e")
        assert not again.created
        (conflict,) = await mesh.enqueue_many("export", [{"columns": {"name": True}, "title": ""}], ids=["e"])
        assert isinstance(conflict, PayloadConflict)


async def test_handlers_and_middleware_receive_the_lifespan_resource_that_best_matches_the_type(mesh: Mesh) -> None:
    agent, around = Agent("shop"), []

    @agent.lifespan
    @asynccontextmanager
    async def replica(mesh: Any) -> AsyncIterator[Replica]:
        yield Replica()

    @agent.lifespan
    async def primary() -> AsyncIterator[Database]:
        yield Database()

    async def session(work: Work, db: Database = injected) -> AsyncIterator[None]:
        around.append(db.name)
        yield

    agent.around(session)

    @agent.capability("write")
    async def write(db: Database = injected, any_of_them: Named = injected) -> str:
        return f"{db.name} {any_of_them.name}"

    async with working(mesh, agent):
        assert await mesh.call("write", timeout=10) == "primary replica"
    assert around == ["primary"]


class Breaker:
    def __init__(self) -> None:
        self.failures = 0

    def failed(self) -> int:
        self.failures += 1
        return self.failures


BREAKERS = {"bank": Breaker()}


@lru_cache
def the_breaker() -> Breaker:
    return Breaker()


def found(prices: dict[Breaker, int], known: set[Breaker], one: Breaker) -> list[Any]:
    return [prices.get(one), one in known]


async def test_objects_shared_between_step_arguments_are_still_shared_after_copying(mesh: Mesh) -> None:
    """Copies are found in the copies of what holds them; what a module keeps is no copy."""
    BREAKERS["bank"].failures = the_breaker().failures = 0
    agent = Agent("shop")

    @agent.workflow("steps")
    async def steps(run: Run) -> list[Any]:
        one = Breaker()
        lasting = [await run.step(kept.failed) for kept in (BREAKERS["bank"], the_breaker()) for _ in range(2)]
        return [*lasting, *await run.step(found, {one: 5}, {one}, one)]

    async with working(mesh, agent):
        assert await (await mesh.start("steps")).result(10) == [1, 2, 1, 2, 5, True]


class Title(Enum):
    MOON = "Moon"


async def test_voter_can_return_an_enum_member(mesh: Mesh) -> None:
    agent = Agent("judge")

    @agent.votes("taste")
    async def judge(ballot: Ballot) -> Title:
        return Title.MOON

    async with working(mesh, agent):
        assert (await mesh.vote("Which?", ["Moon", "Rain"], topic="taste", deadline=10)).winner == "Moon"


async def test_invalid_workflow_or_can_handle_declaration_raises_config_error(mesh: Mesh) -> None:
    agent = Agent("shop")

    async def digest(texts: list[str]) -> int:
        return len(texts)

    with pytest.raises(ConfigError, match=r"its first parameter must be the Run, as in async def digest\(run: Run"):
        agent.workflow("digest")(digest)  # type: ignore[arg-type]

    @agent.capability("draw")
    async def draw() -> None: ...

    @agent.can_handle("drwa")
    def willing(payload: dict[str, Any], load: Load) -> bool:
        return True

    with pytest.raises(ConfigError, match=r"can_handle\('drwa'\) but no such capability; its capabilities are: draw"):
        await agent.serve(mesh)


async def test_workflow_log_lines_and_update_handler_errors_are_not_logged_again_on_replay(
    mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    agent, prices = Agent("shop"), dict[str, int]()

    @agent.workflow("basket")
    async def basket(run: Run) -> None:
        logging.getLogger("shop").warning("the order has come")

        @run.update("add")
        async def add(item: str) -> int:
            return prices[item]

        for _ in range(2):
            await run.signal("go")

    async with working(mesh, agent):
        run = await mesh.start("basket")
        with pytest.raises(UpdateFailed, match="KeyError"):
            await run.update("add", item="lamp", timeout=10)
        for _ in range(2):
            await reaches(run, "parked")
            await run.signal("go")
        await run.result(10)
    said = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert [line for line in said if "the order has come" in line] == ["the order has come"]
    assert len([line for line in said if "the update 'add' failed: KeyError: 'lamp'" in line]) == 1


async def test_saga_compensation_accepts_a_payload_field_named_step(mesh: Mesh) -> None:
    agent, released = Agent("shop"), list[int]()

    @agent.capability("release")
    async def release(step: int) -> None:
        released.append(step)

    @agent.workflow("buy")
    async def buy(run: Run) -> None:
        async with run.saga() as saga:
            saga.undo("release", step=3)
            raise ValueError("no pens left")

    async with working(mesh, agent):
        with pytest.raises(RunFailed):
            await (await mesh.start("buy")).result(10)
    assert released == [3]


class Missing(Reject):
    """An answer for programs."""


def refuse(how: str) -> None:
    if how == "missing":
        raise Missing("no pens left")
    if how == "frozen":
        raise Frozen(429)
    raise HTTPError("http://a", 503, "Service Unavailable", Message(), None) if how == "http" else Late(2.5, b"raw")


@dataclass(frozen=True)
class Frozen(Exception):
    code: int


class Late(OSError):
    def __init__(self, wait: float, said: bytes) -> None:
        super().__init__(ENOENT, "not there", "a.txt")
        self.wait, self.said, self.lock = wait, said, threading.Lock()


@pytest.mark.parametrize("isolation", ["thread", "process"])
async def test_errors_from_a_worker_process_keep_their_type_and_attributes(
    mesh: Mesh, isolation: Literal["thread", "process"]
) -> None:
    agent, seen = Agent("shop"), list[Any]()

    @agent.around
    async def look(work: Work) -> AsyncIterator[None]:
        try:
            yield
        except HTTPError as error:
            seen.append((error.code, error.reason))
            if isolation == "thread":
                # Python 3.14 warns of one that is left open.
                error.close()
            raise
        except Late as error:
            seen.append((error.errno, error.filename, error.wait, error.said))
            raise

    agent.capability("refuse", isolation=isolation, timeout=30)(refuse)
    async with working(mesh, agent):
        with pytest.raises(TaskFailed, match=r"^no pens left$") as rejected:
            await mesh.call("refuse", how="missing", timeout=30)
        assert rejected.value.error_type == "Missing"
        for how, kind in (("http", "HTTPError"), ("late", "Late")):
            with pytest.raises(TaskDead) as dead:
                await mesh.call("refuse", how=how, timeout=30)
            assert dead.value.error_type == kind
    assert seen == [(503, "Service Unavailable"), (ENOENT, "a.txt", 2.5, b"raw")]


async def test_frozen_exception_propagates_through_middleware_and_sagas(mesh: Mesh) -> None:
    agent = Agent("shop")
    agent.capability("refuse")(refuse)

    @agent.around
    async def look(work: Work) -> AsyncIterator[None]:
        yield

    @agent.workflow("buy")
    async def buy(run: Run) -> None:
        with pytest.raises(Frozen):
            async with run.saga():
                refuse("frozen")

    async with working(mesh, agent):
        with pytest.raises(TaskDead, match="Frozen: 429"):
            await mesh.call("refuse", how="frozen", timeout=30)
        await (await mesh.start("buy")).result(30)


async def test_run_failure_reports_the_root_error_of_deeply_nested_exception_groups(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.workflow("pipeline")
    async def pipeline(run: Run) -> None:
        errors: list[Exception] = [ValueError("the source is missing")]
        for _ in range(40):
            errors = [ExceptionGroup("dependencies failed", errors) for _ in range(4)]
        raise errors[0]

    async with working(mesh, agent):
        with pytest.raises(RunFailed, match="the source is missing") as failed:
            await (await mesh.start("pipeline")).result(30)
        assert "in pipeline" in failed.value.detail


async def test_frozen_exception_propagates_from_a_worker_process(mesh: Mesh) -> None:
    agent = Agent("shop")
    agent.capability("refuse", isolation="process", timeout=30)(refuse)
    async with working(mesh, agent):
        with pytest.raises(TaskDead) as dead:
            await mesh.call("refuse", how="frozen", timeout=30)
        assert dead.value.error_type == "Frozen"


def highest(bids: list[Decimal]) -> Money:
    return Money(int(max(bids)))


async def test_values_yielded_by_a_generator_handler_keep_their_declared_types_in_the_result(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.capability("highest", result=highest)
    async def bids() -> AsyncIterator[Decimal]:
        for bid in (9, 10):
            yield Decimal(bid)

    @agent.capability("days")
    def days() -> Iterator[date]:
        yield date(2026, 12, 20)

    async with working(mesh, agent):
        assert await mesh.call(bids) == Money(10)
        assert await mesh.call(days) == [date(2026, 12, 20)]


Day = typing_extensions.TypeAliasType("Day", date)


class Stock(typing_extensions.TypedDict):
    counts: typing_extensions.ReadOnly[dict[Day, int]]
    since: typing_extensions.ReadOnly[NotRequired[date]]


async def test_typed_dict_with_read_only_fields_and_aliased_dict_keys_is_deserialized(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.capability("years")
    async def years(stock: Stock) -> list[int]:
        return [day.year for day in stock["counts"]]

    async with working(mesh, agent):
        assert await mesh.call("years", stock={"counts": {"2026-01-02": 1}}, timeout=10) == [2026]


async def test_non_list_voters_raise_invalid_vote_in_a_workflow(mesh: Mesh) -> None:
    agent, five = Agent("shop"), cast(Any, 5)

    @agent.workflow("asks")
    async def asks(run: Run) -> None:
        with pytest.raises(InvalidVote, match="voters=5"):
            await run.vote("which?", ["a", "b"], voters=five)
        with pytest.raises(InvalidVote, match="to=5"):
            await run.collect("price", to=five)

    async with working(mesh, agent):
        await (await mesh.start(asks)).result(10)
