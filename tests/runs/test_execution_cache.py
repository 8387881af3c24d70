"""A parked run with a long journal continues from memory, with the same results as after a replay."""

from __future__ import annotations

import asyncio
import contextlib
import decimal
import gc
import io
import itertools
import random
import sys
import tracemalloc
from collections import Counter
from contextvars import ContextVar

import pytest
from pydantic import BaseModel

from streammesh import Agent, Run
from streammesh.agent.runs import execution_cache, run_executor
from streammesh.errors import ConfigError, RunFailed
from streammesh.testing import working
from tests.inspection.test_metrics import scraped
from tests.support.eventually import eventually
from tests.support.seeds import seeds
from tests.support.serving import seen_ready

pytestmark = pytest.mark.anyio

session = ContextVar("session")


async def double(n):
    return 2 * n


async def lengthen(run, steps=execution_cache.MIN_RECORDS):
    for n in range(steps):
        await run.step(double, n)


async def tally(run, total=0, steps=execution_cache.MIN_RECORDS):
    await lengthen(run, steps)
    while (word := await run.signal("say")) != "bye":
        if word == "again":
            run.continue_as_new(total=total + 1000)
        total += await run.step(double, word) + await run.call("echo", n=1)
        run.emit(total)
    return total


class Fleet:
    """Agents with one workflow. ``replays`` counts how often each agent has executed it from the start."""

    def __init__(self, mesh):
        self.mesh, self.replays, self.agents, self.tasks = mesh, Counter(), {}, []

    def declare(self, name, body=tally, middleware=None, **options):
        agent = Agent(name, lease=30.0, **options)

        @agent.capability("echo")
        async def echo(n):
            return n

        @agent.workflow("talk")
        async def talk(run: Run, **input):
            self.replays[name] += 1
            return await body(run, **input)

        if middleware:
            agent.around(middleware)
        return agent

    async def add(self, name, *arguments, **options):
        agent = self.agents[name] = self.declare(name, *arguments, **options)
        self.tasks.append(asyncio.create_task(agent.serve(self.mesh)))
        await seen_ready(self.mesh, agent)

    async def wake(self, name, action):
        """Await ``action``, and let only the agent ``name`` execute the run until it parks again."""
        for other, agent in self.agents.items():
            claimer = agent.serving.parts.runs
            claimer.slots.resize(256 if other == name else 0)
            claimer.wake()
        # A claim that is already in flight could still take the run.
        await eventually(lambda: not any(agent.serving.parts.runs.slots.reserved for agent in self.agents.values()))
        await action
        await eventually(self.is_idle, timeout=60)

    async def is_idle(self):
        head = await self.mesh.run("r").head()
        busy = any(agent.serving.parts.runs.slots.running for agent in self.agents.values())
        return head.state == "parked" and not busy and not any(what.startswith("task") for what in head.open.values())

    async def start(self, name, **options):
        await self.wake(name, self.mesh.start("talk", id="r", **options))

    async def say(self, name, *words):
        for word in words:
            await self.wake(name, self.mesh.run("r").signal("say", word))

    async def result(self):
        await self.mesh.run("r").signal("say", "bye")
        return await self.mesh.run("r").result(60)

    def cache(self, name):
        return self.agents[name].serving.parts.run_executor.services.cache

    async def hits_and_misses(self):
        found = await scraped(self.mesh)
        return [found[f"streammesh_run_cache_{what}_total", "talk"] for what in ("hits", "misses")]


@pytest.fixture
async def fleet(mesh, monkeypatch):
    monkeypatch.setattr(run_executor, "LINGER_S", 0.005)
    fleet = Fleet(mesh)
    yield fleet
    for agent in fleet.agents.values():
        agent.stop()
    await asyncio.gather(*fleet.tasks)


@pytest.mark.parametrize("steps", [execution_cache.MIN_RECORDS, 600], ids=["inline", "paged"])
async def test_cached_run_wakes_without_a_replay_and_is_freed_when_it_ends(fleet, steps):
    await fleet.add("a")
    await fleet.start("a", steps=steps)
    await fleet.say("a", 1, 2, 3)
    assert await fleet.result() == 15
    assert fleet.replays == {"a": 1}
    hits, misses = await fleet.hits_and_misses()
    assert (hits >= 4, misses) == (True, 0)
    services = fleet.agents["a"].serving.parts.run_executor.services
    await eventually(lambda: (services.cache.used, services.journal_memory.reserved) == (0, 0))


