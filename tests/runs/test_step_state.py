"""The ``state`` of library steps ends up as if the steps had changed it directly, also in a replay."""

import argparse
import asyncio
import enum
import io
import random
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest

from streammesh import Agent
from streammesh.errors import RunFailed, StepFailed
from streammesh.runs.engine.step_state.tracking import _warn_once
from streammesh.testing import run_until_idle
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.seeds import seeds


class Color(enum.Enum):
    RED = 1


class Pair(NamedTuple):
    a: Any
    b: Any


@dataclass
class Record:
    a: Any = None
    b: Any = None


@dataclass(slots=True)
class Slotted:
    a: Any = None
    b: Any = None


class Model(pydantic.BaseModel):
    a: Any = None
    b: Any = None


class Plain:
    def __init__(self, a, b=None):
        self.a, self.b = a, b


OBJECTS = (Record, Slotted, Model, Plain, SimpleNamespace)
LEAVES = [
    *(None, True, 1, 1.0, 2**70, float("inf"), "at", "é", b"\xff", Color.RED, Decimal("1.10"), UUID(int=7)),
    *(date(2026, 1, 2), datetime(2026, 7, 1, tzinfo=ZoneInfo("Europe/Paris")), timedelta(-1, 2, 3), Path("a/b")),
    *(frozenset([1]), pydantic.HttpUrl("https://example.com")),
]
KEYS = ["a", "b", 7, (1, "x"), Color.RED, None]


def outline(value, seen):
    """Describe the types, order and aliasing of a value, and add its mutable objects to ``seen``."""
    if isinstance(value, tuple):
        return [type(value).__name__, *(outline(item, seen) for item in value)]
    if not isinstance(value, (list, deque, dict, set, *OBJECTS)):
        return repr(value)
    if id(value) in seen:
        return [*seen].index(id(value))
    seen[id(value)] = value
    if isinstance(value, OBJECTS):
        items = [value.a, getattr(value, "b", None), *sorted(getattr(value, "model_fields_set", ()))]
    else:
        items = value.items() if isinstance(value, dict) else sorted(value, key=repr) if type(value) is set else value
    return [type(value).__name__, *(outline(item, seen) for item in items)]


def new_value(rng, known, depth=2):
    if not depth or rng.random() < 0.3:
        return rng.choice(rng.choice([LEAVES, LEAVES, known]))
    a, b = new_value(rng, known, depth - 1), new_value(rng, known, depth - 1)
    mappings = [kind({rng.choice(KEYS): a}) for kind in (dict, OrderedDict, partial(defaultdict, list))]
    others = [[a, b], deque([a, b], 3), (a, b), Pair(a, b), {rng.choice(KEYS)}, Counter("aab")]
    return rng.choice([*mappings, *others, *(kind(a=a) for kind in OBJECTS)])


async def mutate(seed, state):
    rng = random.Random(seed)
    for _ in range(rng.randrange(6)):
        outline(state, seen := {})
        target, value, key = rng.choice([*seen.values()]), new_value(rng, [*seen.values()]), rng.choice(KEYS)
        if isinstance(target, OBJECTS):
            setattr(target, rng.choice("ab"), value)
        elif isinstance(target, set):
            target ^= {key}
        elif isinstance(target, dict):
            if target and rng.random() < 0.5:
                value = target.pop(key := rng.choice([*target]))
            if rng.random() < 0.8:
                target[key] = value
        elif target and rng.random() < 0.5:
            rng.choice([target.reverse, target.pop, partial(target.__setitem__, 0, value)])()
        else:
            target.append(value)
    await asyncio.sleep(rng.choice([0, 0, 0.002]))
    if rng.random() < 0.2:
        raise OSError


async def generated_program(seed, call):
    """Rounds of concurrent steps, some of which fail. Returns the state after each round."""
    rng, state, outlines = random.Random(seed), Record([], {"a": 1, "b": 2}), []
    for _ in range(5):
        steps = [call(partial(mutate, rng.random()), state) for _ in range(rng.choice([1, 1, 3]))]
        errors = await asyncio.gather(*steps, return_exceptions=True)
        outlines.append([[error is None for error in errors], outline(state, {})])
    return outlines


def step(run, name, function, *, state, **options):
    return run.library_step(name, partial(function, state), state=state, **options)


def hosting(workflow):
    agent = Agent("host")
    agent.workflow("flow")(workflow)
    return agent


