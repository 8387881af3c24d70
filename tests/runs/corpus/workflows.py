"""The workflows behind the recorded journals. They use only the public API. Add workflows, but never change one."""

import asyncio
import contextlib
import enum
import socket
import threading
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from pathlib import PurePosixPath
from typing import Any
from uuid import UUID, uuid4

from pydantic import BaseModel, Field

from streammesh import Agent, Reject, Run
from streammesh.errors import MeshError, StepFailed

agent = Agent("corpus")


class Speed(enum.Enum):
    STANDARD = "standard"
    EXPRESS = "express"


@dataclass
class Line:
    sku: str
    price: Decimal
    id: UUID = field(default_factory=uuid4)


@dataclass
class Order:
    lines: list[Line]
    speed: Speed = Speed.STANDARD
    id: UUID = field(default_factory=uuid4)


class Customer(BaseModel):
    name: str
    created: datetime = Field(default_factory=lambda: datetime.now(UTC))


@dataclass
class Refund:
    amount: int
    id: UUID = field(default_factory=uuid4)

    def __post_init__(self) -> None:
        if self.amount < 0:
            raise ValueError("the amount is negative")


class Gateway:
    def charge(self, payment: str) -> str:
        return f"charged {payment}"

    def refund(self, payment: str) -> None:
        pass

    async def void(self, payment: str) -> None:
        pass


class Cart:
    def __init__(self) -> None:
        self.items = ["book"]

    def refund(self, payment: str) -> None:
        self.items.clear()


GATEWAY = Gateway()
FEW_GATEWAYS = {number: Gateway() for number in range(3)}
MANY_GATEWAYS = {number: Gateway() for number in range(1_001)}


@agent.capability("echo")
async def echo(value: Any = None) -> Any:
    return value


@agent.capability("decline")
async def decline() -> None:
    raise Reject("the card was declined")


@agent.capability("price")
async def price(sku: str) -> Line:
    return Line(sku, Decimal("9.50"))


@agent.capability("mistyped")
async def mistyped() -> Refund:
    return {"amount": "all"}


def note(value: Any) -> Any:
    return value


def release(sku: str) -> str:
    return sku


def connect() -> socket.socket:
    """Return type that cannot be journaled."""


def crash() -> None:
    raise ValueError("out of stock")


def mistyped_step() -> Refund:
    return {"amount": "all"}


def total(order: Order, speed: Speed) -> Decimal:
    return sum(line.price for line in order.lines)


def new_line(sku: str) -> Line:
    return {"sku": sku, "price": "1.25"}


# Typed values and steps


@agent.workflow("typed")
async def typed(run: Run, order: Order, customer: Customer) -> Any:
    await run.step(note, [str(order.id), str(order.lines[0].id), customer.created.isoformat()])
    amount = await run.step(total, order, order.speed)
    await run.call("echo", value=order)
    priced = await run.call(price, sku="pen")
    made = await run.step(new_line, "ink")
    refund = await run.signal("refund", as_type=Refund)
    return await run.step(note, [str(amount), str(priced.id), str(made.id), str(refund.id), refund.amount])


@agent.workflow("steps")
async def steps(run: Run, payment: str) -> Any:
    count, tags = 2, ("a", "b")

    def closure() -> str:
        return f"{payment} {count} {tags}"

    async def async_closure(suffix: str = payment) -> str:
        return closure() + suffix

    results = [
        await run.step(closure),
        await run.step(async_closure),
        await run.step(lambda: release(payment)),
        await run.step(partial(release, payment)),
        await run.step(GATEWAY.charge, payment),
        await run.step(FEW_GATEWAYS[1].charge, payment=payment, at_most_once=True),
        await run.step(Cart().refund, payment, retries=2),
        await run.step(payment.upper),
        await run.step(PurePosixPath("/srv/app/terms.txt").as_posix),
        await run.step(len, [b"bytes", 1.5, None, 2**60, "x" * 1_500, {"key": {1, 2}}, Decimal("1.0")]),
    ]
    await run.redis(("INCRBY", run.key("stock"), 2))
    await run.call("echo", value="y" * 300)
    return [results, await run.step(note, [str(run.uuid()), run.random().random(), run.now().isoformat()])]


