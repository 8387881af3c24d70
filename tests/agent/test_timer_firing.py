"""A busy agent fires due timers back to back for a bounded time. An idle agent leaves them to its loop."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from streammesh.agent.liveness import maintenance
from streammesh.agent.liveness.maintenance import BUSY_ROUND_TRIP_S, MAX_SHARD_WAIT_S, Maintenance


@pytest.mark.parametrize(
    ("round_trip", "next_in", "calls"),
    [
        (MAX_SHARD_WAIT_S / 4, 0.0, 4),
        (BUSY_ROUND_TRIP_S / 2, 0.0, 1),
        (MAX_SHARD_WAIT_S / 4, 2 * BUSY_ROUND_TRIP_S, 1),
        (MAX_SHARD_WAIT_S / 4, None, 1),
    ],
)
async def test_timer_loop_limits_the_time_spent_firing_the_timers_of_one_shard(
    monkeypatch: pytest.MonkeyPatch, round_trip: float, next_in: float | None, calls: int
) -> None:
    shards: list[int] = []

    async def fire(shard: int) -> Any:
        shards.append(shard)
        assert len(shards) < 100
        return SimpleNamespace(count=1, next_in=next_in, others=[])

    monkeypatch.setattr(maintenance, "time", SimpleNamespace(monotonic=lambda: len(shards) * round_trip))
    mesh, counters = Mock(timers=SimpleNamespace(fire=fire)), cast(Any, SimpleNamespace(fired=0))
    mesh.store.external, mesh.keys.shards = None, 3
    await Maintenance(mesh, "ann.1", [], 10.0, Mock(), Mock(), counters, {}, Mock())._fire(2)
    assert (shards, counters.fired) == ([2] * calls, calls)


async def test_schedules_that_are_due_together_start_concurrently() -> None:
    names, together, started = ["a", "b", "c"], asyncio.Barrier(3), list[str]()

    async def fire(shard: int) -> Any:
        return SimpleNamespace(count=0, next_in=None, others=[f"schedule {name}" for name in names])

    async def start(name: str) -> None:
        await asyncio.wait_for(together.wait(), 30)
        started.append(name)

    mesh, counters = Mock(timers=SimpleNamespace(fire=fire)), cast(Any, SimpleNamespace(fired=0))
    mesh.store.external, mesh.keys.shards = None, 1
    await Maintenance(mesh, "ann.1", [], 10.0, Mock(), Mock(), counters, {"schedule": start}, Mock())._fire(0)
    assert sorted(started) == names
