"""A task added with a raw XADD keeps the same ID while it waits and after it gets a record."""

from __future__ import annotations

import pytest

from streammesh import Agent, Mesh, Run, TaskState
from streammesh.agent.liveness.sweep import Sweep
from streammesh.inspection.task_explain import TaskExplainer
from streammesh.inspection.task_listing import TaskListing
from streammesh.registry.registry import Registry
from streammesh.tasks.dead_letters import DeadLetters
from streammesh.testing.until_idle import run_until_idle


@pytest.fixture
def agent() -> Agent:
    agent = Agent("reader")

    @agent.capability("read")
    async def read(page: int) -> int:
        return page

    return agent


@pytest.mark.parametrize("shard", [0, 1])
@pytest.mark.parametrize("lane", ["normal", "high"])
async def test_result_of_a_task_added_by_xadd_can_be_fetched_by_the_id_shown_in_the_task_list(
    url: str, namespace: str, agent: Agent, lane: str, shard: int
) -> None:
    async with Mesh.connect(url, namespace=namespace, shards=2) as mesh:
        # So that the capability is known: a stream that nobody has served is nobody's.
        await run_until_idle(mesh, agent)
        await mesh.enqueue("read", page=0, priority=lane)  # type: ignore[call-overload]
        await mesh.store.command("XADD", mesh.keys.tasks("read", lane, shard), "*", "payload", '{"page": 7}')
        listed = (await TaskListing(mesh.store, mesh.keys).tasks({TaskState.QUEUED})).records
        (id,) = (record.id for record in listed if record.id.startswith("r"))
        assert (await TaskExplainer(mesh.store, mesh.keys).explain(id)).word == "nobody"
        await run_until_idle(mesh, agent)
        assert await mesh.task(id).result(timeout=30) == 7


async def ended(mesh: Mesh, id: str) -> str | None:
    state: str | None = await mesh.store.command("HGET", mesh.keys.task(id), "state")
    return state


async def test_task_added_by_xadd_to_the_wrong_shard_is_dead_lettered_and_can_be_replayed(
    url: str, namespace: str
) -> None:
    agent, done = Agent("reader"), list[int]()

    @agent.capability("read")
    async def read(page: int) -> int:
        done.append(page)
        return page

    @agent.workflow("book")
    async def book(run: Run, page: int) -> int:
        done.append(page)
        return page

    async with Mesh.connect(url, namespace=namespace, shards=3) as mesh:
        await run_until_idle(mesh, agent)
        ids = [f"page-{n}" for n in range(8)] + ["page-1:2", "page-3:note:4", "P", "x" * 128]
        for id in ids:
            for shard in range(3):
                add = ("XADD", mesh.keys.tasks("read", shard=shard), "*", "id", id, "payload", '{"page": 1}')
                await mesh.store.command(*add)
        await mesh.store.command("XADD", mesh.keys.runs("book", 0), "*", "id", "run-1", "payload", '{"page": 2}')
        await mesh.store.command("XADD", mesh.keys.runs("book", 1), "*", "id", "run-1", "payload", '{"page": 2}')
        await mesh.store.command("XADD", mesh.keys.runs("book", 2), "*", "id", "run-1", "payload", '{"page": 2}')
        await run_until_idle(mesh, agent)
        assert sorted(done) == [1] * len(ids) + [2]
        assert [await ended(mesh, id) for id in ids] == ["succeeded"] * len(ids)
        letters = [one async for one in DeadLetters(mesh.store, mesh.keys).letters()]
        assert {one.reason for one in letters} == {"other_shard"}
        assert len(letters) == 2 * len(ids) + 2
        for one in letters:
            named = next(id for id in [*ids, "run-1"] if f"ID {id} belongs" in one.error)
            home = mesh.keys.shard_of(named)
            assert f"belongs to shard {home}, but the entry was added to {mesh.keys.prefix(one.shard)}" in one.error
            assert home != one.shard == mesh.keys.shard_of(one.id)
        # Replayed it is a task of its own, with an id of its own shard.
        letter = next(one for one in letters if one.capability == "read")
        assert await DeadLetters(mesh.store, mesh.keys).replay(letter) == f"ok {letter.id}"
        await run_until_idle(mesh, agent)
        assert await ended(mesh, letter.id) == "succeeded"


async def test_task_in_the_wrong_shard_is_dead_lettered_when_the_inbox_of_a_dead_agent_is_cleaned_up(
    url: str, namespace: str, agent: Agent
) -> None:
    async with Mesh.connect(url, namespace=namespace, shards=2) as mesh:
        await run_until_idle(mesh, agent)
        id = next(f"page-{n}" for n in range(9) if mesh.keys.shard_of(f"page-{n}") == 0)
        add = ("XADD", mesh.keys.inbox("gone.1", 1), "*", "id", id, "capability", "read", "payload", '{"page": 1}')
        await mesh.store.command(*add)
        sweep = Sweep(mesh.store, mesh.keys, Registry(mesh.store, mesh.keys), 10.0)
        assert await sweep.drain(1, "gone.1") == (0, 1)
        (letter,) = [one async for one in DeadLetters(mesh.store, mesh.keys).letters()]
        assert letter.reason == "other_shard"
        assert f"ID {id} belongs to shard 0" in letter.error
        assert await ended(mesh, id) is None
