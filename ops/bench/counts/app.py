"""The agent and the client of the counted workloads. They use only the public API, so any release can run them."""

from __future__ import annotations

import asyncio
from datetime import datetime
from decimal import Decimal
from itertools import count
from typing import Any
from uuid import UUID

from pydantic import BaseModel

from streammesh import Agent, Mesh, Run, TaskContext

#: Seconds that the client waits for a result.
TIMEOUT = 600.0
ORDER = {
    "id": "0b9f6c1e-6a55-4c0c-9d5e-3f4f1a2b7c10",
    "placed": "2026-01-01T10:00:00+00:00",
    "lines": [{"sku": f"sku-{n}", "quantity": n, "price": "12.50"} for n in range(20)],
}


class Line(BaseModel):
    sku: str
    quantity: int
    price: Decimal


class Order(BaseModel):
    id: UUID
    placed: datetime
    lines: list[Line]


# -- handlers and steps


async def noop(i: int) -> int:
    return i


def in_thread(i: int) -> int:
    return i


async def options(i: int, ctx: TaskContext) -> dict[str, int]:
    """A typical handler. It has a timeout, retries and a context, it suspends, and it returns a dict."""
    await asyncio.sleep(0)
    return {"i": i, "attempt": ctx.attempt}


async def typed(order: Order) -> Order:
    return order


async def async_step(i: int) -> int:
    return i


def def_step(i):
    return i


async def price(order: dict, total: float = 12.5) -> dict:
    return {"id": order["id"], "total": total, "lines": [{"sku": "a", "quantity": 2}]}


async def reply(history: list) -> dict:
    return {"role": "assistant", "content": [{"type": "text", "text": "x" * 400, "n": n} for n in range(5)]}


# -- workflows


async def local_async(run: Run, n: int) -> int:
    for i in range(n):
        await run.step(async_step, i)
    return n


async def local_def(run: Run, n: int) -> int:
    for i in range(n):
        await run.step(def_step, i)
    return n


async def local_dict(run: Run, n: int) -> int:
    order = {"id": "o-1", "total": 0, "lines": []}
    for _ in range(n):
        order = await run.step(price, order)
    return n


async def remote(run: Run, n: int) -> int:
    for i in range(n):
        await run.call("noop", i=i)
    return n


async def fan_remote(run: Run, n: int) -> int:
    return len(await asyncio.gather(*(run.call("noop", i=i) for i in range(n))))


async def fan_local(run: Run, n: int) -> int:
    return len(await asyncio.gather(*(run.step(def_step, i) for i in range(n))))


async def chat(run: Run, n: int) -> None:
    for _ in range(n):
        await run.step(reply, [])

    @run.update("ping")
    async def ping() -> int:
        return 1

    await run.signal("bye")


def new_agent(slots: int) -> Agent:
    """Return an agent with all handlers and workflows. Its lease is so long that it sends only one heartbeat."""
    agent = Agent("count", slots=slots, lease=3600.0)
    for handler in (noop, in_thread, typed):
        agent.capability(handler.__name__)(handler)
    agent.capability("options", timeout=TIMEOUT, retries=3)(options)
    agent.capability("isolated", isolation="process")(in_thread)
    for workflow in (local_async, local_def, local_dict, remote, fan_remote, fan_local, chat):
        agent.workflow(workflow.__name__)(workflow)
    return agent


class Operations:
    """The operations of the client. Each takes the ``name``, ``count``, ``steps`` and ``together`` of a workload."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._run_ids = (f"run-{number}" for number in count())

    async def enqueue(self, name: str, count: int, *_: int) -> None:
        for payload in _payloads(name, count):
            await self._mesh.enqueue(name, payload)

    async def enqueue_many(self, name: str, count: int, *_: int) -> None:
        await self._mesh.enqueue_many(name, _payloads(name, count))

    async def enqueue_with_headers(self, name: str, count: int, *_: int) -> None:
        await self._mesh.enqueue_many(name, _payloads(name, count), headers={"user": "ada"})

    async def call(self, name: str, count: int, *_: int) -> None:
        for payload in _payloads(name, count):
            await self._mesh.call(name, payload, timeout=TIMEOUT)

    async def result(self, name: str, count: int, *_: int) -> None:
        for payload in _payloads(name, count):
            await (await self._mesh.enqueue(name, payload)).result(timeout=TIMEOUT)

    async def run(self, name: str, count: int, steps: int, together: int) -> None:
        for _ in range(count):
            starts = [self._mesh.start(name, {"n": steps}, id=next(self._run_ids)) for _ in range(together)]
            results = await asyncio.gather(*(run.result(timeout=TIMEOUT) for run in await asyncio.gather(*starts)))
            if results != [steps] * together:
                raise RuntimeError(f"the runs of {name} returned {results}")

    async def start_chat(self, id: str, count: int, steps: int, *_: int) -> None:
        await self._mesh.start("chat", {"n": steps}, id=id)

    async def wake(self, id: str, *_: int) -> None:
        await self._mesh.run(id).update("ping", timeout=TIMEOUT)


def _payloads(capability: str, count: int) -> list[dict[str, Any]]:
    return [{"order": ORDER} if capability == "typed" else {"i": i} for i in range(count)]
