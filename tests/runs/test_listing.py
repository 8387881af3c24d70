"""Runs are listed newest first, and can be filtered by state, workflow and start time."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from streammesh import Mesh, Run
from streammesh.errors import InvalidPayload
from tests.support.library import library, reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


async def test_runs_are_listed_newest_first_and_by_state(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("wait")
    async def wait(run: Run, until: str) -> str:
        return str(await run.signal(until))

    @agent.workflow("greet")
    async def greet(run: Run) -> str:
        return "hello"

    await serve(agent)
    first = await mesh.start("wait", until="go", id="first", headers={"customer": "ada", "region": "north"})
    await reaches(first, "parked")
    second = await mesh.start(greet.with_options(id="second", headers={"customer": "bob"}))
    assert await second.result(10) == "hello"
    absent = await mesh.start("wait", until="go", version=2, id="third")
    assert [head.id for head in await mesh.runs()] == ["third", "second", "first"]
    assert [head.state for head in await mesh.runs(limit=2)] == ["queued", "succeeded"]
    assert [head.id for head in await mesh.runs("parked")] == ["first"]
    assert [head.id for head in await mesh.runs("open")] == ["third", "first"]
    assert [head.id for head in await mesh.runs(("succeeded", "queued"))] == ["third", "second"]
    assert [head.id for head in await mesh.runs(workflow="wait")] == ["third", "first"]
    assert [head.id for head in await mesh.runs(workflow="wait@2")] == ["third"]
    assert [head.id for head in await mesh.runs(header={"customer": "ada"})] == ["first"]
    assert await mesh.runs(header={"customer": "bob", "region": "north"}) == []
    began = datetime.fromisoformat((await second.head()).fields["started_at"])
    assert [head.id for head in await mesh.runs(since=began)] == ["third", "second"]
    assert await mesh.runs(since=datetime.now(UTC) + timedelta(hours=1)) == []
    await absent.terminate()
    await first.signal("go")
    await first.result(10)


async def test_invalid_filter_raises_invalid_payload(mesh: Mesh) -> None:
    with pytest.raises(InvalidPayload, match=r"'done' is not a run state; expected one of: queued"):
        await mesh.runs("done")
    with pytest.raises(InvalidPayload, match="no time zone"):
        await mesh.runs(since=datetime(2026, 1, 1))  # noqa: DTZ001
    with pytest.raises(InvalidPayload, match="limit=0"):
        await mesh.runs(limit=0)
