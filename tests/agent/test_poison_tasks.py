"""Tasks that were running when agents died are retried one at a time, to identify the poison task."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from streammesh import Agent, Mesh
from streammesh.agent.claiming import suspects
from streammesh.agent.claiming.suspects import Suspects
from streammesh.testing.until_idle import run_until_idle
from tests.support.eventually import eventually

pytestmark = pytest.mark.anyio


def lost(id: str, deaths: int) -> Any:
    return cast(Any, SimpleNamespace(id=id, deaths=deaths, attempt=1))


async def test_suspected_poison_tasks_run_one_at_a_time_in_ascending_order_of_crash_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(suspects, "SOLO_TURN_S", 0.01)
    said: list[str] = []

    async def now(id: str, _: int) -> None:
        said.append(f"{id} now")

    async def over(id: str, _: int) -> None:
        said.append(f"{id} over")

    turns = Suspects(now, over)

    async def work(claim: Any) -> None:
        await turns.begin(claim)
        turns.limit(claim)

    claims = [lost("worst", 4), lost("bad", 3), lost("first", 2), lost("second", 2), lost("sound", 1)]
    async with asyncio.timeout(10):
        await asyncio.gather(*map(work, claims))
    # The agent has outlived each of them before the next one begins.
    await eventually(lambda: len(said) == 8)
    assert said == [f"{id} {turn}" for id in ("first", "second", "bad", "worst") for turn in ("now", "over")]


async def test_attempt_of_a_task_that_crashed_two_agents_is_recorded_before_the_handler_starts(mesh: Mesh) -> None:
    agent, seen = Agent("careful"), dict[str, Any]()

    @agent.capability("look")
    async def look(id: str) -> None:
        seen[id] = await mesh.store.command("HGET", mesh.keys.task(id), "tried")

    for id, deaths in (("suspect", 2), ("sound", 1)):
        await mesh.enqueue("look", {"id": id}, id=id)
        await mesh.store.command("HSET", mesh.keys.task(id), "attempt", 2, "deaths", deaths)
    await run_until_idle(mesh, agent)
    assert seen == {"suspect": "3", "sound": None}
