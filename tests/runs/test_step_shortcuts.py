"""Local steps have two shortcuts. A run stores the same data with and without them.

A module-level function is inspected only once, and steps that follow each other skip most of the activation's loop.
"""

from __future__ import annotations

import asyncio
import gc
import random
import weakref
from collections import Counter
from dataclasses import dataclass, field
from decimal import Decimal
from enum import IntEnum
from functools import partial, wraps
from typing import Any, TypeVar

import pytest

from streammesh import Agent, Mesh, Reject, Run, injected
from streammesh.agent.runs.local_steps import LocalSteps
from streammesh.agent.runs.run_activation import RunActivation
from streammesh.errors import ConfigError, StepFailed
from streammesh.runs.engine import plain_steps
from streammesh.runs.engine.plain_steps import plain_step
from streammesh.runs.run_store import Commit, Journal
from streammesh.testing.until_idle import working
from tests.support.eventually import eventually
from tests.support.seeds import seeds

T = TypeVar("T")
PRICES = {"pen": [2]}


@dataclass
class Order:
    items: list[str] = field(default_factory=list)


class Level(IntEnum):
    HIGH = 1


@dataclass
class Scene:
    """The objects on which the steps of the current run act."""

    mesh: Mesh
    agents: list[Agent]
    id: str = ""
    calls: Counter[str] = field(default_factory=Counter)


SCENES: list[Scene] = []


def echo(value=None):
    return value


async def echo_async(value=None, suffix="!"):
    return value


def as_number(value=None) -> float:
    return value


async def as_order(value=None) -> Order:
    return Order([repr(type(value))])


def mutate(value=None):
    for part in value.values() if isinstance(value, dict) else (value,):
        if isinstance(part, list) and part is not PRICES["pen"]:
            part.append("changed")
    return [value is PRICES, repr(value)]


def returns_awaitable(value=None):
    return echo_async(value)


async def fails_first(value=None):
    SCENES[-1].calls["fails_first"] += 1
    result = mutate([value] if value is PRICES else value)
    if SCENES[-1].calls["fails_first"] % 2:
        raise ValueError("first attempt")
    return result


def rejects(value=None):
    raise Reject("no")


def names_an_option(value=None, retries=0):
    return retries


def first_of(value: T = None) -> T:
    return value


async def send_signal():
    await SCENES[-1].mesh.run(SCENES[-1].id).signal("go", 1)


async def cancel_run():
    await SCENES[-1].mesh.run(SCENES[-1].id).cancel()
    await asyncio.Event().wait()


async def signal_during_commit():
    """`stored_by` sends a signal just before this step's outcome is written."""


async def pause_run():
    await SCENES[-1].mesh.run(SCENES[-1].id).pause()


async def terminate_run():
    await SCENES[-1].mesh.run(SCENES[-1].id).terminate()


async def drain_agent():
    """Stop the agent that runs this step. The second agent starts when the first has exited."""
    SCENES[-1].agents[0].stop()


FUNCTIONS = (echo, echo_async, as_number, as_order, mutate, returns_awaitable, rejects, names_an_option, first_of)
SCALARS = (None, True, 0, -(2**63), 2**63, 2**64, 1.5, float("nan"), "", "null", '"[\0', "é", "\ud800", b"x")


#: The step that interrupts a program halfway.
INTERRUPTIONS = {"drained": drain_agent, "paused": pause_run, "terminated": terminate_run, "cancelled": cancel_run}


def make_value(rng: random.Random, held: dict[str, Any]) -> Any:
    others = (
        held,
        held["items"],
        {"order": held},
        [1, {"a": None}],
        Order(["pen"]),
        PRICES,
        (1,),
        Decimal(1),
        Level(1),
    )
    return rng.choice(rng.choice((SCALARS, others)))