async def result_of(mesh, workflow, replayed=True):
    handle = await mesh.start("flow")
    await run_until_idle(mesh, hosting(workflow), replay_every_step=replayed)
    return await handle.result(10)


@pytest.mark.parametrize("programs", [40, pytest.param(600, marks=pytest.mark.slow)])
@pytest.mark.parametrize("replayed", [False, True], ids=["live", "replayed"])
async def test_generated_changes_have_the_same_effect_as_without_steps(mesh, replayed, programs):
    async def flow(run, seed: int):
        return await generated_program(seed, lambda function, state: step(run, "edit", function, state=state))

    handles = [await mesh.start("flow", seed=seed) for seed in range(programs)]
    await run_until_idle(mesh, hosting(flow), replay_every_step=replayed, timeout=600)
    for seed, handle in enumerate(handles):
        assert await handle.result(10) == await generated_program(seed, lambda function, state: function(state)), seed


@pytest.mark.parametrize("seed", seeds(4))
async def test_overlapping_steps_and_workflow_code_leave_the_same_common_object_in_a_replay(mesh, seed):
    endings = []

    def add(name, totals):
        totals["count"] += 1
        totals["log"].append(name)
        totals["by name"][name] = Record(name)

    async def work(name, delay, state):
        add(f"{name} began", state.a)
        await asyncio.sleep(delay)
        await asyncio.to_thread(state.a["log"].append, f"{name} ended")

    async def flow(run):
        totals, rng = {"count": 0, "log": [], "by name": {}}, random.Random(seed)

        async def task(number):
            for turn in range(4):
                await step(run, "add", partial(work, f"{number}.{turn}", rng.random() / 200), state=Record(totals))
                add(f"hook {number}.{turn}", totals)
                await run.step(asyncio.sleep, rng.random() / 200)
                totals["count"] += 1

        await asyncio.gather(*map(task, range(6)))
        endings.append(repr(totals))
        await run.sleep(3600)
        return totals["count"], len(totals["log"])

    handle = await mesh.start("flow")
    await run_until_idle(mesh, hosting(flow), timers=False)
    await run_until_idle(mesh, hosting(flow))
    assert (await handle.result(10), len(endings), endings[0]) == ([72, 72], 2, endings[1])


async def test_finished_step_is_not_repeated_if_a_concurrent_step_is_interrupted(mesh, serve):
    gate, calls = asyncio.Event(), []

    async def add(item, state):
        await (gate.wait() if item == "slow" else asyncio.sleep(0))
        state.append(item)
        calls.append(item)

    async def flow(run):
        cart = []
        await asyncio.gather(*(step(run, item, partial(add, item), state=cart) for item in ("slow", "quick")))
        return cart

    async def recorded():
        return any(record.get("name") == "quick" for record in await handle.history())

    first = Agent("first", grace=0.1)
    first.workflow("flow")(flow)
    serving, handle = asyncio.create_task(first.serve(mesh)), await mesh.start("flow")
    await eventually(recorded)
    first.stop()
    await serving
    gate.set()
    await serve(hosting(flow))
    assert await handle.result(30) == calls == ["quick", "slow"]


async def test_cancelled_step_that_has_changed_its_state_is_reported(mesh, caplog):
    async def hang(state):
        state.append("lost")
        await asyncio.Event().wait()

    async def flow(run):
        hanging = asyncio.create_task(step(run, "hang", hang, state=[]))
        await run.step(asyncio.sleep, 0.01)
        hanging.cancel()
        await run.step(asyncio.sleep, 0)

    _warn_once.cache_clear()
    await result_of(mesh, flow)
    assert "a replay lacks the step's changes" in caplog.text


async def test_identity_subclasses_and_lists_that_outlive_the_run_survive_replays(mesh):
    histories = {}

    class Cart(list): ...

    class Options(argparse.Namespace): ...

    async def use(state):
        state.add(state.prices[state.item])
        state.history.append("once")
        state.options.account = "savings"

    async def flow(run):
        item, cart, history = Plain(1), Cart(), histories.setdefault(run.id, [])
        state = SimpleNamespace(item=item, prices={item: 3}, cart=cart, add=cart.append, history=history)
        state.options = Options(account="checking")
        await step(run, "use", use, state=state)
        await step(run, "use", use, state=state)
        return [*cart, *history, state.options.account]

    assert await result_of(mesh, flow) == [3, 3, "once", "once", "savings"]


