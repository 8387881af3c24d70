"""Scaling, restarting or killing agents changes when a panel ends, never how it ends.

Each panel collects, votes, holds an auction and publishes. Its agents have one slot and start slowly. A replacement
starts only after its predecessor is gone, so there is no spare agent. `--slow` adds the runs with 1,000 panels.

The panel of team_app.py has LLM agents and a person, and HTTP 429s fail its runs. `--slow` adds 500 of these panels, on
one shard and on a cluster.
"""

import asyncio
import json
import random
import subprocess
import sys
from collections import Counter, defaultdict
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from itertools import pairwise
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.errors import QuestionClosed, RunFailed
from streammesh.testing import working
from tests.chaos import team_app
from tests.chaos.panel_app import MODELS, POOLS, ROLES, pool
from tests.support.eventually import eventually
from tests.support.seeds import FIRST_CASE
from tests.support.topologies import Cluster

pytestmark = pytest.mark.chaos
PANELS_PER_FAULT = 5


class Fleet:
    def __init__(self, mesh, seed, app="tests.chaos.panel_app", pools=POOLS):
        self.mesh, self.dice, self.app = mesh, random.Random(seed), app
        self.pools, self.started = {name: [] for name in pools}, []
        self.faults, self.stopped_experts, self.stopped_pids = Counter(), 0, set()

    def scale(self, name, size, how="terminate"):
        processes = self.pools[name]
        while len(processes) > size:
            self.stopped_pids.add(processes[0].pid)
            getattr(processes.pop(0), how)()
            self.faults[how] += 1
            self.stopped_experts += name in ROLES
        while len(processes) < size:
            words = [self.mesh.url, self.mesh.namespace, name, str(self.dice.uniform(0.2, 1.5))]
            command = [sys.executable, "-m", self.app, *words]
            processes.append(subprocess.Popen(command, cwd=Path(__file__).parents[2], stderr=subprocess.DEVNULL))
            self.started.append(processes[-1])

    def disturb(self, turn):
        name, how = self.dice.choice(POOLS), ("kill", "terminate")[turn % 2]
        if turn % 3 < 2:
            self.scale(name, 0, how)
        self.scale(name, self.dice.choice((0, 1, 1, 2, 3)), how)

    def restore(self):
        for name, processes in self.pools.items():
            self.scale(name, len(processes) or 1)

    def close(self):
        for process in self.started:
            process.kill()
            process.wait()


async def start(mesh, deals):
    return [await mesh.start("panel", id=f"panel-{deal}", deal=deal) for deal in deals]


async def outcomes(mesh, runs):
    results = [await run.result(300) for run in runs]

    async def indexed():
        return await mesh.store.command("SCARD", mesh.keys.user("indexed", 0)) == len(MODELS) * len(runs)

    await eventually(indexed, 120)
    return results


async def undisturbed(url, namespace, deals):
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, *(pool(name, 0) for name in POOLS)):
        return await outcomes(mesh, await start(mesh, deals))


@pytest.mark.parametrize(
    ("count", "seed", "shards"),
    [
        (30, FIRST_CASE, 1),
        *(
            pytest.param(1000, FIRST_CASE + number, shards, marks=[pytest.mark.slow, pytest.mark.timeout(1200)])
            for number, shards in enumerate((1, 1, 1, 3), 1)
        ),
    ],
)
async def test_panels_end_as_without_faults(url, namespace, count, seed, shards):
    deals, runs = range(1000 * seed, 1000 * seed + count), []
    expected = await undisturbed(url, f"calm-{namespace}"[:64], deals)
    async with Mesh.connect(url, namespace=namespace, shards=shards) as mesh:
        with closing(Fleet(mesh, seed)) as fleet:
            fleet.restore()

            async def subscribed():
                return sum(agent.state == "ready" for agent in await mesh.agents()) == len(POOLS)

            await eventually(subscribed, 120)
            for turn, first in enumerate(range(0, count, PANELS_PER_FAULT)):
                runs += await start(mesh, deals[first : first + PANELS_PER_FAULT])
                await asyncio.sleep(fleet.dice.uniform(0.02, 0.3))
                fleet.disturb(turn)
                await asyncio.sleep(fleet.dice.uniform(0.2, 0.8))
            fleet.restore()
            assert await outcomes(mesh, runs) == expected
        assert await mesh.store.command("SMEMBERS", mesh.keys.user("asked-again", 0)) == []
        asked = [int(times) for times in await mesh.store.command("HVALS", mesh.keys.user("asked", 0))]
    repeats = sum(asked) - len(asked)
    sys.stdout.write(f"{dict(fleet.faults)}; {repeats} of {len(asked)} questions were interrupted and asked again\n")
    # An agent runs one handler, and may be settling the previous one.
    assert repeats <= 2 * fleet.stopped_experts
    assert len(asked) > len(ROLES) * count
    assert fleet.faults["kill"]


class Office:
    """Starts reviews, answers as the boss, and retries the runs that an outage of a model has failed."""

    def __init__(self, mesh, group):
        self.mesh, self.group = mesh, group
        self.reviews, self.answers, self.retries = {}, Counter(), Counter()

    async def start(self, deal, throttled=()):
        outage = self.mesh.keys.user(f"throttled-{deal}", 0)
        if throttled:
            await self.mesh.store.command("SADD", outage, *throttled)
        run = await self.mesh.start("review", id=f"review-{deal}", deal=deal)
        self.reviews[deal] = self.group.create_task(self.winner(run, deal, outage))

    async def winner(self, run, deal, outage):
        while True:
            try:
                return await run.result(300)
            except RunFailed as error:
                if "NoWinner" not in str(error) or "429" not in str(error):
                    raise
                assert await self.mesh.store.command("EXISTS", outage), "the run failed again after the outage"
            self.retries[deal] += 1
            # Every third outage outlasts the first retry.
            if deal % 3 or self.retries[deal] > 1:
                await self.mesh.store.command("DEL", outage)
            assert await run.retry() == "ok"

    async def answer(self):
        while True:
            for question in await eventually(self.mesh.inbox.questions, 1200):
                with suppress(QuestionClosed):
                    await self.mesh.inbox.answer(question, team_app.opinion("boss", question.to))
                    self.answers[question.to] += 1

    def open(self):
        return sum(not review.done() for review in self.reviews.values())

    def winners(self):
        return {deal: review.result() for deal, review in self.reviews.items()}