async def program(run: Run, seed: int, ending: str) -> list[Any]:
    rng, held, outcomes = random.Random(seed), {"items": ["pen"]}, list[Any]()

    async def call(function: Any) -> None:
        value, options = make_value(rng, held), rng.choice(({}, {}, {"retries": 0}, {"at_most_once": True}))
        options = {"retries": 1} if function is fails_first else options
        args, kwargs = rng.choice((((value,), {}), ((), {"value": value})))
        try:
            outcomes.append(repr(await run.step(function, *args, **kwargs, **options)))
        except (StepFailed, ConfigError) as error:
            outcomes.append(f"{type(error).__name__}: {error}")

    unread = 0
    for place in range(40):
        await call(fails_first if place == 5 else rng.choice(FUNCTIONS))
        match rng.randrange(12):
            case 0 | 1:
                await run.step(rng.choice((send_signal, signal_during_commit)))
                unread += 1
            case 2 | 3 if unread:
                outcomes.append(await run.signal("go"))
                unread -= 1
            case 4:
                outcomes.append(await asyncio.gather(run.step(echo_async, 1), run.step(echo_async, 2)))
            case 5:
                run.set_status(place=place, held=held)
            case 6:
                async with asyncio.timeout(600):
                    await call(echo)
        if place == 20 and ending in INTERRUPTIONS:
            # A step runs while the earlier effects are committed, so an interruption would race with that commit.
            await run.step(echo_async)
            await run.step(INTERRUPTIONS[ending])
    return await run.step(rejects) if ending == "failed" else outcomes


async def stored_by(mesh: Mesh, id: str, seed: int, ending: str) -> dict[str, Any]:
    """Run a program, and return its journal, its record and its keys, without times, IDs and tracebacks."""
    agents, send = [Agent("first"), Agent("second")], Journal.commit

    async def overtaken(journal: Journal, me: str, commit: Commit) -> list[str]:
        if any(b"signal_during_commit" in record for record in commit.records):
            await send_signal()
        return await send(journal, me, commit)

    async def reached(*states: str) -> bool:
        return (await run.head()).state in states

    for agent in agents:
        agent.workflow("program")(program)
    SCENES.append(Scene(mesh, agents, id))
    run = await mesh.start("program", {"seed": seed, "ending": ending}, id=id)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Journal, "commit", overtaken)
        if ending == "drained":
            await asyncio.wait_for(agents[0].serve(mesh), 60)
            assert not await reached("succeeded")
        async with working(mesh, agents[1]):
            if ending == "paused":
                await eventually(partial(reached, "paused"), timeout=60)
                await run.resume()
            await eventually(partial(reached, "succeeded", "failed", "cancelled", "stuck"), timeout=60)
    SCENES.pop()
    journal, head = await mesh.journal.history(id), (await run.head()).fields
    keys = (mesh.keys.run(id), mesh.keys.journal(id), mesh.keys.large(id))
    return {
        "journal": [{name: one[name] for name in one.keys() - {"at", "due", "life", "detail"}} for one in journal],
        "fields": sorted(head),
        **{name: head.get(name) for name in ("state", "result", "error", "status", "unread", "committed_at")},
        "keys": [await mesh.store.command("EXISTS", key) for key in keys],
    }


@pytest.mark.parametrize("ending", ["succeeded", "failed", *INTERRUPTIONS])
@pytest.mark.parametrize("seed", seeds(1, with_slow=8))
async def test_generated_workflows_store_the_same_data_with_and_without_the_step_fast_paths(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, seed: int, ending: str
) -> None:
    seed, start_single, singles = (
        random.Random(f"{seed} {ending}").getrandbits(32),
        LocalSteps.start_single,
        list[int](),
    )
    monkeypatch.setattr(LocalSteps, "start_single", lambda steps: (singles.append(1), start_single(steps)))
    fast = await stored_by(mesh, "fast", seed, ending)
    assert singles
    assert fast["state"] == {"failed": "failed", "terminated": "cancelled", "cancelled": "cancelled"}.get(
        ending, "succeeded"
    )
    monkeypatch.setattr(plain_steps, "_inspected", lambda function: None)
    monkeypatch.setattr(RunActivation, "_is_undisturbed", lambda activation: False)
    assert await stored_by(mesh, "general", seed, ending) == fast


def with_resource(order: Order = injected):
    pass


@wraps(echo)
def wrapper(value):
    pass


def replaced():
    pass


original, replaced = replaced, None  # type: ignore[assignment]


def test_step_fast_path_accepts_only_simple_module_level_functions() -> None:
    def nested():
        pass

    assert all(map(plain_step, (echo, echo_async, as_number, as_order, fails_first)))
    others = (names_an_option, first_of, with_resource, wrapper, original, nested, lambda: 1, len, Order, None)
    assert not any(map(plain_step, (*others, partial(echo), Order().__repr__)))


def test_step_inspection_cache_does_not_keep_a_nested_function_alive() -> None:
    def nested():
        pass

    reference = weakref.ref(nested)
    plain_step(nested)
    del nested
    gc.collect()
    assert reference() is None