@pytest.mark.parametrize("seed", seeds(3))
async def test_run_that_moves_between_agents_is_replayed_once_per_agent_and_streams_no_duplicates(fleet, seed):
    draw = random.Random(seed)
    for name in "abc":
        await fleet.add(name)
    await fleet.start("a")
    words = [draw.randrange(100) for _ in range(10)]
    for word in words:
        await fleet.say(draw.choice("abc"), word)
    totals = [*itertools.accumulate(2 * word + 1 for word in words)]
    assert await fleet.result() == totals[-1]
    assert set(fleet.replays.values()) == {1}
    assert [chunk.value async for chunk in fleet.mesh.run("r").stream()] == totals


async def test_run_that_continued_as_new_on_another_agent_is_replayed(fleet):
    await fleet.add("a")
    await fleet.add("b")
    await fleet.start("a")
    await fleet.say("b", "again", 5)
    await fleet.say("a", 1)
    assert await fleet.result() == 1014


async def test_replaced_run_does_not_continue_the_cached_execution(fleet):
    await fleet.add("a")
    await fleet.add("b")
    await fleet.start("a")
    await fleet.start("b", total=500, on_conflict="replace")
    await fleet.say("a", 1)
    assert await fleet.result() == 503


@pytest.mark.parametrize("steps", [execution_cache.MIN_RECORDS, 600], ids=["inline", "paged"])
async def test_cached_run_is_discarded_if_its_journal_was_truncated_and_another_agent_continued_the_run(fleet, steps):
    await fleet.add("a")
    await fleet.add("b")
    await fleet.start("a", steps=steps)
    command, keys = fleet.mesh.store.command, fleet.mesh.keys
    head, length = await command("HGETALL", keys.run("r")), await command("LLEN", keys.journal("r"))
    await fleet.say("a", 100)
    await command("DEL", keys.run("r"), *await command("KEYS", keys.task("r~*")))
    await command("HSET", keys.run("r"), *head)
    await command("LTRIM", keys.journal("r"), 0, length - 1)
    await fleet.say("b", 1)
    await fleet.say("a", 2)
    assert await fleet.result() == 8
    assert fleet.replays["a"] == 2


async def test_run_that_failed_on_another_agent_and_was_retried_gets_the_new_step_result(fleet):
    broken = [True]

    async def flaky():
        if broken:
            raise OSError("the service is down")
        return 7

    async def body(run):
        await lengthen(run)
        await run.signal("say")
        return await run.step(flaky) + len(await run.signal("say"))

    await fleet.add("a", body)
    await fleet.add("b", body)
    await fleet.start("a")
    run = fleet.mesh.run("r")

    async def fail_and_retry():
        await run.signal("say")
        with pytest.raises(RunFailed):
            await run.result(60)
        broken.clear()
        await run.retry()

    await fleet.wake("b", fail_and_retry())
    await fleet.wake("a", run.signal("other"))
    assert await fleet.result() == 10


async def test_cached_run_is_discarded_if_a_retry_superseded_a_result_that_it_has_seen(fleet):
    answers = iter(["invalid", "valid"])

    async def ask():
        return next(answers)

    async def body(run):
        await lengthen(run)
        answer, path = await run.step(ask), run.last_path
        await run.signal("say")
        if answer == "invalid":
            run.blame(error := ValueError(answer), path)
            raise error
        await run.signal("say")
        return answer

    await fleet.add("a", body)
    await fleet.add("b", body)
    await fleet.start("a")
    run, cached = fleet.mesh.run("r"), fleet.cache("a").peek("r")
    assert await fleet.mesh.journal.has_only_grown("r", cached.token, 0)

    async def fail_and_retry():
        await run.signal("say")
        with pytest.raises(RunFailed):
            await run.result(60)
        await run.retry()

    await fleet.wake("b", fail_and_retry())
    # The result alone proves too little, because a failed catch-up also leads to a replay.
    assert not await fleet.mesh.journal.has_only_grown("r", cached.token, 0)
    await fleet.wake("a", run.signal("other"))
    assert await fleet.result() == "valid"


