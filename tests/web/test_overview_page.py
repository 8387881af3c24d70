"""The overview's workflow table, first rates and chart periods."""

from __future__ import annotations

import json
import re

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh, Run
from streammesh.errors import RunFailed
from streammesh.inspection.task_statistics import FINE_SLOT, SLOT, TaskStatistics
from tests.support.eventually import eventually
from tests.support.serving import Serve
from tests.web.browser import Browser


async def shows(browser: Browser, path: str, text: str) -> bool:
    return text in (await browser.get(path)).words


async def test_overview_counts_runs_by_workflow_version_and_highlights_failed_runs(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    agent = Agent("docs")

    @agent.workflow("digest", version=2)
    async def digest(run: Run) -> None:
        raise ValueError("no pages")

    await serve(agent)
    await mesh.start("digest", id="old")
    with pytest.raises(RunFailed):
        await (await mesh.start(digest.with_options(id="new"))).result(20)
    await eventually(lambda: shows(browser, "/", "digest no agent 1 1 0 0 0 digest 2 0 0 1 1 Start"))
    assert "Needs attention ✕ 1 failed run of digest" in browser.page.words
    listed = (await browser.get("/runs?state=open&workflow=digest%401")).text
    assert ("/runs/old" in listed, "/runs/new" in listed) == (True, False)


async def test_overview_shows_task_rates_and_the_oldest_task_age_on_the_first_page_load(
    mesh: Mesh, browser: Browser
) -> None:
    await mesh.enqueue("read")
    assert re.search(r"read no agent 1 0 0 0 [\d.]+s 0.0 0.0 0", (await browser.get("/")).words)


async def test_capability_chart_counts_a_finished_task_in_every_time_range(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    agent = Agent("docs")

    @agent.capability("read")
    async def read() -> None: ...

    await serve(agent)
    await mesh.call("read")
    statistics = TaskStatistics(mesh.store, mesh.keys)
    await eventually(lambda: reported(statistics))
    for period, label in (("15m", "15 minutes"), ("1h", "hour"), ("24h", "24 hours"), ("x", "24 hours")):
        path, caption = f"/capabilities/read?period={period}", f"Last {label} 1 task succeeded"
        await eventually(lambda path=path, caption=caption: shows(browser, path, caption))


async def reported(statistics: TaskStatistics) -> bool:
    return bool((await statistics.totals(["read"]))["read"].get("succeeded"))


async def test_short_chart_periods_include_statistics_written_by_earlier_releases(mesh: Mesh, redis: Redis) -> None:
    def snapshot(count: int) -> str:
        return json.dumps({"succeeded": count})

    hour, now = mesh.keys.hour("*", "2030-01-01T10"), 1893492000_000 + 11 * 60_000
    await redis.hset(hour, mapping={"00": snapshot(0), "10": snapshot(5)})
    await redis.hset(f"{hour}:fine", mapping={"10:00": snapshot(5), "10:30": snapshot(7)})
    await redis.hset(mesh.keys.totals("*"), "succeeded", 11)
    statistics = TaskStatistics(mesh.store, mesh.keys)
    for interval, expected in ((FINE_SLOT, {660: 5, 60: 2, 30: 4}), (SLOT, {660: 5, 60: 6})):
        slots = await statistics.history(now, "*", interval, 30)
        assert {(now - slot.at) // 1000: slot.succeeded for slot in slots if slot.succeeded} == expected
