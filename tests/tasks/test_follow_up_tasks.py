"""Tasks that a handler enqueues: their hops, their flow's budget and their inherited deadline."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, TaskContext, new_flow, sync
from streammesh.errors import TaskDead, TaskExpired
from streammesh.inspection.task_explain import TaskExplainer
from streammesh.inspection.trace import MAX_DEPTH, Traces
from streammesh.serialization import codec
from streammesh.testing import MeshClock, run_until_idle, working
from streammesh.wire.lineage import Lineage, lineage
from tests.support.eventually import eventually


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


def expiry_warnings(caplog):
    return [record.getMessage() for record in caplog.records if "inherited its deadline" in record.getMessage()]


async def explained(mesh, id):
    return (await TaskExplainer(mesh.store, mesh.keys).explain(id)).text


async def test_only_an_expiry_by_an_inherited_deadline_is_logged_and_explained_with_its_source(mesh, caplog):
    agent, clock = Agent("shop"), await MeshClock.take(mesh)

    @agent.capability("charge")
    async def charge(ctx: TaskContext) -> None:
        await ctx.mesh.enqueue("receipt", id="inherits")
        await ctx.mesh.enqueue("receipt", id="capped", deadline=7200)
        await ctx.mesh.enqueue("receipt", id="earlier", deadline=600)
        with new_flow():
            await ctx.mesh.enqueue("receipt", id="free")

    async with working(mesh, agent):
        await mesh.call("charge", id="charge-1", deadline=3600)
        assert "inherited its deadline from charge-1" in await explained(mesh, "inherits")
        await clock.jump(hours=3)
        await eventually(lambda: len(expiry_warnings(caplog)) == 2)
    assert sorted(line.split()[1] for line in expiry_warnings(caplog)) == ["task=capped", "task=inherits"]
    for text in (*expiry_warnings(caplog), await explained(mesh, "inherits"), await explained(mesh, "capped")):
        assert "from charge-1" in text
        assert "new_flow()" in text
    assert (await mesh.task("earlier").record()).state == "expired"
    assert "inherited" not in await explained(mesh, "earlier")
    assert (await mesh.task("free").record()).state == "queued"


@pytest.mark.parametrize("moment", ["before it could start", "while it ran"])
async def test_an_inherited_expiry_is_logged_if_a_claim_or_an_attempt_ends_the_task(mesh, caplog, moment):
    agent, clock = Agent("shop"), await MeshClock.take(mesh)

    @agent.capability("receipt")
    async def receipt() -> None:
        await clock.jump(hours=2)
        await eventually(lambda: agent.serving.parts.clock.now() > deadline)
        raise OSError("too late")

    deadline = await mesh.status.now_ms() + 3_600_000
    token = lineage.set(Lineage("order-1", "charge-1", deadline=deadline))
    task = await mesh.enqueue("receipt")
    lineage.reset(token)
    # Without its timer, only a claim or an attempt can end the task.
    await mesh.store.command("DEL", mesh.keys.due())
    if moment == "before it could start":
        await clock.jump(hours=2)
    async with working(mesh, agent):
        with pytest.raises(TaskExpired, match=moment):
            await task.result(timeout=30)
    (line,) = expiry_warnings(caplog)
    assert "from charge-1, which enqueued it in flow order-1" in line