async def test_old_agent_leaves_a_cached_run_to_a_newer_agent_once_the_journal_has_an_unknown_patch(fleet):
    async def patched(run):
        await lengthen(run)
        total = 0
        while (word := await run.signal("say")) != "bye":
            total += await run.step(double, 10) if run.patched("bonus") else 0
            total += await run.step(double, word) + await run.call("echo", n=1)
        return total

    await fleet.add("old")
    await fleet.add("new", patched)
    await fleet.start("old")
    await fleet.say("new", 1)

    async def hand_over():
        await fleet.mesh.run("r").signal("say", 2)
        await eventually(lambda: fleet.replays["old"] == 2, timeout=60)
        fleet.agents.pop("old").stop()
        fleet.agents["new"].serving.parts.runs.slots.resize(256)
        fleet.agents["new"].serving.parts.runs.wake()

    await fleet.wake("old", hand_over())
    assert await fleet.result() == 48


async def test_cached_run_gets_stuck_if_it_awaits_a_timer_that_an_agent_with_different_code_cancelled(fleet):
    def version(cancels):
        async def body(run):
            await lengthen(run)
            timer = asyncio.create_task(run.sleep(3600))
            await run.signal("say")
            if cancels:
                timer.cancel()
            await run.signal("say")
            await timer

        return body

    await fleet.add("keeps", version(False))
    await fleet.add("cancels", version(True))
    await fleet.start("keeps")
    await fleet.say("cancels", 1)
    fleet.agents.pop("cancels").stop()
    await fleet.tasks[1]
    fleet.agents["keeps"].serving.parts.runs.slots.resize(256)
    fleet.agents["keeps"].serving.parts.runs.wake()
    run = fleet.mesh.run("r")
    await run.signal("say")

    async def error():
        head = await run.head()
        return head.state == "stuck" and head.fields["error"]

    assert "records it as cancelled" in await eventually(error, timeout=60)
    assert fleet.replays["keeps"] == 1


async def open_session(work):
    if work.kind != "run":
        yield
        return
    current = {"open": True}
    token = session.set(current)
    yield
    current["open"] = False
    session.reset(token)


async def is_session_open():
    return session.get()["open"]


async def test_cached_run_and_its_steps_see_context_variables_set_by_middleware_in_the_current_activation(fleet):
    async def watch(run, name):
        await run.signal(name)
        return [session.get()["open"], await run.step(is_session_open)]

    async def body(run):
        await lengthen(run)
        return await asyncio.gather(watch(run, "first"), watch(run, "say"))

    await fleet.add("a", body, open_session, read_only_context=True)
    await fleet.start("a")
    await fleet.wake("a", fleet.mesh.run("r").signal("first"))
    assert await fleet.result() == [[True, True], [True, True]]
    assert fleet.replays == {"a": 1}


async def read_session():
    return session.get()


async def test_workflow_changes_to_a_dict_set_by_middleware_are_still_visible_to_steps_after_parking(fleet):
    async def body(run):
        session.get()["tenant"] = "acme"
        await lengthen(run)
        await run.signal("say")
        return await run.step(read_session)

    await fleet.add("a", body, open_session)
    await fleet.start("a")
    assert await fleet.result() == {"open": True, "tenant": "acme"}
    assert await fleet.hits_and_misses() == [0, 1]


async def test_run_stays_cached_by_default_if_middleware_sets_a_context_variable_to_a_string(fleet):
    async def name_activation(work):
        if work.kind == "run":
            session.set(f"activation {work.attempt}")
        yield

    async def body(run):
        await lengthen(run)
        await run.signal("say")
        return await run.step(read_session)

    await fleet.add("a", body, name_activation)
    await fleet.start("a")
    assert await fleet.result() == "activation 2"
    assert fleet.replays == {"a": 1}


async def test_cached_run_keeps_its_decimal_precision_under_middleware(fleet):
    async def body(run):
        decimal.getcontext().prec = 3
        await lengthen(run)
        await run.signal("say")
        return str(decimal.Decimal(1) / 3)

    await fleet.add("a", body, open_session, read_only_context=True)
    await fleet.start("a")
    assert await fleet.result() == "0.333"
    assert fleet.replays == {"a": 1}


async def test_resetting_a_context_variable_after_parking_restores_the_latest_value_set_by_middleware(fleet):
    async def body(run):
        await lengthen(run)
        token = session.set({"open": "mine"})
        await run.signal("say")
        mine = await run.step(is_session_open)
        session.reset(token)
        return [mine, await run.step(is_session_open)]

    await fleet.add("a", body, open_session, read_only_context=True)
    await fleet.start("a")
    assert await fleet.result() == ["mine", True]
    assert await fleet.hits_and_misses() == [0, 1]


