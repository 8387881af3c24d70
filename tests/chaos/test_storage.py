"""Large values and the archive survive agent kills, Redis restarts, storage outages and an emptied mount point.

The rules: all acknowledged work gives the right result, the archive has each run once and whole, and no value is left
after expiry. `--chaos-seed N` chooses the faults, and `--slow` adds the full size on every storage and topology.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

from streammesh.serialization.large_reference import MARK
from streammesh.testing.leaks import leaked_keys
from tests.chaos.storage_app import expected_book, text_for
from tests.chaos.storage_fleet import acknowledged, staged, strike
from tests.support.eventually import eventually

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(900)]

ROUNDS = 12

PATIENCE_S = 400


async def submit(mesh, number):
    text = text_for(str(number))
    await acknowledged(lambda: mesh.enqueue("rewrite", text=text, id=f"task-{number}"))
    run = await acknowledged(lambda: mesh.start("book", text=text, id=f"book-{number}"))
    await acknowledged(lambda: run.signal("preface", text_for(f"preface {number}"), id="preface"))


async def play(mesh, fleet, storage, rng):
    """Start work and strike in each round. Every fault occurs in the first few rounds. Return the number of runs."""
    submitting, storage_faults, other_faults = [], [], []
    for _ in range(ROUNDS):
        for _ in range(2):
            submitting.append(asyncio.create_task(submit(mesh, len(submitting))))
            await asyncio.sleep(rng.uniform(0.1, 1.2))
        storage_faults = storage_faults or rng.sample(storage.faults, len(storage.faults))
        other_faults = other_faults or rng.sample([fleet.killed_agent, fleet.killed_redis], 2)
        await strike(rng.sample([storage_faults.pop(), other_faults.pop()], 2), rng)
        await asyncio.sleep(rng.uniform(0.5, 3.0))
    await asyncio.wait_for(asyncio.gather(*submitting), PATIENCE_S)
    return len(submitting)


async def check_results(mesh, count):
    for number in range(count):
        text = text_for(str(number))
        # Comparing outside the assertion keeps megabytes out of the report.
        right = await mesh.task(f"task-{number}").result(PATIENCE_S) == text_for(text)
        assert right, f"task-{number}"
        await mesh.run(f"book-{number}").result(PATIENCE_S)

    async def all_runs_have_left_redis():
        return not await mesh.runs(limit=1)

    await eventually(all_runs_have_left_redis, PATIENCE_S)
    for number in range(count):
        expected = expected_book(text_for(str(number)), text_for(f"preface {number}"))
        right = await mesh.run(f"book-{number}").result(30) == expected
        assert right, f"book-{number}"
    keys = [found.key async for found in mesh.store.external.list("runs")]
    # Each book has one child.
    assert list(Counter(key.split("/")[1] for key in keys).values()) == [1] * 2 * count
    assert [key for key in keys if MARK.encode() in await mesh.store.external.get(key)] == []


async def check_nothing_is_left(mesh, fleet, storage, count):
    """Let an hour pass for the tasks and for the uploads of killed writers."""
    for number in range(count):
        await mesh.store.command("PEXPIRE", mesh.keys.task(f"task-{number}"), 1)
    storage.age_unfinished_uploads()
    fleet.restart_all()

    async def nothing_is_left():
        left = storage.unfinished_uploads()
        for shard in range(mesh.keys.shards):
            index, prefix = mesh.keys.values(shard), mesh.keys.prefix(shard)
            await mesh.store.command("EVAL", AGE_VALUES, 1, index)
            left += await mesh.store.command("EVAL", "return redis.call('KEYS', KEYS[1] .. 'large:*')", 1, prefix)
        left += [found.key async for found in mesh.store.external.list("values")]
        await asyncio.sleep(0.5)
        assert left == []
        return True

    await eventually(nothing_is_left, 120)
    # The running agents have inboxes.
    assert [leak for leak in await leaked_keys(mesh) if ":inbox:" not in leak and ":mail:" not in leak] == []


AGE_VALUES = """
for _, id in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do
  if redis.call('EXISTS', KEYS[1] .. id) == 1 then redis.call('HSET', KEYS[1] .. id, 'at', '0') end
  redis.call('ZADD', KEYS[1], 'XX', 0, id)
end
"""


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["server", "cluster"])
@pytest.mark.parametrize("kind", ["directory", "s3", "postgres"])
async def test_crashes_and_storage_outages_lose_no_acknowledged_work_and_leak_no_large_values(request, kind, topology):
    rng = random.Random(f"{request.config.getoption('--chaos-seed')} {kind} {topology}")
    async with staged(request, kind, topology, rng, "storage_app") as (mesh, fleet, storage):
        count = await play(mesh, fleet, storage, rng)
        assert int(await mesh.store.command("HGET", mesh.keys.storage, "errors")) > 0
        await check_results(mesh, count)
        await check_nothing_is_left(mesh, fleet, storage, count)
