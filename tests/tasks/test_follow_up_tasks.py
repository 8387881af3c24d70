"""Tasks that a handler enqueues: their hops and their flow's budget."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, TaskContext, sync
from streammesh.errors import TaskDead
from streammesh.inspection.trace import MAX_DEPTH, Traces
from streammesh.serialization import codec
from streammesh.testing import run_until_idle, working


def pager(pages, last):
    agent = Agent("search")

    @agent.capability("reindex")
    async def reindex(ctx: TaskContext, page: int) -> None:
        pages.append(ctx.id)
        if page < last and page % 2:
            await ctx.mesh.enqueue(reindex, page + 1)
        elif page < last:
            await ctx.mesh.enqueue_many(reindex, [{"page": page + 1}])

    return agent


async def test_a_task_enqueues_its_next_page_beyond_the_hop_limit_and_the_trace_shows_every_page(mesh):
    pages = []
    first = await mesh.enqueue("reindex", page=1)
    assert (await run_until_idle(mesh, pager(pages, 100))).succeeded == 100
    trace = await Traces(mesh.store, mesh.keys).read(first.id)
    assert {node.id for node in trace.walk()} == set(pages)
    level, depth = [codec.decode(codec.encode(trace.json()))], 0
    while level := [child for node in level for child in node["children"]]:
        depth += 1
    assert depth == MAX_DEPTH


async def test_a_synchronous_client_enqueues_the_next_page_without_a_hop(mesh):
    agent, client = Agent("search"), sync.Mesh.connect(mesh.url, namespace=mesh.namespace)

    @agent.capability("reindex")
    def reindex(page: int) -> None:
        if page < 20:
            client.enqueue(reindex, page + 1)

    await mesh.enqueue(reindex, 1)
    try:
        assert (await run_until_idle(mesh, agent)).succeeded == 20
    finally:
        await asyncio.to_thread(client.close)


@pytest.mark.parametrize(
    ("limit", "value", "ran", "error"),
    [("tasks", 30, 31, "BudgetExceeded"), ("hops", 16, 17, "HopLimit"), ("hops", 3, 4, "HopLimit")],
)
async def test_the_task_budget_or_a_hop_limit_that_the_program_sets_stops_an_endless_chain(
    mesh, limit, value, ran, error
):
    pages = []
    setattr(mesh.boundaries, limit, value)
    await mesh.enqueue("reindex", page=1)
    await run_until_idle(mesh, pager(pages, 10**9))
    assert len(pages) == ran
    with pytest.raises(TaskDead, match=error):
        await mesh.task(pages[-1]).result(timeout=30)


@pytest.mark.parametrize("method", ["call", "map"])
async def test_a_chain_of_calls_stops_after_16_hops(mesh, method):
    agent, depths = Agent("deep"), []

    @agent.capability("descend")
    async def descend(ctx: TaskContext, depth: int) -> None:
        depths.append(depth)
        if method == "call":
            await ctx.mesh.call(descend, depth + 1)
        else:
            assert [result async for result in ctx.mesh.map(descend, [{"depth": depth + 1}])]

    async with working(mesh, agent):
        with pytest.raises(TaskDead, match="HopLimit"):
            await mesh.call(descend, 0)
    assert depths == list(range(17))
