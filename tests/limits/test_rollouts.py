"""A limit, failure hook or retention stays while any live agent declares it."""

from __future__ import annotations

import itertools
import random
import subprocess
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.agent import live_declarations, workflow_limits
from streammesh.limits.run_limits import RunLimits
from streammesh.testing import run_until_idle, working
from tests.limits.chats import Chats, end, start, waits_for
from tests.releases.release_code import PREVIOUS_RELEASE, release_python, unpack_release
from tests.support.eventually import eventually
from tests.support.serving import Serve, evict

pytestmark = [pytest.mark.parametrize("mesh", [4], indirect=True), pytest.mark.leaves_work]

FEATURES = ("api", "bank", "fair", "account", "tenant", "hook", "task retention", "run retention")
OLD = """
import sys
from streammesh import Agent
agent = Agent("old")
agent.limit("chat", concurrency=1, each="key")

@agent.workflow("turn", limits=["chat"])
async def turn(run, name):
    await run.signal("end")
    return name

agent.run(sys.argv[1], namespace=sys.argv[2])
"""


@pytest.fixture(autouse=True)
def _quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_declarations, "TICK", 0.02)
    monkeypatch.setattr(live_declarations, "SETTLE", 0.1)


def release(features: set[str]) -> Agent:
    agent = Agent("bank")
    for name in features & {"api", "bank", "account", "tenant"}:
        agent.limit(name, concurrency=1, each="key", strict=name == "tenant")
    agent.capability("refund")(lambda: None)
    agent.capability(
        "charge",
        limits=sorted(features & {"api", "bank"}),
        fair="fair" in features,
        on_failure="refund" if "hook" in features else None,
        retention=60 if "task retention" in features else None,
    )(lambda: None)
    kept = 60 if "run retention" in features else 7 * 86_400

    @agent.workflow("transfer", version=2, limits=sorted(features & {"account", "tenant"}), retention=kept)
    async def transfer(run: Run) -> None: ...

    return agent


async def in_force(mesh: Mesh) -> set[str]:
    """Return the stored features. All shards must agree."""
    found = set((await mesh.store.command("HGET", mesh.keys.gated, "charge") or "").split()) - {"line", "over"}
    endings = {"hook": "charge", "task retention": "charge retention", "run retention": "transfer@2 runs"}
    shards = []
    for shard in range(mesh.keys.shards):
        gates = (await RunLimits(mesh.store, mesh.keys).gates(shard)).get("transfer@2", "")
        assert gates != "account tenant", "every run must join a strict limit first"
        values = await mesh.store.command("HMGET", f"{mesh.keys.prefix(shard)}cap:~on_failure", *endings.values())
        shards.append({*gates.split(), *itertools.compress(endings, values)})
    assert shards == shards[:1] * len(shards)
    return found | shards[0]


async def becomes(mesh: Mesh, features: set[str]) -> None:
    async def same() -> bool:
        assert await in_force(mesh) == features
        return True

    await eventually(same)


@pytest.mark.parametrize("seed", range(3))
async def test_mesh_has_what_its_live_agents_declare(mesh: Mesh, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(workflow_limits, "ROLLBACK_GRACE_S", 0.0)
    chance, live = random.Random(seed), list[tuple[AsyncExitStack, set[str]]]()
    async with AsyncExitStack() as everyone:
        for _ in range(10):
            if len(live) > 1 and chance.random() < len(live) / 4:
                await live.pop(chance.randrange(len(live)))[0].aclose()
            else:
                features = set(chance.sample(FEATURES, chance.randrange(6)))
                stack = await everyone.enter_async_context(AsyncExitStack())
                await stack.enter_async_context(working(mesh, release(features)))
                live.append((stack, features))
            await becomes(mesh, set[str]().union(*(features for _, features in live)))


async def test_start_removes_only_what_no_live_agent_declares(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    # No later check hides a removal.
    monkeypatch.setattr(live_declarations, "TICK", 3600)
    async with working(mesh, release(set(FEATURES))), working(mesh, release(set())):
        assert await in_force(mesh) == set(FEATURES)
    await run_until_idle(mesh, release(set()))
    assert await in_force(mesh) == set()


async def test_card_that_expired_in_an_outage_prevents_a_removal(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    # A sweep soon finds that this agent is really dead.
    monkeypatch.setattr(live_declarations, "TICK", 3600)
    await run_until_idle(mesh, release(set(FEATURES)))
    await mesh.store.command("ZADD", mesh.keys.agents, await mesh.status.now_ms() + 3_600_000, "bank.999")
    await run_until_idle(mesh, release(set()))
    assert await in_force(mesh) == set(FEATURES)


async def test_runs_wait_until_the_last_agent_with_the_limit_has_left(mesh: Mesh, serve: Serve) -> None:
    async with working(mesh, Chats().agent):
        holder, *waiting = await start(mesh, "a1", "a2", "a3")
        await serve(Chats(per_key=None).agent)
        waiting += await start(mesh, "a4")
        assert await waits_for(*waiting) == ["chat:a"] * 3
    await end(*waiting)
    await end(holder)


@pytest.mark.full
async def test_limit_of_the_previous_release_stays_until_its_agent_is_killed(
    mesh: Mesh, serve: Serve, tmp_path: Path
) -> None:
    env = unpack_release(PREVIOUS_RELEASE, tmp_path / "release")
    with subprocess.Popen(release_python("-c", OLD, mesh.url, mesh.namespace), env=env, cwd=tmp_path) as old:
        try:
            await eventually(lambda: RunLimits(mesh.store, mesh.keys).gates(mesh.keys.shard_of("a")), timeout=60)
            holder, *waiting = await start(mesh, "a1", "a2", "a3")
            await serve(Chats(per_key=None).agent)
            assert await waits_for(*waiting) == ["chat:a"] * 2
        finally:
            old.kill()
    await evict(mesh, "old")
    await end(*waiting)
    await end(holder)
