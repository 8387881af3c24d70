"""`mesh.map` runs one capability over many payloads, with a limit on the tasks in progress."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from streammesh import Agent, Mesh, Reject, Run, RunHandle, TaskContext
from streammesh.errors import ConfigError, InvalidName, InvalidPayload, PayloadConflict, TaskFailed
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def squarer(slots: int = 8) -> Agent:
    agent = Agent("squarer", slots=slots)

    @agent.capability("square")
    async def square(n: int) -> int:
        if n < 0:
            raise Reject("only naturals")
        return n * n

    return agent


async def test_results_come_in_the_order_of_the_payloads(mesh: Mesh, serve: Serve) -> None:
    await serve(squarer())
    payloads = ({"n": n} for n in range(100))
    assert [result async for result in mesh.map("square", payloads)] == [n * n for n in range(100)]


async def test_options_set_by_with_options_apply_to_every_item_of_map_and_enqueue_many(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("keys")

    @agent.capability("whose")
    async def whose(ctx: TaskContext, n: int) -> tuple[int, str]:
        return n, ctx.key

    @agent.workflow("all-keys")
    async def all_keys(run: Run) -> list[tuple[int, str]]:
        return await run.map(whose.with_options(key="eve"), [{"n": 1}, {"n": 2}])

    await serve(agent)
    hers, payloads = whose.with_options(key="ada"), [{"n": 1}, {"n": 2}]
    ada = [(1, "ada"), (2, "ada")]
    assert await mesh.results(await mesh.enqueue_many(hers, payloads)) == ada
    assert [one async for one in mesh.map(hers, payloads)] == ada
    assert await mesh.results(await mesh.enqueue_many(hers, payloads, key="bob")) == [(1, "bob"), (2, "bob")]
    assert await (await mesh.start(all_keys)).result(30) == [(1, "eve"), (2, "eve")]
    with pytest.raises(ConfigError, match="id"):
        await mesh.enqueue_many(whose.with_options(id="one"), payloads)
    with pytest.raises(InvalidName, match="whose cannot have options here"):
        await mesh.schedule("hourly", task=hers, every=3600)  # type: ignore[arg-type]


async def test_unordered_map_yields_results_as_they_complete(mesh: Mesh, serve: Serve) -> None:
    agent, first_may_go = Agent("uneven", slots=4), asyncio.Event()

    @agent.capability("walk")
    async def walk(n: int) -> int:
        if n == 0:
            await first_may_go.wait()
        return n

    await serve(agent)
    seen = []
    async for n in mesh.map("walk", [{"n": n} for n in range(10)], ordered=False):
        seen.append(n)
        if len(seen) == 9:
            first_may_go.set()
    assert sorted(seen) == list(range(10))
    assert seen[-1] == 0


async def test_limit_option_of_map_bounds_how_many_payloads_are_read_ahead(mesh: Mesh, serve: Serve) -> None:
    """So the payloads may come from something endless."""
    drawn = []

    def naturals() -> Iterator[dict[str, int]]:
        n = 0
        while True:
            drawn.append(n)
            yield {"n": n}
            n += 1

    await serve(squarer())
    seen: list[int] = []
    async for result in mesh.map("square", naturals(), limit=5):
        seen.append(result)
        assert len(drawn) <= len(seen) + 10
        if len(seen) == 50:
            break
    assert seen == [n * n for n in range(50)]
    await _finished(mesh, "square")


async def test_failed_item_raises_or_is_yielded_as_an_error(mesh: Mesh, serve: Serve) -> None:
    await serve(squarer())
    payloads = [{"n": 2}, {"n": -1}, {"n": 3}]
    with pytest.raises(TaskFailed, match="only naturals"):
        [result async for result in mesh.map("square", payloads)]
    four, error, nine = [result async for result in mesh.map("square", payloads, raising=False)]
    assert (four, nine) == (4, 9)
    assert isinstance(error, TaskFailed)
    await _finished(mesh, "square")


async def test_mesh_results_raises_config_error_for_unawaited_calls_and_id_strings(mesh: Mesh) -> None:
    forgotten = mesh.enqueue("double", n=1)
    with pytest.raises(ConfigError, match="add the missing await"):
        await mesh.results([forgotten])  # type: ignore[arg-type]
    forgotten.close()
    with pytest.raises(ConfigError, match=r"for an ID, pass mesh\.task\(id\)"):
        await mesh.results(["a-1"])  # type: ignore[arg-type]


async def test_empty_input_yields_no_results(mesh: Mesh) -> None:
    assert [result async for result in mesh.map("square", [])] == []


async def _finished(mesh: Mesh, capability: str) -> None:
    async def finished() -> bool:
        (one,) = await mesh.status.capabilities()
        return one.capability == capability and not one.waiting + one.running

    await eventually(finished)


async def test_results_can_be_collected_from_tasks_and_runs_started_in_bulk_with_custom_ids(
    mesh: Mesh, serve: Serve
) -> None:
    agent = squarer()

    @agent.workflow("twice")
    async def twice(run: Run, n: int) -> int:
        return 2 * n

    await serve(agent)
    payloads = [{"n": 2}, {"n": 3}]
    found = [one async for one in mesh.map("square", payloads, ids=["a", "b"], priority="high")]
    assert found == [4, 9]
    assert (await mesh.task("b").record()).fields["priority"] == "high"
    with pytest.raises(PayloadConflict):
        [one async for one in mesh.map("square", payloads[::-1], ids=["a", "b"])]
    runs = await mesh.start_many(twice, payloads, ids=["r2", "r3"])
    again, other = await mesh.start_many("twice", [{"n": 2}, {"n": 9}], ids=["r2", "r3"])
    assert isinstance(again, RunHandle)
    assert (again.id, again.created, type(other)) == ("r2", False, PayloadConflict)
    first, wrong = await mesh.start_many("twice", [{"n": 4}, {"n": float("nan")}])
    assert isinstance(first, RunHandle)
    assert (await first.result(30), type(wrong)) == (8, InvalidPayload)
    with pytest.raises(InvalidPayload, match="1 IDs for 2 inputs"):
        await mesh.start_many("twice", payloads, ids=["r4"])
    with pytest.raises(ConfigError, match="this call takes no option close="):
        await mesh.start(twice.with_options(close="cancel"), n=2)
    tasks: list[Any] = [
        mesh.task("a"),
        await mesh.enqueue("square", n=-1),
        *(one for one in runs if isinstance(one, RunHandle)),
    ]
    four, error, *doubles = await mesh.results(tasks, timeout=30, raising=False)
    assert (four, type(error), doubles) == (4, TaskFailed, [4, 6])
    with pytest.raises(TaskFailed, match="only naturals"):
        await mesh.results(tasks, timeout=30)
