"""Workflows whose steps and calls take realistic values. They use only the public API, so any release can run them."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

from pydantic import BaseModel

from streammesh import Agent, Run

#: Has both kinds of quote and a line break, because escaping them has a cost.
SENTENCE = 'It\'s a "plain" sentence, as a model or a person would write it down.\n'


class Item(BaseModel):
    sku: str
    quantity: int
    price: Decimal
    note: str | None = None


class Cart(BaseModel):
    id: str
    lines: list[Item]


def prose(size: int) -> str:
    return (SENTENCE * (size // len(SENTENCE) + 1))[:size]


def rows(count: int) -> list[dict[str, Any]]:
    """Return database rows of about 60 bytes, each with a float and a null."""
    return [{"id": n, "name": f"customer {n}", "score": n / 4, "note": None} for n in range(count)]


def cart() -> Cart:
    return Cart(id="o-1", lines=[Item(sku=f"sku-{i}", quantity=i, price=Decimal("12.50")) for i in range(20)])


async def look(value: Any, n: int) -> int:
    return n


async def answer(history: list[Any]) -> dict[str, Any]:
    return {"role": "assistant", "content": [{"type": "text", "text": prose(400), "n": n} for n in range(5)]}


async def _steps_with(run: Run, value: Any, n: int) -> int:
    for i in range(n):
        await run.step(look, value, i)
    return n


async def _calls_with(run: Run, value: Any, n: int) -> int:
    for i in range(n):
        await run.call("look", value=value, n=i)
    return n


async def step_model(run: Run, n: int) -> int:
    return await _steps_with(run, cart(), n)


async def step_rows(run: Run, n: int) -> int:
    return await _steps_with(run, rows(500), n)


async def step_text(run: Run, n: int) -> int:
    return await _steps_with(run, prose(1_000_000), n)


async def step_new_text(run: Run, n: int) -> int:
    text = prose(1_000_000)
    for i in range(n):
        await run.step(look, f"{i} {text}", i)
    return n


async def call_model(run: Run, n: int) -> int:
    return await _calls_with(run, cart(), n)


async def call_rows(run: Run, n: int) -> int:
    return await _calls_with(run, rows(1700), n)


async def long_chat(run: Run, n: int) -> int:
    history = [await answer([]) for _ in range(400)]
    for _ in range(n):
        history.append(await run.step(answer, history))
    return n


def new_agent(slots: int) -> Agent:
    """Return an agent with only these workflows. More queues would change the costs of the other workloads."""
    agent = Agent("values", slots=slots, lease=3600.0)
    agent.capability("look")(look)
    for workflow in (step_model, step_rows, step_text, step_new_text, call_model, call_rows, long_chat):
        agent.workflow(workflow.__name__)(workflow)
    return agent
