"""The load on Redis of an agent with many task types. Commands include those that scripts call."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from ops.bench.figures import Figure
from ops.bench.process import Server, until
from ops.bench.workload_size import Size
from streammesh import Agent, Mesh, Run
from streammesh.sync import Mesh as SyncMesh
from streammesh.wire.keys import Keys

__all__ = ["ROLES", "Load", "application", "load_of", "measure", "type_name", "workflow_name"]

TYPES = 300


@dataclass(frozen=True, slots=True)
class Load:
    """The commands per second of an idle agent, and what one task adds to that."""

    idle: float
    commands: float
    kilobytes: float


def type_name(number: int) -> str:
    return f"billing.invoices.task-{number:03}"


def workflow_name(number: int) -> str:
    return f"billing.workflow-{number:03}"


def application(lease: float) -> Agent:
    """Return an agent with TYPES capabilities, of which the second has a limit, and a tenth as many workflows."""
    agent = Agent("types", lease=lease)
    agent.limit("few", concurrency=2)

    async def task() -> None: ...

    async def workflow(run: Run) -> None:
        await run.call(type_name(0))

    for number in range(TYPES):
        agent.capability(type_name(number), limits=["few"] if number == 1 else [])(task)
    for number in range(TYPES // 10):
        agent.workflow(workflow_name(number))(workflow)
    return agent


async def serve(url: str, say: Callable[[Any], None], heard: Callable[[], Awaitable[str]], *, lease: float) -> None:
    agent = application(lease)
    async with Mesh.connect(url, patience=None) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        say("ready")
        await heard()
        agent.stop()
        await serving


def _counted(server: Server, work: Callable[[], object]) -> tuple[float, float, float]:
    """Return the commands that Redis executed during ``work``, the kilobytes that it received, and the seconds."""

    def read() -> tuple[float, float, float]:
        info: Any = server.client.info("stats")
        return info["total_commands_processed"], info["total_net_input_bytes"] / 1000, time.monotonic()

    before = read()
    work()
    after = read()
    return after[0] - before[0], after[1] - before[1], after[2] - before[2]


def load_of(shards: int, idle_s: float, tasks: int, lease: float = 10.0) -> Load:
    """Measure one agent while it is idle, and then with ``tasks`` tasks of one type, sent one at a time."""
    with Server() as server, SyncMesh.connect(server.url, shards=shards) as mesh:
        server.child("many-types", lease=lease).ready()
        # Another type has used a limit and both other priorities.
        for priority in ("high", "low"):
            mesh.call(type_name(1), priority=priority, timeout=60)
        mesh.call(type_name(0), timeout=60)

        def is_watching() -> bool:
            clients: Any = server.client.client_list()
            return sum("watch" in client["name"] and client["cmd"] == "xread" for client in clients) == shards

        def call_each() -> None:
            for _ in range(tasks):
                mesh.call(type_name(0), timeout=60)
                # The agent returns to its blocking read, which is the expensive case.
                time.sleep(0.005)

        def is_indexed() -> bool:
            return all(server.client.hexists(key, "scanned") for key in progress)

        progress = [f"{Keys(mesh.namespace, shards).prefix(shard)}tally:~index" for shard in range(shards)]
        until(is_watching, 60.0, "the agent watches its quiet streams")
        until(is_indexed, 120.0, "the first scan of the new mesh has ended")
        idle_commands, idle_kilobytes, idle_seconds = _counted(server, partial(time.sleep, idle_s))
        commands, kilobytes, seconds = _counted(server, call_each)
    share = seconds / idle_seconds
    return Load(
        idle_commands / idle_seconds,
        (commands - share * idle_commands) / tasks,
        (kilobytes - share * idle_kilobytes) / tasks,
    )


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Measure the load with one shard and with 16."""
    say(f"types: an agent with {TYPES} task types")
    one, sixteen = (load_of(shards, size.idle, size.calls) for shards in (1, 16))
    return [
        Figure.at_most(f"a task beside {TYPES - 1} idle types", "commands", [one.commands], 35),
        Figure.at_most("sent for that task", "kB", [one.kilobytes], 3),
        Figure.at_most("commands of the idle agent", "/s", [one.idle], 220),
        Figure.at_most("the same with 16 shards", "/s", [sixteen.idle], 1500),
    ]


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"many-types": serve}
