"""An agent to generate stubs from. It uses every kind of type that JSON can carry."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from typing import Literal, NamedTuple, NotRequired, TypedDict

from streammesh import Agent, Run, TaskContext, injected

agent = Agent("shop")


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


@dataclass(frozen=True)
class Line:
    item: str
    count: int = 1
    colour: Colour = Colour.RED
    notes: list[str] = field(default_factory=list)


class Box(NamedTuple):
    size: tuple[int, int]
    label: str = "box"


class Address(TypedDict):
    town: str
    street: NotRequired[str]


class Pool:
    """A placeholder for a resource that a lifespan opens."""


@agent.lifespan
async def pool() -> AsyncIterator[Pool]:
    yield Pool()


@agent.capability("pack-lines")
async def pack(
    ctx: TaskContext,
    lines: Sequence[Line],
    due: datetime | None = None,
    way: Literal["air", "sea"] = "sea",
    pool: Pool = injected,
) -> Box:
    """Put "lines" into one box."""
    return Box((len(lines), sum(line.count for line in lines)), f"{way} {lines[0].colour.value}")


@agent.capability("print")
def print_(address: Address, line: Line = Line("label"), **copies: int) -> None: ...


@agent.capability("echo")
def echo(x, *, y: dict = {}):  # noqa: B006
    return [x, y]


@agent.workflow("order", version=2)
async def order(run: Run, lines: list[Line]) -> dict[str, Box]:
    return {"only": await run.call(pack, lines=lines)}
