"""`RunHandle.watch` gets every change pushed. Each wait is shorter than the poll that would hide a missing push."""

import asyncio
from contextlib import aclosing

import pytest

from streammesh import Agent, Run, sync
from streammesh.errors import RunNotFound

pytestmark = pytest.mark.parametrize("mesh", [1, 4], indirect=True)


def importer():
    agent = Agent("importer")

    @agent.workflow("import")
    async def load(run: Run, page: int = 0) -> str:
        while (order := await run.signal("next")) != "end":
            if order == "anew":
                run.continue_as_new(page=page)
            if order == "page":
                run.set_status(page=(page := page + 1))
            if order == "hang":
                await asyncio.Event().wait()
        return "done"

    return agent


async def following(records):
    record = await asyncio.wait_for(anext(records), 15)
    return "open" if record.state in ("running", "parked") else record.state, record.status.get("page")


async def after(records, action):
    """Act while the watcher waits, and return what it gets."""
    waiting = asyncio.create_task(following(records))
    assert not (await asyncio.wait([waiting], timeout=0.05))[0]
    await action
    return await waiting


async def test_each_change_is_reported_once(mesh, serve):
    run = await mesh.start("import")
    async with aclosing(run.watch()) as records:
        assert await following(records) == ("queued", None)
        assert await after(records, serve(importer())) == ("open", None)
        for page, silent in enumerate(("nothing", "anew"), 1):
            await run.signal("next", silent)
            assert (await after(records, run.signal("next", "page")))[1] == page
        assert await after(records, run.pause()) == ("paused", 2)
        assert (await after(records, run.resume()))[0] in ("queued", "open")
        assert await after(records, run.signal("next", "hang")) == ("stuck", 2)
        assert await after(records, run.terminate()) == ("cancelled", 2)
        assert [record async for record in records] == []


async def test_watcher_follows_the_run_that_takes_the_id(mesh):
    run = await mesh.start("import", id="import-1")
    await run.pause()
    async with aclosing(run.watch()) as records:
        assert await following(records) == ("paused", None)
        assert await after(records, mesh.start("import", id=run.id, on_conflict="replace")) == ("queued", None)
        assert await after(records, run.terminate()) == ("cancelled", None)


async def test_sync_client_watches_until_the_end(mesh, serve):
    await serve(importer())

    def watch():
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            with pytest.raises(RunNotFound):
                next(client.run("unknown").watch())
            run = client.start("import", signals=[("next", "page")])
            for record in run.watch():
                if record.status:
                    run.signal("next", "end", id="end")
            return record.state, record.status, [record.state for record in run.watch()]

    assert await asyncio.to_thread(watch) == ("succeeded", {"page": 1}, ["succeeded"])
