"""Workflows that pass the text of each error that was reworded after release 0.3 to a step.

Release 0.3 recorded the journals in this folder, so do not change these workflows.
"""

import socket
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime, time
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from streammesh import Agent, Debounce, Run, injected
from tests.runs.released_errors.more_mistakes import value_mistakes, workflow_mistakes
from tests.runs.released_errors.rare_mistakes import rare_mistakes

agent = Agent("errors")
#: Two shards, so that a unique key can belong to another shard than the run.
SHARDS = 2


@dataclass
class Line:
    sku: str


@dataclass
class Price:
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


class Shop:
    def sell(self) -> None: ...


@agent.capability("double")
async def double(number: int) -> int:
    return number * 2


@agent.capability("count")
async def count() -> UUID:
    return "many"  # type: ignore[return-value]


@agent.capability("ship")
@agent.capability("send")
async def ship() -> None: ...


@agent.capability("plan")
async def plan(deadline: int) -> None: ...


@agent.votes()
async def first_option(ballot: Any) -> str:
    return ballot.options[0]


@agent.on("poll")
async def poll(message: Any) -> None: ...


@agent.on("broken")
async def broken(message: Any) -> None:
    raise ValueError("no answer")


async def report(text: str) -> str:
    return text


def connect() -> socket.socket: ...
def by_line() -> dict[Line, int]: ...
def listen(connection: socket.socket) -> None: ...
def positional(number: int, /) -> None: ...
def with_resource(line: Line = injected) -> None: ...
def undeclared() -> None: ...


def numbers() -> Iterator[int]:
    yield 1


def wrong_uuid() -> UUID:
    return "seven"  # type: ignore[return-value]


def wrong_line() -> Line:
    return {"name": "book"}  # type: ignore[return-value]


