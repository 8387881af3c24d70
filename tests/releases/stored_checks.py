"""Lets main finish the work that `stored_writer` left, and checks every result."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from streammesh import Mesh
from streammesh.inspection.trace import Traces
from streammesh.testing import MeshClock
from tests.releases.stored_app import make_agent
from tests.releases.stored_meshes import NAMESPACE
from tests.support.eventually import eventually

TASKS: dict[str, Any] = {
    **{f"queued-{number}": number * 2 for number in range(6)},
    "urgent": 20,
    "delayed": 22,
    "finished": "kept",
    "running": "resumed",
    "addressed": "reassigned",
    "dead": "replayed",
    "r2024-01-06": 26,
    "r2024-01-02": 28,
    "r2024-01-05": "moved",
}
RUNS: dict[str, Any] = {
    "steps": ["A", "B", True, 17_000, 300, 5, 6],
    "concurrent": [0, 1, 2, 3, "C", 4, 5, "timeout"],
    "failed-undo": "reported",
    "again": 2,
    "v2": "v2 10",
    "paused": 21,
    "forked": 21,
    "fork": 21,
    "addressed": ["first", "second"],
    "decisions": ["tea", "won", "resumed"],
    "saga": "undone after ValueError: out of stock",
    "parent": [1, 4, 4],
    "sleeper": "awake",
    "r2024-01-03": "awake",
    "busy": "finished",
    "finished": 1,
}
SIGNALLED = ("steps", "concurrent", "failed-undo", "again", "v2", "paused", "forked", "fork")
AUCTIONS = {"sold": "delivered", "working": "handed over", "unsold": 34}


@asynccontextmanager
async def serving(mesh: Mesh, name: str = "new") -> AsyncIterator[None]:
    agent = make_agent(name)
    work = asyncio.create_task(agent.serve(mesh))
    try:
        yield
    finally:
        agent.stop()
        await work


async def check_lists(mesh: Mesh) -> None:
    """Before any agent has run, the lists show what the release left."""
    runs = await mesh.runs(limit=100)
    states = {run.id: run.state for run in runs}
    assert states.keys() >= RUNS.keys()
    assert [states[id] for id in ("sleeper", "paused", "finished", "failing", "queued")] == [
        *("parked", "paused", "succeeded", "failed", "queued")
    ]
    assert [run.id for run in await mesh.runs("paused")] == ["paused"]
    assert [run.id for run in await mesh.runs("failed")] == ["failing"]
    assert {"finished", "spawner"} <= {task.id for task in await mesh.tasks("succeeded", limit=100)}
    assert [task.id for task in await mesh.tasks("cancelled")] == ["cancelled"]
    assert {task.id for task in await mesh.tasks("delayed")} == {"delayed", "r2024-01-02"}
    letters, *_ = await mesh.dead.newest(50)
    assert {"dead", "r2024-01-05"} <= {letter.id for letter in letters}
    assert [one.name for one in await mesh.schedules.all()] == ["hourly", "r2024-01-08"]
    assert [one.id for one in (await Traces(mesh.store, mesh.keys).read("spawner")).walk()] == ["spawner", "spawned"]
    assert await mesh.run("steps").status() == {"stage": "waiting"}
    assert (await mesh.task("queued-0").record()).headers["customer"] == "ada"


async def finish(url: str, recorded_at: float, first: Callable[[Mesh], Awaitable[None]] | None = None) -> None:
    """Finish all work two hours after ``recorded_at`` (ms), or now if that is later. ``first`` checks extra work."""
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        clock = await MeshClock.take(mesh)
        await clock.jump(seconds=max(0, recorded_at / 1000 + 7200 - time.time()))
        await mesh.run("paused").resume()
        for id in SIGNALLED:
            await mesh.run(id).signal("go", 10)
        for id in ("dead", "r2024-01-05"):
            letter = await mesh.dead.letter(id)
            assert letter is not None
            await mesh.dead.replay(letter)

        # Since 0.8, work for a chosen agent waits for that agent's name. Any agent takes over earlier work.
        named = await mesh.store.command("HGET", mesh.keys.task("addressed"), "named")
        async with serving(mesh, (named or "new").split()[0]):
            if first:
                await first(mesh)
            await eventually(lambda: _runs_have_ended(mesh), what="all runs to end")
            assert {id: await mesh.run(id).result(10) for id in RUNS} == RUNS
            assert {id: await mesh.task(id).result(10) for id in TASKS} == TASKS
            assert {id: await mesh.auctions.result(id, 10) for id in AUCTIONS} == AUCTIONS
            await _check_the_rest(mesh)
            await eventually(lambda: _only_unserved_work_is_left(mesh), what="all other work to end")


async def _runs_have_ended(mesh: Mesh) -> bool:
    heads = [await mesh.run(id).head() for id in RUNS]
    unfinished = {head.id: (head.state, head.fields.get("error")) for head in heads if head.state != "succeeded"}
    assert not unfinished, unfinished
    return True


async def _check_the_rest(mesh: Mesh) -> None:
    assert "generation" not in (await mesh.run("parent:named").head()).fields, "the child was started twice"
    assert (await mesh.votes.decision("closed")).winner == "tea"
    assert (await mesh.votes.recount("closed")).agrees
    decided = await mesh.votes.decision("open")
    assert (decided.winner, decided.ballots) == ("tea", 1)
    sold = await mesh.auctions.record("sold")
    assert len(sold.bids) == 2
    assert await mesh.task(sold.task).result(10) == "delivered"
    assert (await mesh.auctions.audit("sold"))[-1]["type"] == "done"

    async with asyncio.timeout(10), mesh.subscribe("news", group="readers") as messages:
        assert (await anext(messages)).payload == "unread"

    async def last_occurrences() -> list[str]:
        found = [one.last for one in await mesh.schedules.all()]
        return found if all(found) else []

    task, run = await eventually(last_occurrences)
    assert (await mesh.task(task).result(10), await mesh.run(run).result(10)) == (32, 1)


async def _only_unserved_work_is_left(mesh: Mesh) -> bool:
    """Also covers the work that a raw XADD started, which must finish exactly once."""
    assert (await mesh.task("expiring").record()).state == "expired"
    assert not await mesh.tasks("open")
    assert [run.id for run in await mesh.runs("open")] == ["queued"]
    assert [run.state for run in await mesh.runs(workflow="busy")] == ["succeeded"] * 2
    raw = {}
    for shard in range(mesh.keys.shards):
        prefix = mesh.keys.prefix(shard)
        for key in await mesh.store.command("KEYS", f"{prefix}task:r????[-~]?????????????-*"):
            id = key.removeprefix(f"{prefix}task:")
            if "echo" not in id:
                raw[id] = await mesh.task(id).result(10)
        for workflow in await mesh.store.command("SMEMBERS", mesh.keys.workflows(shard)):
            counts = await mesh.store.command("HMGET", f"{prefix}tally:{workflow}", "parked", "paused", "stuck")
            assert set(counts) <= {None, "0"}, (workflow, counts)
    assert sorted(raw.values(), key=str) == [30, "raw"]
    return True