@agent.workflow("concurrent")
async def concurrent(run: Run) -> Any:
    mapped = await run.map("echo", [{"value": number} for number in range(3)], limit=2)
    async with asyncio.TaskGroup() as group:
        grouped = [group.create_task(run.step(note, number)) for number in range(2)]
    completed = [await call for call in asyncio.as_completed([run.call("echo", value=n) for n in range(2)])]
    done, _ = await asyncio.wait([asyncio.create_task(run.call("echo", value=n)) for n in range(3)])
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(run.call("unserved"), 0.05)
    child = await run.child("double", number=4)
    named = await run.child("double", id="named", number=5)
    if run.patched("new-branch"):
        await run.sleep(0.01)
    return [mapped, [task.result() for task in (*grouped, *done)], completed, child, named]


@agent.workflow("double")
async def double(run: Run, number: int) -> int:
    if number < 0:
        raise ValueError("the number is negative")
    return 2 * number


@agent.workflow("peers")
async def peers(run: Run) -> Any:
    found = await run.agents("echo")
    direct = await run.call("echo", value=1, to=found[0])
    auctioned = await run.auction("echo", value=2, window=0.1)
    with contextlib.suppress(MeshError):
        await run.vote("Ship?", ["yes", "no"], voters=found, timeout=0.1)
    return [direct, auctioned]


# Sagas


@agent.workflow("saga")
async def saga(run: Run) -> Any:
    cart, fields = Cart(), {"value": 1}
    with contextlib.suppress(StepFailed):
        async with run.saga() as saga:
            saga.undo("echo", fields)
            fields["value"] = 2
            saga.undo(price, sku="pen")
            saga.undo(release, "pen")
            saga.undo(connect)
            saga.undo(GATEWAY.refund, "p1")
            saga.undo(cart.refund, "p1")
            saga.undo(FEW_GATEWAYS[2].void, "p2")
            saga.undo(run.step, release, "ink")
            saga.undo(lambda: run.call("echo", value="lambda"))
            await asyncio.gather(run.call("unserved"), run.call("decline"))
    return await run.step(note, cart.items)


@agent.workflow("saga-timeout")
async def saga_timeout(run: Run) -> str:
    with contextlib.suppress(TimeoutError):
        async with run.saga() as saga, asyncio.timeout(0.05):
            saga.undo("echo", value="undone")
            await run.call("unserved")
    return "timed out"


@agent.workflow("saga-cancelled")
async def saga_cancelled(run: Run, second_saga: bool) -> None:
    """The run is cancelled while a compensation waits."""

    async def book() -> None:
        with contextlib.suppress(StepFailed):
            async with run.saga() as saga:
                saga.undo(run.signal, "go")
                await run.call("decline")
        if second_saga:
            async with run.saga():
                await run.step(note, "second saga")

    await asyncio.create_task(book())
    await run.step(note, "not cancelled")


@agent.workflow("saga-generator")
async def saga_generator(run: Run) -> int:
    async def seats() -> AsyncIterator[int]:
        async with run.saga() as saga:
            for seat in range(3):
                saga.undo("echo", value=seat)
                yield seat

    async with contextlib.aclosing(seats()) as booked:
        return await anext(booked)


@agent.workflow("saga-stuck")
async def saga_stuck(run: Run) -> None:
    async with run.saga(stuck=True) as saga:
        saga.undo(crash)
        await run.call("decline")


@agent.workflow("saga-large-dict")
async def saga_large_dict(run: Run, mixed: bool) -> Any:
    """53baeb4f did not journal a compensation whose object is in a dict of more than 1,000 items."""
    with contextlib.suppress(StepFailed):
        async with run.saga() as saga:
            if mixed:
                saga.undo(GATEWAY.refund, "p1")
            saga.undo(MANY_GATEWAYS[7].refund, "p1")
            await run.call("decline")
    return await run.step(note, await run.signal("go"))


# Questions, updates and continue-as-new