def mistakes(run: Run) -> list[Callable[[], Any]]:
    """Return calls that each raise an error."""
    cycle: list[Any] = []
    cycle.append(cycle)
    key, colors = run.key("stock"), ["red", "blue"]

    def call(**fields: Any) -> Any:
        return run.call("double", **fields)

    def vote(**rules: Any) -> Any:
        return run.vote("Which?", colors, **rules)

    async def declare(handler: Any) -> None:
        run.update("change")(handler)

    async def undo(compensation: Any, *, late: bool = False) -> None:
        async with run.saga() as saga:
            if not late:
                saga.undo(compensation)
        saga.undo(compensation)

    return [
        lambda: call(to="no spaces"),
        lambda: call(priority="urgent"),
        lambda: call(cost=-1),
        lambda: call(key="Acme Corp"),
        lambda: call(deadline="soon"),
        lambda: call(deadline=-1),
        lambda: call(headers=["user"]),
        lambda: call(headers={"run": "7"}),
        lambda: call(headers={"user": 7}),
        lambda: call(headers={"user": "a" * 70_000}),
        lambda: call(unique="a", debounce=1),
        lambda: call(unique=7),
        lambda: call(unique="a", emit_to="run"),
        lambda: call(unique="other"),
        lambda: call(debounce=Debounce(1, collect=True), number=1),
        lambda: call(number=cycle),
        lambda: call(number=datetime(2030, 1, 1, fold=1)),  # noqa: DTZ001
        lambda: call(number=time(7, tzinfo=ZoneInfo("Europe/Berlin"))),
        lambda: call(number=Decimal("NaN")),
        lambda: call(number=b"7"),
        lambda: call(number=object()),
        lambda: call(number=Price(5)),
        lambda: call(number="\ud800"),
        lambda: call(number={(1, 2): 3}),
        lambda: call(number={1: 1, "1": 2}),
        lambda: call(number=[float("nan")]),
        lambda: run.call("double", {"number": 1}, other=2),
        lambda: run.call("No Spaces"),
        lambda: run.call(double, 1, 2),
        lambda: run.call(double, number=1, priority="high"),
        lambda: run.call(double.with_options(speed=1), 1),
        lambda: run.call(double, count=1),
        lambda: run.call(count),
        lambda: run.call(Shop().sell),
        lambda: run.call(undeclared),
        lambda: run.call(ship),
        lambda: run.agents(double.with_options(priority="high")),
        lambda: run.map("double", [{}] * 20_001),
        lambda: run.child("child", id="a/b"),
        lambda: run.child("child", id="a" * 125),
        lambda: run.step(report, "", retries="3"),
        lambda: run.step(report, "", retries=-1),
        lambda: run.step(report, "", at_most_once=1),
        lambda: run.step(report("")),
        lambda: run.step(7),
        lambda: run.step(connect),
        lambda: run.step(by_line),
        lambda: run.step(wrong_uuid),
        lambda: run.step(wrong_line),
        lambda: run.sleep_until(datetime(2030, 1, 1)),  # noqa: DTZ001
        lambda: run.sleep(1e10),
        lambda: run.signal(7),
        lambda: run.signal("\ud800"),
        lambda: run.signal("a" * 2000),
        lambda: run.signal("paid", as_type=socket.socket),
        lambda: run.emit("a" * 2**21),
        lambda: run.ask(""),
        lambda: run.ask("Which?", options="red"),
        lambda: run.ask("Which?", options=["a", "a"]),
        lambda: declare(Shop),
        lambda: declare(numbers),
        lambda: declare(Shop.sell),
        lambda: declare(positional),
        lambda: declare(listen),
        lambda: declare(with_resource),
        lambda: undo(7),
        lambda: undo("double", late=True),
        lambda: run.redis("SET"),
        lambda: run.redis(("GET", key)),
        lambda: run.redis(("SET", "stock", 1)),
        lambda: run.redis(("RPUSH", key, *range(5000))),
        lambda: run.redis(("SET", key, "a" * 2**21)),
        lambda: run.redis(("SET", key, None)),
        lambda: run.redis(("SET", key, float("nan"))),
        lambda: run.redis(("SET", key, "\ud800")),
        lambda: run.vote("", colors),
        lambda: run.vote("Which?", ["red"]),
        lambda: run.vote("Which?", ["red", "red"]),
        lambda: vote(quorum=9),
        lambda: vote(threshold=0.7),
        lambda: vote(method="supermajority", threshold=0.5),
        lambda: vote(tie="coin"),
        lambda: vote(barred=["red"]),
        lambda: vote(barred={"ann": ["green"]}),
        lambda: run.collect("poll", at_least=3, expected=2),
        lambda: run.collect("poll", at_least=3),
        lambda: run.auction("double", score=len),
        lambda: run.auction("double", score=7),
        lambda: run.auction("double", score={"luck": 1}),
    ]


@agent.workflow("caught")
async def caught(run: Run) -> None:
    await report_errors(run, mistakes(run))


@agent.workflow("caught-more")
async def caught_more(run: Run) -> None:
    await report_errors(run, [*value_mistakes(run), *workflow_mistakes(run)])


@agent.workflow("caught-rare")
async def caught_rare(run: Run) -> None:
    await report_errors(run, rare_mistakes(run))


@agent.workflow("caught-payloads")
async def caught_payloads(run: Run) -> None:
    async def undo_with_two_payloads() -> None:
        async with run.saga() as saga:
            saga.undo("double", 1, 2)

    await report_errors(run, [undo_with_two_payloads, lambda: run.auction(plan, deadline=5)])


async def report_errors(run: Run, calls: list[Callable[[], Any]]) -> None:
    """Pass the text of each error to a step, and stay open."""
    for number, mistake in enumerate(calls):
        try:
            await mistake()
        except Exception as error:
            await run.step(report, str(error))
        else:
            raise AssertionError(f"mistake {number} raised no error")
    await run.signal("finish")


@agent.workflow("uncaught")
async def uncaught(run: Run) -> None:
    await run.step(connect)