async def test_run_that_parks_inside_redirect_stdout_does_not_keep_the_redirection(fleet):
    async def body(run):
        await lengthen(run)
        with contextlib.redirect_stdout(io.StringIO()):
            await run.signal("say")

    stdout = sys.stdout
    await fleet.add("a", body)
    await fleet.start("a")
    assert sys.stdout is stdout


async def test_evicted_run_is_replayed_and_its_finally_block_runs_only_at_its_end(fleet, monkeypatch):
    cleanups = []

    async def body(run):
        try:
            return await tally(run)
        finally:
            cleanups.append(run.id)

    monkeypatch.setattr(execution_cache, "KEEP_S", 0.0)
    await fleet.add("a", body)
    await fleet.start("a")
    await eventually(lambda: fleet.cache("a").used == 0)
    gc.collect()
    assert cleanups == []
    assert await fleet.result() == 0
    assert (fleet.replays, cleanups) == ({"a": 2}, ["r"])
    assert await fleet.hits_and_misses() == [0, 1]


class Row(BaseModel):
    id: int
    sku: str
    tags: list[str]


async def text(turn):
    return f"{turn} " * 1000


async def emoji(turn):
    return f"{turn} " * 1000 + "🙂"


async def numbers(turn):
    return [turn + 0.5] * 200


async def rows(turn):
    return [{"id": 1000 + n, "sku": f"sku-{turn}", "tags": ["new"]} for n in range(15)]


async def models(turn) -> list[Row]:
    return [Row(**row) for row in await rows(turn)]


@pytest.mark.full
@pytest.mark.parametrize(
    "reply", [rows, *(pytest.param(reply, marks=pytest.mark.slow) for reply in (text, emoji, numbers, models))]
)
async def test_cached_runs_use_no_more_memory_than_the_limit(fleet, reply):
    limit, count = 3_000_000, 16

    async def chat(run):
        history = [await run.step(reply, turn) for turn in range(execution_cache.MIN_RECORDS)]
        await run.signal("say")
        return len(history)

    async def all_parked():
        return all([(await run.head()).state == "parked" for run in runs])

    await fleet.add("a", chat, run_cache=limit)
    tracemalloc.start()
    try:
        runs = [await fleet.mesh.start("talk") for _ in range(count)]
        await eventually(all_parked, timeout=60)
        cache = fleet.cache("a")
        assert limit / 2 < cache.used <= limit
        gc.collect()
        full = tracemalloc.get_traced_memory()[0]
        cache.close()
        gc.collect()
        assert limit / 10 < full - tracemalloc.get_traced_memory()[0] <= limit
    finally:
        tracemalloc.stop()


async def test_cached_run_keeps_nothing_of_the_arguments_of_its_last_step(fleet):
    async def body(run):
        await lengthen(run)
        await run.step(len, [{"text": f"{n:02}" * 25_000} for n in range(40)])
        await run.signal("say")

    await fleet.add("a", body)
    tracemalloc.start()
    try:
        await fleet.start("a")
        assert fleet.cache("a").used
        gc.collect()
        full = tracemalloc.get_traced_memory()[0]
        fleet.cache("a").close()
        gc.collect()
        assert full - tracemalloc.get_traced_memory()[0] < 1_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("options", "steps"), [({"run_cache": 0}, execution_cache.MIN_RECORDS), ({}, 1)])
async def test_run_is_replayed_if_the_cache_is_off_or_the_journal_is_short(fleet, options, steps):
    await fleet.add("a", **options)
    await fleet.start("a", steps=steps)
    assert await fleet.result() == 0
    assert fleet.replays == {"a": 2}
    assert await fleet.hits_and_misses() == [0, 0]


async def test_agent_started_by_the_testing_helper_replays_a_parked_run_instead_of_using_the_run_cache(fleet):
    async with working(fleet.mesh, fleet.declare("a")):
        await fleet.start("a")
        assert await fleet.result() == 0
    assert fleet.replays == {"a": 2}


def test_negative_cache_size_is_rejected():
    with pytest.raises(ConfigError, match="run_cache"):
        Agent("a", run_cache=-1)
