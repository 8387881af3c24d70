"""The load on Redis of many agents with many task types: idle, after one has left, and in a rolling restart."""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from ops.bench.figures import Figure
from ops.bench.process import Child, Server, until
from ops.bench.task_types import TYPES, application, type_name, workflow_name
from ops.bench.workload_size import Size
from streammesh import Agent, Mesh
from streammesh.errors import MeshError
from streammesh.sync import Mesh as SyncMesh

__all__ = ["ROLES", "measure"]

AGENTS_PER_PROCESS = 25
#: During the restart, each round starts one task of ten types and one run.
BUSY_TYPES, ROUND_S = 10, 0.1


class _Warnings(logging.StreamHandler[Any]):
    """Prints and counts warnings and errors, which include every timeout."""

    count = 0

    def emit(self, record: logging.LogRecord) -> None:
        self.count += 1
        super().emit(record)


async def serve(url: str, say: Callable[[Any], None], heard: Callable[[], Awaitable[str]], *, agents: int) -> None:
    """Serve with several agents. `leave` stops one, `roll` replaces each in turn, and both report the warnings."""
    logging.basicConfig(level=logging.WARNING, handlers=[warnings := _Warnings()])

    async def start() -> tuple[Agent, asyncio.Task[None]]:
        async def work() -> None:
            async with Mesh.connect(url, patience=None) as mesh:
                await agent.serve(mesh)

        agent = application(lease=10.0)
        task = asyncio.create_task(work())
        while not (task.done() or (agent.serving and agent.serving.parts.counters.sweeps)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return agent, task

    running = [await start() for _ in range(agents)]
    say("ready")
    while word := await heard():
        for _ in range(len(running) if word == "roll" else 1):
            if word == "roll":
                running.append(await start())
            agent, task = running.pop(0)
            agent.stop()
            await task
        say(warnings.count)


def _idle(server: Server, seconds: float) -> tuple[float, float]:
    """Return the commands per second that Redis executes, and the share of a core that it uses."""

    def read() -> tuple[float, float]:
        info: Any = server.client.info("stats")
        return info["total_commands_processed"], server.cpu

    before = read()
    time.sleep(seconds)
    after = read()
    return (after[0] - before[0]) / seconds, (after[1] - before[1]) / seconds


def _roll(children: list[Child]) -> int:
    """Replace every agent, and return the number of warnings that all agents have logged."""
    warnings = 0
    for child in children:
        child.say("roll")
        warnings += child.hear(600.0)
    return warnings


def _restart_under_load(mesh: SyncMesh, children: list[Child]) -> list[Figure]:
    handles: list[Any] = []
    with ThreadPoolExecutor(1) as thread:
        rolling = thread.submit(_roll, children)
        for number in itertools.count():
            handles += [mesh.enqueue(type_name(type)) for type in range(BUSY_TYPES)]
            handles.append(mesh.start(workflow_name(number % 3)))
            if rolling.done():
                break
            time.sleep(ROUND_S)
    results = mesh.results(handles, timeout=120, raising=False)
    return [
        Figure.shown("tasks and runs during a rolling restart", "", [len(handles)]),
        Figure.at_most("lost or failed", "", [sum(isinstance(result, MeshError) for result in results)], 0),
        Figure.at_most("timeouts and other warnings of the agents", "", [rolling.result()], 0),
    ]


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Measure one fleet. Its agents share a few processes, and each has its own connections."""
    say(f"fleet: {size.fleet} agents with {TYPES} task types")
    with Server() as server, SyncMesh.connect(server.url) as mesh:
        counts = [min(AGENTS_PER_PROCESS, size.fleet - first) for first in range(0, size.fleet, AGENTS_PER_PROCESS)]
        children = [server.child("fleet", agents=count).ready() for count in counts]
        until(lambda: len(mesh.agents()) == size.fleet, 60.0, "all agents have joined")
        mesh.call(type_name(0), timeout=60)
        time.sleep(size.idle)
        commands, cpu = _idle(server, size.fleet_watched / 4)
        clients: Any = server.client.info("clients")
        say("fleet: one agent leaves")
        children[0].say("leave")
        children[0].hear(60.0)
        _, cpu_after = _idle(server, size.fleet_watched)
        say("fleet: a rolling restart")
        return [
            Figure.at_most("commands of each idle agent", "/s", [commands / size.fleet], 60),
            Figure.shown("connections of each idle agent", "", [clients["connected_clients"] / size.fleet]),
            Figure.shown("Redis CPU for the idle fleet", "% of a core", [100 * cpu]),
            Figure.against(
                "after an agent has left", "% of a core", [100 * cpu_after], "before", [100 * cpu], most=1.5
            ),
            *_restart_under_load(mesh, children),
        ]


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"fleet": serve}