@asynccontextmanager
async def staffed(mesh):
    async with asyncio.TaskGroup() as group:
        office = Office(mesh, group)
        boss = group.create_task(office.answer())
        yield office
        await asyncio.wait(office.reviews.values())
        boss.cancel()


def throttled_steps(deal):
    """Throttle one expert in half of the deals, and both in a quarter."""
    dice = random.Random(deal)
    roles = dice.sample(team_app.EXPERTS, (0, 1, 1, 2)[deal % 4])
    return [f"{role} {dice.choice(('plan', 'judge'))}" for role in roles]


async def logged_calls(mesh, first=0):
    return [*map(json.loads, await mesh.store.command("LRANGE", mesh.keys.user("calls", 0), first, -1))]


async def review_with_faults(office, fleet, deals, per_fault):
    """Stop each pool in turn, while the experts work on the newest reviews."""
    mesh = office.mesh

    async def disturb(name, how, deals):
        async def is_ready():
            return any(agent.name == name and agent.state == "ready" for agent in await mesh.agents())

        async def is_busy():
            calls = [call for call in await logged_calls(mesh, first) if name in ("desk", call["role"])]
            return len(calls) >= enough or not office.open()

        await eventually(is_ready, 120)
        first = await mesh.store.command("LLEN", mesh.keys.user("calls", 0))
        enough = fleet.dice.randint(1, 2 * len(deals))
        for deal in deals:
            await office.start(deal, throttled_steps(deal))
        await eventually(is_busy, 120)
        fleet.scale(name, 0, how)
        fleet.scale(name, fleet.dice.choice((1, 1, 2)))

    fleet.restore()
    for turn, first in enumerate(range(0, len(deals), per_fault)):
        await eventually(lambda: office.open() <= 2 * per_fault, 300)
        how = "terminate" if turn % 4 == 3 else "kill"
        await disturb(team_app.POOLS[turn % 3], how, deals[first : first + per_fault])


async def interrupted_calls(mesh, calls, stopped_pids):
    """Check that only an expert's unrecorded last call ran again, and return the calls that did."""
    journals = {run: json.dumps(await mesh.run(run).history(), default=str) for run in {call["run"] for call in calls}}
    by_expert, repeated = defaultdict(list), []
    for call in calls:
        by_expert[call["role"], call["deal"]].append(call)
    for own in by_expert.values():
        for call, following in pairwise(own):
            advance = team_app.STEPS.index(following["step"]) - team_app.STEPS.index(call["step"])
            recorded = call["token"] in journals[call["run"]]
            assert advance == recorded, own
            if not (advance or call["throttled"]):
                repeated.append(call)
                # If both experts fail, the first failure can end a vote and cancel the other expert.
                was_stopped = call["pid"] in stopped_pids and call["pid"] != following["pid"]
                assert was_stopped or len(throttled_steps(call["deal"])) == 2, own
    return repeated


SLOW = [pytest.mark.slow, pytest.mark.timeout(1800)]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("count", "per_fault", "topology"),
    [(24, 8, "single"), pytest.param(500, 15, "single", marks=SLOW), pytest.param(500, 15, "cluster", marks=SLOW)],
)
async def test_llm_agents_and_a_person_decide_as_without_faults(url, namespace, tmp_path, count, per_fault, topology):
    deals = range(1000 * FIRST_CASE, 1000 * FIRST_CASE + count)
    agents = [team_app.pool(name, 0) for name in team_app.POOLS]
    async with Mesh.connect(url, namespace=f"calm-{namespace}") as mesh, working(mesh, *agents), staffed(mesh) as calm:
        for deal in deals:
            await eventually(lambda: calm.open() < per_fault, 120)
            await calm.start(deal)
    with ExitStack() as stack:
        if topology == "cluster":
            # A busy machine must not cause a failover, which may lose recorded steps.
            url = stack.enter_context(Cluster("valkey", tmp_path / "nodes", timeout=60_000)).url
        async with Mesh.connect(url, namespace=namespace, shards=6 if topology == "cluster" else 1) as mesh:
            with closing(Fleet(mesh, FIRST_CASE, "tests.chaos.team_app", team_app.POOLS)) as fleet:
                async with staffed(mesh) as office:
                    await review_with_faults(office, fleet, deals, per_fault)
                assert office.winners() == calm.winners()
            calls = await logged_calls(mesh)
            repeated = await interrupted_calls(mesh, calls, fleet.stopped_pids)
    sys.stdout.write(
        f"{dict(fleet.faults)}; {office.retries.total()} retries of {len(office.retries)} runs; {len(calls)} calls, "
        f"{sum(call['throttled'] for call in calls)} throttled, {len(repeated)} interrupted and repeated; "
        f"{len(office.answers)} answers of the person; winners {dict(Counter(office.winners().values()))}\n"
    )
    assert {*office.answers.values()} == {1}
    assert {*office.winners().values()} == {*team_app.OPTIONS}
    assert office.retries
    assert fleet.faults["kill"]
