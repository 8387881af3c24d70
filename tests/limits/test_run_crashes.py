"""Limits on runs hold when an agent is killed."""

from __future__ import annotations

import subprocess
from collections.abc import Callable

import pytest

from streammesh import Agent, Mesh
from tests.chaos.limited_runs import WORKFLOWS, Turn, declare, key_of, violations
from tests.limits.chats import lines_left, waits_for
from tests.support.library import reaches
from tests.support.serving import Serve

#: Hangs in the first activation of each run, so that it is killed while it executes the holders.
VICTIM = """
import asyncio
from streammesh import Agent

agent = Agent("victim")
agent.limit("chat", each="key", strict=True)

async def hang():
    await asyncio.sleep(600)

async def turn(run, mark, fate):
    await run.redis(("RPUSH", run.key("marks"), mark))
    await run.step(hang)

for name in ("turn", "note"):
    agent.workflow(name, limits=["chat"])(turn)
agent.run(URL, namespace=SPACE)
"""


@pytest.mark.full
@pytest.mark.sharded
async def test_holder_keeps_its_slot_and_its_key_keeps_its_order_after_a_kill(
    mesh: Mesh, serve: Serve, script: Callable[..., subprocess.Popen[str]]
) -> None:
    turns = [Turn(f"k{n % 3}:{n}", WORKFLOWS[n % 2], "plain") for n in range(15)]
    runs = [await mesh.start(t.workflow, {"mark": t.id, "fate": t.fate}, id=t.id, key=key_of(t.id)) for t in turns]
    victim = script(VICTIM)
    for run in runs[:3]:
        await reaches(run, "running")
    victim.kill()
    assert all(await waits_for(*runs[3:]))
    declare(heir := Agent("heir"), total=None)
    await serve(heir)
    for run in runs:
        await run.result(40)
    marks = []
    for shard in range(mesh.keys.shards):
        marks += await mesh.store.command("LPOP", mesh.keys.user("marks", shard), 1000) or []
    assert [*violations(turns, marks), *await lines_left(mesh)] == []


@pytest.mark.parametrize(
    ("marks", "message"),
    [
        ("a:1 a:2 a:1 a:2", "exceeded"),
        ("a:1 b:1 c:1 b:1 a:1", "exceeded"),
        ("a:2 a:2 a:1 a:1", "order"),
        ("a:1", "left"),
    ],
)
def test_chaos_check_notices_overlaps_wrong_order_and_unfinished_runs(marks: str, message: str) -> None:
    turns = [Turn(id, "turn", "plain") for id in ("a:1", "a:2")]
    assert message in next(violations(turns, marks.split(), total=2))
