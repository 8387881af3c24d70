"""Calls that raise the errors of the workflow `caught-more`. Its journal is recorded, so do not change them."""

import asyncio
import copy
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, time
from decimal import Decimal
from typing import Annotated, Any, NamedTuple
from zoneinfo import ZoneInfo

from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    SecretStr,
    field_validator,
    model_serializer,
)

from streammesh import Mesh, Run, remote_capability, solve


@dataclass
class Item:
    sku: str
    count: int = 1


@dataclass
class Gift(Item):
    pass


class Cents(int):
    def __new__(cls, euros: int) -> "Cents":
        return super().__new__(cls, euros * 100)


class Width(NamedTuple):
    value: int


class Height(NamedTuple):
    value: int


class Form(dict[str, list[str]]):
    def items(self) -> Any:
        return [(key, values[0]) for key, values in dict.items(self)]


class NoTime(datetime):
    def isoformat(self, *_: Any) -> str:  # type: ignore[override]
        return "NaT"


class Unprintable(Exception):
    def __str__(self) -> str:
        raise ValueError


class BrokenTime(datetime):
    def isoformat(self, *_: Any) -> str:  # type: ignore[override]
        raise Unprintable


class Pet(BaseModel):
    name: str = "Rex"


class Dog(Pet):
    tricks: int = 3


class Owner(BaseModel):
    pet: Pet = Pet()
    token: SecretStr | None = None
    hidden: int = Field(0, exclude=True)
    weight: float = 0.0
    anything: Any = None


class Doubled(BaseModel):
    number: int

    @field_validator("number")
    @classmethod
    def double(cls, number: int) -> int:
        return number * 2


class Signed(BaseModel):
    model_config = ConfigDict(extra="allow")

    @model_serializer
    def sign(self) -> dict[str, str]:
        return {"signature": "ada"}


class Table(BaseModel):
    """Looks like a SQLModel table."""

    model_config = ConfigDict(table=True)  # type: ignore[typeddict-unknown-key]


class Shelf(BaseModel):
    table: Table


@remote_capability("order")
async def order(
    item: Item,
    price: Cents | None = None,
    size: Width | Height | None = None,
    code: Annotated[int, PlainSerializer(str), AfterValidator(lambda code: code + 1)] = 0,
) -> None: ...


def value_mistakes(run: Run) -> list[Callable[[], Any]]:
    def send(value: Any) -> Any:
        return run.call("double", number=value)

    def receive(annotation: Any, value: Any) -> Any:
        def load() -> Any:
            return value

        load.__annotations__["return"] = annotation
        return run.step(load)

    return [
        lambda: send(Form(color=["red", "blue"])),
        lambda: send(NoTime(2030, 1, 1)),
        lambda: send(BrokenTime(2030, 1, 1)),
        lambda: send(SecretStr("key")),
        lambda: send(Owner(token=SecretStr("key"))),
        lambda: send(Owner(pet=Dog())),
        lambda: send(Owner(hidden=1)),
        lambda: send(Owner(anything={1: "a", "1": "b"})),
        lambda: send(Owner(anything=time(7, tzinfo=ZoneInfo("Europe/Berlin")))),
        lambda: send(Owner(anything=Decimal("NaN"))),
        lambda: send(Doubled(number=1)),
        lambda: send(Doubled.model_construct(number="many")),
        lambda: send(Signed()),
        lambda: run.call(order, Gift("book")),
        lambda: run.call(order, Item("book"), price=Cents(5)),
        lambda: run.call(order, Item("book"), size=Height(5)),
        lambda: run.call(order, Item("book"), code=7),
        lambda: run.call(order, color="red"),
        lambda: receive(BaseModel, {}),
        lambda: receive(Shelf, {}),
        lambda: receive(Owner, {"weight": "NaN"}),
        lambda: receive(Item, {"color": "red"}),
        lambda: receive(Decimal, 0.1 + 0.2),
        lambda: receive(Item, {"sku": "book", "count": "7"}),
        lambda: receive(Item, {"sku": 7}),
        lambda: receive(dict[int, int], {"seven": 7}),
        lambda: receive(tuple[int, int], [7]),
        lambda: receive(tuple[int, int], 7),
        lambda: receive(Item | Decimal, "many"),
    ]


def workflow_mistakes(run: Run) -> list[Callable[[], Any]]:
    loop = asyncio.get_running_loop()

    def with_field(count: int = Field(1)) -> None: ...

    def fail() -> None:
        raise ValueError("sold out")

    async def declare() -> None:
        run.update("change")(with_field)

    async def compensate() -> None:
        async with run.saga() as saga:
            saga.undo(run.step, fail, retries=0)
            fail()

    async def complete_unordered() -> None:
        sleeps = {run.sleep(1), run.sleep(2)}
        try:
            next(iter(asyncio.as_completed(sleeps)))
        finally:
            for sleep in sleeps:
                sleep.close()

    async def collect() -> None:
        try:
            await run.collect("broken", at_least=1)
        except Exception as error:
            # Drop the collection's ID, which differs between recordings.
            raise ValueError(str(error).partition(": ")[2]) from None

    async def use_twice(value: Any) -> Any:
        await run.step(lambda shared: None, value)
        return value

    return [
        lambda: Mesh.connect("memory://").open(),
        lambda: copy.deepcopy(Mesh.connect("memory://")),
        lambda: socket.socket(),
        lambda: loop.getaddrinfo("localhost", 80),
        lambda: loop.add_signal_handler(1, fail),
        lambda: loop.stop(),
        lambda: loop.set_task_factory(None),
        lambda: os.chdir("."),
        lambda: asyncio.sleep(1e12),
        lambda: loop.create_task(None, eager_start=True),  # type: ignore[call-arg]
        lambda: asyncio.wait([asyncio.Future(), asyncio.Future()]),
        lambda: use_twice(asyncio.Event()),
        lambda: use_twice(number for number in range(3)),
        lambda: run.ask("Which?", options=["red"], schema=Item),
        lambda: run.ask("Which?", timeout=0.01),
        lambda: run.redis(("DEL", run.key("a"), run.key("b"))),
        lambda: [run.set_status(first="a" * 600_000), run.set_status(second="a" * 600_000)],
        complete_unordered,
        collect,
        lambda: solve(run, "hunger", brainstorm="poll"),
        declare,
        compensate,
    ]
