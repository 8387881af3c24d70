"""A run with limits keeps its slots while its cancelled steps are still running."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

from streammesh import Mesh, Run
from streammesh.agent.runs import local_steps, run_executor
from tests.limits.chats import Chats, end, start, waits_for
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


class SlowSave(Chats):
    """Adds the workflow `save`, which gives up a step that continues until ``finish`` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.entered, self.given_up, self.finish = threading.Event(), threading.Event(), threading.Event()

        def write() -> None:
            self.entered.set()
            self.finish.wait(60)

        async def write_on_cancel() -> None:
            try:
                self.entered.set()
                await asyncio.Event().wait()
            finally:
                await eventually(self.finish.is_set)

        @self.agent.workflow("save", limits=["chat"])
        async def save(run: Run, how: str) -> None:
            if not how:
                return
            step = asyncio.ensure_future(run.step(write_on_cancel if how == "async" else write))
            try:
                await run.signal("stop")
            finally:
                self.given_up.set()
            if how == "again":
                run.continue_as_new(how="")
            if how == "fail":
                raise ValueError("not today")
            if how in ("park", "pause"):
                step.cancel()
                await run.signal("end")


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowSave]:
    monkeypatch.setattr(local_steps, "THREAD_GRACE_S", 0.0)
    monkeypatch.setattr(run_executor, "LINGER_S", 0.005)
    yield (found := SlowSave())
    found.finish.set()


@pytest.mark.parametrize("how", ["cancel", "deadline", "async", "return", "fail", "again", "park", "pause"])
async def test_next_run_does_not_overlap_a_cancelled_step(mesh: Mesh, serve: Serve, slow: SlowSave, how: str) -> None:
    await serve(slow.agent)
    first, (second,) = await mesh.start("save", {"how": how}, key="a", deadline=3600), await start(mesh, "a2")
    await eventually(slow.entered.is_set)
    if how == "deadline":
        await mesh.store.command("ZADD", mesh.keys.due(mesh.keys.shard_of("a")), "XX", 0, f"end {first.id}")
        await mesh.timers.fire(mesh.keys.shard_of("a"))
    else:
        await (first.cancel() if how in ("cancel", "async") else first.signal("stop"))
    await eventually(slow.given_up.is_set)
    if how == "pause":
        await first.pause()
    # A run of another key gives the first run the time to end or to park.
    await end(*await start(mesh, "b1"))
    await asyncio.sleep(0.1)
    assert ((await first.head()).state, await waits_for(second)) == ("running", ["chat:a"])
    slow.finish.set()
    if how == "pause":
        await reaches(first, "paused")
        await first.resume()
    if how in ("park", "pause"):
        await end(first)
    await end(second)


async def test_step_that_never_returns_does_not_block_its_key_forever(
    mesh: Mesh, serve: Serve, slow: SlowSave, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(local_steps, "FOLLOWER_GRACE_S", 0.05)
    await serve(slow.agent)
    first = await mesh.start("save", {"how": "cancel"}, key="a")
    await eventually(slow.entered.is_set)
    await first.cancel()
    await end(*await start(mesh, "a2"))
    assert "may overlap the next run" in caplog.text