async def test_value_without_a_json_form_works_live_and_raises_only_if_used_after_a_replay(mesh, caplog):
    used = [True]

    async def choose(state):
        state.a, state.b = Fraction(1, 3), "plain"

    async def flow(run):
        await step(run, f"choose-{mesh.namespace}", choose, state=(state := Record("default")))
        return str(state.a) if used else state.b

    assert await result_of(mesh, flow, False) == "1/3"
    with pytest.raises(RunFailed, match=r"stored a Fraction .* store its ID"):
        await result_of(mesh, flow)
    used.clear()
    assert await result_of(mesh, flow) == "plain"
    assert caplog.text.count("Fraction that cannot be journaled") == 1


@pytest.mark.parametrize("replayed", [False, True], ids=["live", "replayed"])
async def test_client_that_a_step_opens_on_first_use_is_opened_again_after_a_replay(mesh, replayed):
    async def read(state):
        if not state._connected:
            state.client, state._connected = Plain(io.StringIO("text"), 0), True
        state.client.b += 1
        state.texts.append(state.client.a.getvalue())

    async def flow(run):
        state = SimpleNamespace(client=None, _connected=False, texts=[], password="hunter2")
        for _ in range(2):
            await step(run, "read", read, state=state)
        await run.sleep(3600)
        return state.texts, run.id

    texts, id = await result_of(mesh, flow, replayed)
    assert texts == ["text", "text"]
    assert "hunter2" not in str(await mesh.run(id).history())


@pytest.mark.parametrize("fails", [False, True])
async def test_large_change_survives_a_replay(mesh, fails):
    async def download(state):
        state.a = b"\xff" * 2_000_000
        return 1 / (not fails)

    async def flow(run):
        downloading = step(run, "download", download, state=(state := Record()))
        [result] = await asyncio.gather(downloading, return_exceptions=True)
        return result == 1, len(state.a)

    assert await result_of(mesh, flow) == [not fails, 2_000_000]


@pytest.mark.parametrize("counts", [False, True])
async def test_retried_run_gets_the_changes_of_reused_steps_unless_a_total_would_be_wrong(mesh, serve, counts):
    outage, calls = {"a"}, []

    async def add(item, state):
        calls.append(item)
        state.a.append(item)
        assert item not in outage
        state.b += counts

    async def flow(run):
        done, errors = Record([], 0), []
        for item in "abc":
            try:
                await step(run, "add", partial(add, item), retry_key=item, state=done)
            except StepFailed as error:
                errors.append(error)
        if errors:
            raise errors[0]
        return done.a

    await serve(hosting(flow))
    await reaches(handle := await mesh.start("flow"), "failed")
    outage.clear()
    await handle.retry()
    if counts:
        await reaches(handle, "stuck")
        assert "may overwrite the change" in (await handle.head()).fields["error"]
    else:
        assert (await handle.result(30), calls) == ([*"abc"], [*"abca"])


async def test_deployment_may_add_a_field_but_a_renamed_field_makes_the_run_stuck(mesh):
    def release(name, with_tags):
        @dataclass
        class Item:
            number: int
            if with_tags:
                tags: list = field(default_factory=list)

        async def add(state):
            state[name].append(Item(7))

        async def flow(run):
            await step(run, "add", add, state=(state := {name: [Item(1)]}))
            await run.signal("go")
            return vars(state[name][1])

        return hosting(flow)

    handle = await mesh.start("flow")
    await run_until_idle(mesh, release("items", False))
    await handle.signal("go")
    await run_until_idle(mesh, release("renamed", False))
    assert "no longer fit them: KeyError: 'items'" in (await handle.head()).fields["error"]
    await handle.resume()
    await run_until_idle(mesh, release("items", True))
    assert await handle.result(10) == {"number": 7, "tags": []}


async def test_section_digests_a_table_like_the_argument_of_a_step(mesh):
    shared = [[number] for number in range(200)]

    async def flow(run):
        deps, digests = Record([{"id": number} for number in range(2000)], shared), []
        for table in (shared, deps.a, []):
            digests.append(run._commands.section_digest(deps))
            assert digests[-1] == run._commands.digest_of("", id, (deps,), {})
            table.reverse()
        return digests

    first, after_shared_change, after_own_change = await result_of(mesh, flow)
    assert first == after_shared_change != after_own_change
