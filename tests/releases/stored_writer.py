"""Fills a mesh with work in every state, then exits like a killed process.

Run it with a release on PYTHONPATH: `python stored_writer.py URL SHARDS [TASKS RUNS]`. TASKS and RUNS add that many
queued tasks and parked runs.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Awaitable, Callable
from typing import Any

from stored_app import make_agent

from streammesh import Mesh


async def until(read: Callable[[], Awaitable[Any]], wanted: Any) -> None:
    async with asyncio.timeout(120):
        while await read() != wanted:  # noqa: ASYNC110 (polls Redis)
            await asyncio.sleep(0.02)


async def reach(mesh: Mesh, key: str, state: str) -> None:
    await until(lambda: mesh.store.command("HGET", key, "state"), state)


async def wait_for_signal(mesh: Mesh, id: str) -> None:
    await until(lambda: mesh.store.command("HMGET", mesh.keys.run(id), "state", "waits"), ["parked", '["go"]'])


async def write_tasks(mesh: Mesh, agent: str) -> None:
    for number in range(6):
        await mesh.enqueue("later", id=f"queued-{number}", value=number, headers={"customer": "ada"})
    await mesh.enqueue("later", id="urgent", value=10, priority="high")
    await mesh.enqueue("later", id="delayed", value=11, delay=3600)
    await mesh.enqueue("unserved", id="expiring", deadline=3600)
    await (await mesh.enqueue("later", id="cancelled", value=12)).cancel()
    await (await mesh.enqueue("echo", id="finished", value="kept")).result()
    await (await mesh.enqueue("spawn", id="spawner")).result()
    await mesh.enqueue("slow", id="running", value="resumed")
    await mesh.enqueue("slow", id="addressed", value="reassigned", to=agent)
    await mesh.enqueue("repaired", id="dead", value="replayed")
    # Layout 1 mistook these IDs for those of a raw XADD, and kept them in another shard than layout 2 does.
    await mesh.enqueue("later", id="r2024-01-06", value=13)
    await mesh.enqueue("later", id="r2024-01-02", value=14, delay=3600)
    await mesh.enqueue("repaired", id="r2024-01-05", value="moved")
    await mesh.store.command("XADD", mesh.keys.tasks("later"), "*", "payload", '{"value":15}')
    await mesh.store.command("XADD", mesh.keys.tasks("slow"), "*", "payload", '{"value":"raw"}')
    for id, state in {"running": "running", "addressed": "running", "dead": "dead", "r2024-01-05": "dead"}.items():
        await reach(mesh, mesh.keys.task(id), state)


async def write_runs(mesh: Mesh, agent: str) -> None:
    for workflow in ("steps", "concurrent", "failed-undo", "again"):
        await mesh.start(workflow, id=workflow)
        await wait_for_signal(mesh, workflow)
    await mesh.start("parked", id="v2", version=2)
    for id in ("paused", "forked"):
        await mesh.start("parked", id=id, value=1)
        await wait_for_signal(mesh, id)
    await mesh.run("paused").pause()
    await mesh.run("forked").fork("echo.0", id="fork")
    await mesh.start("addressed", id="addressed", to=agent)
    for workflow in ("decisions", "saga", "parent", "sleeper", "busy", "failing"):
        await mesh.start(workflow, id=workflow)
    await mesh.start("sleeper", id="r2024-01-03")
    await mesh.start("child", id="finished", value=1)
    await mesh.start("unserved", id="queued")
    await mesh.store.command("XADD", mesh.keys.runs("busy"), "*", "payload", "{}")
    await reach(mesh, mesh.keys.run("finished"), "succeeded")
    await reach(mesh, mesh.keys.run("failing"), "failed")


async def write_the_rest(mesh: Mesh) -> asyncio.Future[Any]:
    await mesh.schedule("hourly", task="later", every=3600, input={"value": 16})
    await mesh.schedule("r2024-01-08", workflow="child", cron="0 * * * *", input={"value": 1})
    await mesh.vote("Which drink?", ["tea", "coffee"], id="closed")
    await (await mesh.auction("echo", id="sold", value="delivered")).result()
    await mesh.auction("slow", id="working", value="handed over")
    await reach(mesh, mesh.keys.auction("working"), "working")
    await mesh.auction("later", id="unsold", value=17)
    async with mesh.subscribe("news", group="readers") as messages:
        for text in ("read", "unread"):
            await mesh.publish("news", text)
        await (await anext(messages)).done()
    return asyncio.ensure_future(mesh.vote("Which cake?", ["tea", "coffee"], id="open", topic="undecided", quorum=1))


async def write_bulk(mesh: Mesh, tasks: int, runs: int) -> None:
    for first in range(0, tasks, 1000):
        numbers = range(first, min(tasks, first + 1000))
        await asyncio.gather(*(mesh.enqueue("later", id=f"bulk-{number}", value=number) for number in numbers))
    await asyncio.gather(*(mesh.start("parked", id=f"bulk-{number}", value=number) for number in range(runs)))
    for number in range(runs):
        await wait_for_signal(mesh, f"bulk-{number}")


async def rest(mesh: Mesh) -> None:
    """Wait until no key or record has changed its state for half a second."""

    async def states() -> dict[str, Any]:
        keys = [key for word in ("run", "task") for key in await mesh.store.command("KEYS", f"*}}:{word}:[^b]*")]
        replies = await mesh.store.commands([("HGET", key, "state") for key in keys])
        return dict(zip(keys, map(str, replies), strict=True))

    before = None
    while before != (before := await states()):  # noqa: ASYNC110 (polls Redis)
        await asyncio.sleep(0.5)


async def main(url: str, shards: int, tasks: int = 0, runs: int = 0) -> None:
    async with Mesh.connect(url, namespace="shop", shards=shards) as mesh:
        serving = [asyncio.create_task(make_agent(name, stalled=True).serve(mesh)) for name in ("old-a", "old-b")]

        async def voters() -> int:
            return sum("slow" in agent.capabilities for agent in await mesh.agents())

        await until(voters, len(serving))
        agent = (await mesh.agents())[0].id
        await write_bulk(mesh, tasks, runs)
        await write_tasks(mesh, agent)
        await write_runs(mesh, agent)
        vote = await write_the_rest(mesh)
        await rest(mesh)
        assert not vote.done()
        os._exit(0)


if __name__ == "__main__":
    # The failures that it provokes are not worth a traceback.
    logging.disable()
    asyncio.run(main(sys.argv[1], *map(int, sys.argv[2:])))
