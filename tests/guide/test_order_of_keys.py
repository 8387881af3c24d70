"""The keys of a payload arrive in their order, also where the same payload is known again in another one."""

from __future__ import annotations

import pytest

from streammesh import Agent, Mesh
from tests.guide.conftest import Serve
from tests.support.eventually import eventually

COLUMNS, SORTED = {"by": {"z": 1, "a": 2}}, {"by": {"a": 2, "z": 1}}


def sorting(seen: list[list[str]]) -> Agent:
    agent = Agent("sorter")

    @agent.capability("sort")
    async def sort(by: dict[str, int]) -> None:
        seen.append([*by])

    return agent


async def test_in_an_auction(mesh: Mesh, serve: Serve) -> None:
    seen: list[list[str]] = []
    await serve(sorting(seen))
    for payload in (COLUMNS, SORTED):
        await (await mesh.auction("sort", payload, id="a-1")).result(10)
    assert seen == [["z", "a"]]


@pytest.mark.leaves_work
async def test_in_a_schedule(mesh: Mesh, serve: Serve) -> None:
    seen: list[list[str]] = []
    await serve(sorting(seen))
    await mesh.schedule("hourly", task="sort", input=SORTED, every=3600)
    schedule = await mesh.schedule("hourly", task="sort", input=COLUMNS, every=3600)
    assert await mesh.store.command("HGET", mesh.keys.schedule("hourly"), "revision") == "1"
    await schedule.run_now()
    assert await eventually(lambda: seen) == [["z", "a"]]
