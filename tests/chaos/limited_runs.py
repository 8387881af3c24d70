"""The runs with limits in a chaos run, and the check that they kept their limits and their order.

Each run appends marks to a list in Redis, atomically with its journal. A run is in progress from its first mark to its
last, so the check needs neither a clock nor the keys of the limits.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from streammesh import Agent, Mesh, Reject, Run

TOTAL, KEYS = 4, 7
WORKFLOWS = ("turn", "note")
FATES = ("plain", "plain", "child", "again", "retry", "cancel", "terminate", "erase", "pause")


@dataclass(frozen=True, slots=True)
class Turn:
    """A planned run. Its ID is ``<key>:<number>``, and a client acts on it ``after`` seconds after its start."""

    id: str
    workflow: str
    fate: str
    after: float = 0.0


def key_of(id: str) -> str:
    return id.partition(":")[0]


def make_turns(seed: int, count: int) -> list[Turn]:
    dice = random.Random(f"turns {seed}")
    return [
        Turn(f"k{dice.randrange(KEYS)}:{n}", dice.choice(WORKFLOWS), FATES[n % len(FATES)], dice.expovariate(0.7))
        for n in range(count)
    ]


async def turn(run: Run, mark: str, fate: str, fixed: str = "") -> None:
    await run.redis(("RPUSH", run.key("marks"), mark))
    await asyncio.sleep(run.random().uniform(0.02, 0.2))
    if fate == "again":
        run.continue_as_new(mark=mark, fate="plain")
    elif fate in ("child", "cancel", "terminate"):
        await run.child("note", mark=mark, fate="plain")
    elif fate == "retry":
        await run.call("check", fixed=fixed)
        mark += " retried"
    await run.redis(("RPUSH", run.key("marks"), mark))


def declare(agent: Agent, total: int | None = TOTAL) -> None:
    agent.limit("chat", each="key", strict=True)
    if total:
        agent.limit("all", concurrency=total)
    for name in WORKFLOWS:
        agent.workflow(name, limits=list(agent.limits))(turn)

    @agent.capability("check")
    def check(fixed: str) -> None:
        if not Path(fixed).exists():
            raise Reject("it fails until the client retries the run")


async def play_turns(
    mesh: Mesh, turns: Sequence[Turn], seconds: float, folder: Path, surely: Callable[..., Awaitable[None]]
) -> None:
    """Start the runs in order over ``seconds``, and act on them. ``surely`` repeats a call until it succeeds."""

    async def retry(id: str) -> None:
        while (state := (await mesh.run(id).head()).state) != "succeeded":
            if state == "failed":
                (folder / id).touch()
                await mesh.run(id).retry()
            await asyncio.sleep(0.2)

    async def act(one: Turn) -> None:
        await asyncio.sleep(one.after)
        if one.fate == "retry":
            await surely(partial(retry, one.id))
        elif one.fate == "erase":
            await surely(partial(mesh.erase, runs=[one.id]))
        elif one.fate in ("cancel", "terminate", "pause"):
            await surely(getattr(mesh.run(one.id), one.fate))
        if one.fate == "pause":
            await asyncio.sleep(0.3)
            await surely(mesh.run(one.id).resume)

    async with asyncio.TaskGroup() as group:
        for one in turns:
            input = {"mark": one.id, "fate": one.fate, "fixed": str(folder / one.id)}
            await surely(partial(mesh.start, one.workflow, input, id=one.id, key=key_of(one.id)))
            group.create_task(act(one))
            await asyncio.sleep(seconds / len(turns))


def in_progress(marks: Sequence[str]) -> Iterator[list[str]]:
    """Yield the runs that are in progress at each mark."""
    last = {mark: place for place, mark in enumerate(marks)}
    for place in range(len(marks)):
        yield sorted({mark for mark in marks[: place + 1] if last[mark] >= place})


def violations(turns: Sequence[Turn], marks: Sequence[str], total: int = TOTAL) -> Iterator[str]:
    for runs in in_progress(marks):
        if len(runs) > total or len({*map(key_of, runs)}) < len(runs):
            yield f"a limit was exceeded by {runs}"
    planned = [one.id for one in turns if one.id in marks]
    begun = [mark for mark in dict.fromkeys(marks) if mark in planned]
    if sorted(begun, key=key_of) != sorted(planned, key=key_of):
        yield f"the runs of a key began out of order: {sorted(begun, key=key_of)}"
    for one in turns:
        count = marks.count(one.id) + marks.count(f"{one.id} retried")
        if count != {"plain": 2, "pause": 2, "retry": 2, "again": 3, "child": 4}.get(one.fate, count):
            yield f"{one.id} ({one.fate}) left {count} marks"