@agent.workflow("questions")
async def questions(run: Run, order: int) -> Any:
    choice = await run.ask(f"Refund order {order}?\nIt arrived damaged.", options=["refund", "refuse"], to="finance")
    refund = await run.ask("How much?", schema=Refund, timeout=3_600)
    return await run.step(note, [choice, refund.amount, str(refund.id)])


@agent.workflow("updates")
async def updates(run: Run) -> Any:
    refunds = []

    @run.update("add")
    async def add(refund: Refund) -> int:
        if refund.amount > 100:
            raise Reject("the amount is too large")
        refunds.append(await run.step(note, str(refund.id)))
        return len(refunds)

    await run.signal("go")
    return refunds


@agent.workflow("generations")
async def generations(run: Run, left: int) -> Any:
    await run.call("echo", value=[left, str(run.uuid())])
    if not left:
        return [await run.signal("carried"), await run.ask("Done?")]
    try:
        run.continue_as_new(left=left - 1)
    finally:
        await run.signal("go")


# Error texts


async def note_errors(run: Run, cases: list[Callable[[], Any]]) -> int:
    for case in cases:
        try:
            await case()
        except Exception as error:
            await run.step(note, f"{type(error).__name__}: {error}")
        else:
            raise AssertionError(f"case {cases.index(case)} raised nothing")
    return len(cases)


@agent.workflow("error-texts-outcomes")
async def error_texts_outcomes(run: Run) -> int:
    async def failed_compensation() -> None:
        async with run.saga() as saga:
            saga.undo(crash)
            raise KeyError("seat")

    async def note_on_cancellation() -> None:
        try:
            async with asyncio.timeout(0.02), run.saga() as saga:
                saga.undo(crash)
                await run.signal("never")
        except TimeoutError as error:
            raise ValueError(error.__cause__.__notes__) from None

    return await note_errors(
        run,
        [
            lambda: run.ask("Anybody?", timeout=0.02),
            lambda: run.signal("never", timeout=0.02),
            lambda: run.call("decline"),
            lambda: run.call("unserved", deadline=0.02),
            lambda: run.call(mistyped),
            lambda: run.step(crash),
            lambda: run.step(mistyped_step),
            lambda: run.step(object),
            lambda: run.child("double", number=-1),
            lambda: run.auction("unserved", window=0.05, fallback="none"),
            lambda: run.vote("Ship?", ["yes", "no"]),
            lambda: run.redis(("SET", run.key("text"), "a"), ("INCRBY", run.key("text"), 1)),
            failed_compensation,
            note_on_cancellation,
        ],
    )


@agent.workflow("error-texts-misuse")
async def error_texts_misuse(run: Run) -> int:
    loop = asyncio.get_running_loop()

    async def undo(*args: Any, **kwargs: Any) -> None:
        async with run.saga() as saga:
            saga.undo(*args, **kwargs)

    async def undo_after_the_block() -> None:
        async with run.saga() as saga:
            pass
        saga.undo("echo")

    return await note_errors(
        run,
        [
            lambda: undo("echo", priority="urgent"),
            lambda: undo(release),
            lambda: undo("echo", {}, {}),
            lambda: undo(5),
            undo_after_the_block,
            lambda: run.call("no spaces"),
            lambda: run.call("echo", value=float("nan")),
            lambda: run.call("echo", value=object()),
            lambda: run.call("echo", value="x" * 2**21),
            lambda: run.call(price, sku=5),
            lambda: run.map("echo", [{}] * 20_001),
            lambda: run.step(connect),
            lambda: run.ask(""),
            lambda: run.ask("Which?", options=["a", "a"]),
            lambda: run.ask("Which?", options=["a"], schema=int),
            lambda: run.sleep("long"),
            lambda: run.sleep_until(datetime(2030, 1, 1)),  # noqa: DTZ001
            lambda: asyncio.sleep(1e10),
            lambda: run.redis(("SET", "foreign", "a")),
            lambda: asyncio.wait([asyncio.Future(), asyncio.Future()]),
            lambda: loop.run_in_executor(None, print),
            socket.socket,
            lambda: threading.Thread(target=print).start(),
        ],
    )
