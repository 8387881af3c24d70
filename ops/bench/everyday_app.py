"""The application and the client of the `everyday` group: default options, plain functions, models, growing state.

`ops.bench.everyday` runs this file as a script, as ``agent``, ``isolated`` or ``client PID PID SIZES``. It may run
with the package of an older commit, so it uses only the released API and imports nothing from `ops`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from statistics import median
from typing import Any
from uuid import UUID, uuid4

import redis.asyncio
from pydantic import BaseModel

import streammesh.sync
from streammesh import Agent, Mesh, Run

TIMEOUT = 300.0

agent = Agent("everyday")
# With the default 32 slots, starting the worker processes would take longer than all the workloads.
isolated = Agent("isolated", slots=4)


class Line(BaseModel):
    sku: str
    quantity: int
    price: Decimal


class Order(BaseModel):
    id: UUID
    placed: datetime
    lines: list[Line]


@agent.capability("async_noop")
async def async_noop(n: int) -> int:
    return n


@agent.capability("def_noop")
def def_noop(n: int) -> int:
    return n


@isolated.capability("process_noop", isolation="process")
def process_noop(n: int) -> int:
    return n


@agent.capability("echo_order")
async def echo_order(order: Order) -> Order:
    return order


async def nothing(n: int) -> int:
    return n


async def reply(history: list[Any]) -> dict[str, Any]:
    return {"role": "assistant", "content": [{"type": "text", "text": "x" * 400, "n": n} for n in range(5)]}


@agent.workflow("one_step")
async def one_step(run: Run) -> Any:
    return await run.call("async_noop", n=1)


@agent.workflow("local")
async def local(run: Run, steps: int) -> int:
    for n in range(steps):
        await run.step(nothing, n)
    return steps


@agent.workflow("chat")
async def chat(run: Run, turns: int) -> int:
    history: list[Any] = []
    for _ in range(turns):
        history.append(await run.step(reply, history))
    return len(history)


@agent.workflow("session")
async def session(run: Run, steps: int) -> None:
    for _ in range(steps):
        await run.step(reply, [])

    @run.update("ping")
    async def ping() -> int:
        return 1

    await run.signal("bye")


class Client:
    """Runs the workloads, and collects their figures as (name, unit, value)."""

    def __init__(self, url: str, agent_pid: int, isolated_pid: int) -> None:
        self.url = url
        self.agent_pid = agent_pid
        self.isolated_pid = isolated_pid
        self.figures: list[tuple[str, str, float]] = []

    def agent_cpu(self) -> float:
        """Return the CPU seconds of both agents, without those of worker processes. One agent is always idle."""
        ticks = 0
        for pid in (self.agent_pid, self.isolated_pid):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12])
        return ticks / os.sysconf("SC_CLK_TCK")

    @contextmanager
    def timed(self, name: str, count: int) -> Iterator[None]:
        cpu, started = self.agent_cpu(), time.perf_counter()
        yield
        self.figures.append((name, "/s", count / (time.perf_counter() - started)))
        self.figures.append((f"{name}, agent CPU", "µs", (self.agent_cpu() - cpu) / count * 1e6))

    async def tasks(self, mesh: Mesh, name: str, capability: str, payload: dict[str, Any], count: int) -> None:
        """Time ``count`` tasks from their enqueueing to the result of the last one."""
        warm_up: list[Any] = await mesh.enqueue_many(capability, [payload] * min(count // 10, 200))
        for handle in warm_up:
            await handle.result(timeout=TIMEOUT)
        with self.timed(name, count):
            handles: list[Any] = await mesh.enqueue_many(capability, [payload] * count)
            await handles[-1].result(timeout=TIMEOUT)
        # Tasks finish out of order, and the rest must not overlap with the next workload.
        await asyncio.gather(*(handle.result(timeout=TIMEOUT) for handle in handles[-100:]))

    async def runs(self, mesh: Mesh, workflow: str, input: dict[str, Any], count: int) -> None:
        slots = asyncio.Semaphore(64)

        async def one() -> None:
            async with slots:
                await (await mesh.start(workflow, input)).result(timeout=TIMEOUT)

        await asyncio.gather(*(one() for _ in range(count)))

    async def wake(self, mesh: Mesh, steps: int) -> None:
        """Time an update to parked runs on the agent that parked them, and then on an agent that replaces it."""
        handles = [await mesh.start("session", {"steps": steps}) for _ in range(3)]
        await self.until_parked(handles)
        await self.ping(handles, f"waking a run with {steps:,} steps on the same agent")
        await self.until_parked(handles)
        os.kill(self.agent_pid, signal.SIGKILL)
        successor = await asyncio.create_subprocess_exec(sys.executable, "-P", __file__, "agent")
        try:
            warm_up = await mesh.start("session", {"steps": 5})
            await warm_up.update("ping", timeout=TIMEOUT)
            await self.ping(handles, f"waking a run with {steps:,} steps on a new agent")
        finally:
            successor.kill()
            await successor.wait()

    async def until_parked(self, handles: list[Any]) -> None:
        async with redis.asyncio.from_url(self.url) as server, asyncio.timeout(TIMEOUT):
            for handle in handles:
                while await server.execute_command("HGET", f"{{mesh}}:run:{handle.id}", "state") != b"parked":  # noqa: ASYNC110
                    await asyncio.sleep(0.05)

    async def ping(self, handles: list[Any], name: str) -> None:
        took = []
        for handle in handles:
            started = time.perf_counter()
            await handle.update("ping", timeout=TIMEOUT)
            took.append((time.perf_counter() - started) * 1000)
        self.figures.append((name, "ms", median(took)))

    async def measure(self, tasks: int, turns: int, steps: int) -> None:
        lines = [Line(sku=f"sku-{n}", quantity=n, price=Decimal("12.50")) for n in range(20)]
        order = Order(id=uuid4(), placed=datetime.now(UTC), lines=lines).model_dump(mode="json")
        async with Mesh.connect(self.url) as mesh:
            await self.tasks(mesh, "async no-op", "async_noop", {"n": 1}, tasks)
            await self.tasks(mesh, "def no-op", "def_noop", {"n": 1}, tasks // 2)
            await self.tasks(mesh, "Pydantic order in and out", "echo_order", {"order": order}, tasks // 5)
            await self.tasks(mesh, "process no-op with 4 slots", "process_noop", {"n": 1}, tasks // 5)
            await self.runs(mesh, "one_step", {}, 5)
            with self.timed("one-step workflows", tasks // 20):
                await self.runs(mesh, "one_step", {}, tasks // 20)
            with self.timed("local steps", tasks // 50 * 20):
                await self.runs(mesh, "local", {"steps": 20}, tasks // 50)
            with self.timed(f"steps given a chat history of up to {turns} turns", turns):
                await self.runs(mesh, "chat", {"turns": turns}, 1)
            await self.wake(mesh, steps)

    def enqueue(self, count: int) -> None:
        with streammesh.sync.Mesh.connect(self.url) as mesh:
            mesh.enqueue("unserved", n=0)
            cpu, started = time.process_time(), time.perf_counter()
            for n in range(count):
                mesh.enqueue("unserved", n=n)
            self.figures.append(("sync enqueue", "/s", count / (time.perf_counter() - started)))
            self.figures.append(("sync enqueue, client CPU", "µs", (time.process_time() - cpu) / count * 1e6))


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    if sys.argv[1] == "agent":
        agent.run()
    elif sys.argv[1] == "isolated":
        isolated.run()
    else:
        sizes = json.loads(sys.argv[4])
        client = Client(os.environ["STREAMMESH_REDIS_URL"], int(sys.argv[2]), int(sys.argv[3]))
        asyncio.run(client.measure(**sizes))
        client.enqueue(sizes["tasks"] // 5)
        print(json.dumps({"package": streammesh.__file__, "figures": client.figures}))
