"""Runs an agent until nothing is left to do."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    # Only for the type checker: a test session that uses no fixture of these should not pay for the client.
    from streammesh import Agent, Mesh
    from streammesh import sync as plain
from streammesh.testing.leaks import _keys

#: Everything that is due within so many seconds from now is fired.
EVER = 10 * 365 * 86_400.0
#: Seconds after which delayed work is fired though other work goes on, and has not moved: it may wait for that.
PATIENCE = 5.0


@dataclass(frozen=True, slots=True)
class Report:
    """The outcomes of the tasks of a mesh: how many are in each final state, and how many attempts that took.

    ``attempts`` were begun and ``fired`` delayed ones (retries too) were queued during this run; the other numbers
    count every record of the mesh.
    """

    attempts: int
    fired: int
    succeeded: int
    failed: int
    dead: int
    cancelled: int
    expired: int


async def run_until_idle(mesh: Mesh, *agents: Agent, timeout: float = 30.0) -> Report:
    """Run ``agents`` in this process until no work that they offer waits, runs or is delayed, and none of their runs
    moves.

    Delayed tasks, retries and timers of runs are fired ahead of time, as soon as nothing else is at work; schedules and
    deadlines are not.
    Broadcasts are not waited for. The agents leave in order afterwards. Raises TimeoutError, which lists the work that
    was left, after ``timeout`` seconds; and any error with which an agent could not start.
    """
    await _check_sleep()
    serving = [asyncio.create_task(agent.serve(mesh)) for agent in agents]
    attempts = fired = 0
    # A check instead of a cancellation: before Python 3.12 the in-memory server may swallow one.
    clock = asyncio.get_running_loop().time
    began = moved = clock()
    left: list[str] = []
    ready = idle_before = False
    try:
        while True:
            for one in serving:
                if one.done():
                    one.result()
                    raise RuntimeError("an agent stopped before its work was done")
            if not ready:
                ready = {agent.serving.id if agent.serving else "" for agent in agents} <= await _ready(mesh)
            else:
                before, left = left, await _left(mesh, agents)
                moved = moved if left == before else clock()
                # A minute does not pass while a task that its run waits for takes a moment.
                at_rest = not left or clock() - moved > PATIENCE
                soon = await _fire_everything(mesh) if at_rest else 0
                fired += soon
                idle = not (left or soon or await mesh.timers.waiting())
                # Twice: a task that a handler has just enqueued may have been missing at the first check.
                if idle and idle_before:
                    break
                idle_before = idle
            if clock() - began > timeout:
                delayed = await mesh.timers.waiting()
                still = [*await _left(mesh, agents), *([f"{delayed} delayed"] if delayed else [])]
                said = ", ".join(still) or "something comes again and again"
                raise TimeoutError(f"not idle after {timeout:g} s: {said}; does a handler wait, or ask for ever more?")
            # A look costs several calls: after a long wait the next one may come later.
            await asyncio.sleep(min(0.05, max(0.005, (clock() - began) / 20)))
    finally:
        for agent in agents:
            if agent.serving:
                attempts += sum(one.settler.claimed for one in agent.serving.parts.task_claimers)
                fired += agent.serving.parts.counters.fired
            agent.stop()
        await asyncio.gather(*serving, return_exceptions=True)
    states = await _states(mesh)
    return Report(
        attempts, fired, states["succeeded"], states["failed"], states["dead"], states["cancelled"], states["expired"]
    )


async def _check_sleep() -> None:
    """Raise ConfigError where the test has replaced `asyncio.sleep` by something that does not wait: the agents would
    never let go of the loop."""
    turned: list[bool] = []
    asyncio.get_running_loop().call_soon(turned.append, True)
    await asyncio.sleep(0)
    if not turned:
        from streammesh.errors import ConfigError

        raise ConfigError(
            "asyncio.sleep is replaced, and the agents sleep by it, too: write `from asyncio import sleep` in the "
            "module of the handler, and replace sleep there"
        )


@asynccontextmanager
async def working(mesh: Mesh, *agents: Agent, timeout: float = 30.0) -> AsyncIterator[None]:
    """``async with working(mesh, agent):`` the agents serve in this process, ready from the beginning, drained at the
    end.

    Raises any error with which an agent could not start, and TimeoutError when one is not ready after ``timeout``
    seconds.
    """
    await _check_sleep()
    serving = [asyncio.create_task(agent.serve(mesh)) for agent in agents]
    try:
        async with asyncio.timeout(timeout):
            while not {agent.serving.id if agent.serving else "" for agent in agents} <= await _ready(mesh):
                for one in serving:
                    if one.done():
                        one.result()
                await asyncio.sleep(0.005)
        yield
    finally:
        for agent in agents:
            agent.stop()
        await asyncio.gather(*serving, return_exceptions=True)


@contextmanager
def sync_working(mesh: plain.Mesh, *agents: Agent, timeout: float = 30.0) -> Iterator[None]:
    """As `working`, for tests without ``async``: ``with sync_working(sync_mesh, agent):``. The agents serve in the
    thread of that client."""
    span = mesh.wait(lambda own: _entered(own, agents, timeout))
    try:
        yield
    finally:
        mesh.wait(lambda _: span.__aexit__(None, None, None))


async def _entered(mesh: Mesh, agents: tuple[Agent, ...], timeout: float) -> AbstractAsyncContextManager[None]:
    span = working(mesh, *agents, timeout=timeout)
    await span.__aenter__()
    return span


async def _ready(mesh: Mesh) -> set[str]:
    return {one.id for one in await mesh.agents() if one.state == "ready"}


async def _fire_everything(mesh: Mesh) -> int:
    return sum([(await mesh.timers.fire(shard, ahead=EVER)).count for shard in range(mesh.keys.shards)])


async def _left(mesh: Mesh, agents: tuple[Agent, ...]) -> list[str]:
    """The work that these agents have to do now, in words. A stream's length is the number of its unfinished
    entries."""
    keys = mesh.keys
    about = await mesh.registry.capabilities()
    streams = {
        keys.tasks(name, lane, shard): name + ("" if lane == "normal" else f" ({lane})")
        for agent in agents
        for name in agent.handlers
        if not about.get(name, {}).get("paused")
        for lane in ("high", "normal", "low")
        for shard in range(keys.shards)
    }
    for agent in agents:
        if agent.serving:
            for shard in range(keys.shards):
                streams[keys.inbox(agent.serving.id, shard)] = f"the inbox of {agent.serving.id}"
                streams[keys.mail(agent.serving.id, shard)] = f"messages to {agent.serving.id}"
        for name in agent.workflows:
            streams.update((keys.runs(name, shard), f"runs of {name}") for shard in range(keys.shards))
    lengths = await mesh.store.commands([("XLEN", stream) for stream in streams])
    left = [f"{length} of {what}" for what, length in zip(streams.values(), lengths, strict=True) if length]
    names = [name for agent in agents for name in agent.handlers if not about.get(name, {}).get("paused")]
    lines = (await mesh.limits.lines(names)).items()
    left += [f"{count} of {name} in line for its limits" for name, (count, _) in lines if count]
    return left


async def _states(mesh: Mesh) -> Counter[str]:
    records = [key for key in await _keys(mesh) if key.partition("}:")[2].startswith("task:")]
    return Counter(await mesh.store.commands([("HGET", key, "state") for key in records]))
