"""The task and run lists refresh themselves only if that is cheap, and their commands list what they show."""

from __future__ import annotations

import asyncio
import re
import shlex
from datetime import UTC, datetime
from html import unescape
from typing import Any
from urllib.parse import urlencode

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.inspection.task_listing import Listed
from streammesh.store.shared_reads import SharedReads
from streammesh.web import shared_looks
from streammesh.web.shared_looks import SharedLooks
from tests.cli.conftest import Cli
from tests.inspection.test_complete_lists import sweep
from tests.support.eventually import eventually
from tests.support.serving import serving
from tests.web.browser import Answer, Browser

on_shards = pytest.mark.parametrize("mesh", [1, 4], indirect=True)
CUSTOMER = "-a b='c' $d"


def next_page(page: Answer) -> str:
    found = re.search(r'rel="next" href="([^"]*)"', page.text)
    return unescape(found[1]) if found else ""


async def fill(mesh: Mesh, count: int) -> None:
    """Store failed runs, then queued tasks and runs."""
    agent = Agent("shop")

    @agent.workflow("refund")
    async def refund(run: Run) -> None:
        raise KeyError("total")

    async with serving(mesh, agent):
        await mesh.start_many("refund", [{}] * 2, ids=["-r1", "r2"])
        await eventually(lambda: has_failed(mesh))
    await mesh.enqueue_many("mail", [{}] * count, headers={"customer": CUSTOMER})
    await mesh.enqueue_many("report", [{}] * 2, ids=["-t1", "t2"])
    await mesh.queue.cancel(["t2"], by="ada")
    await mesh.start_many("order", [{}] * count, headers={"customer": CUSTOMER})
    await mesh.start("order", id="second", version=2)
    await sweep(mesh)


async def has_failed(mesh: Mesh) -> bool:
    return len(await mesh.runs("failed")) == 2


@on_shards
@pytest.mark.leaves_work
async def test_only_a_scan_or_a_long_search_is_final(
    mesh: Mesh, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    for page in ("tasks", "runs"):
        monkeypatch.setattr(f"streammesh.web.pages.{page}.LOOKED_AT", 60)
    await fill(mesh, 400)
    header = urlencode({"header": f"customer={CUSTOMER}"})
    second = next_page(await browser.get("/tasks"))
    live = ["/tasks", f"/tasks?{header}", "/runs", f"/runs?{header}", next_page(await browser.get("/runs"))]
    final = [second, next_page(await browser.get(second)), "/tasks?prefix=t", f"/tasks?state=dead&{header}"]
    live += ["/runs?prefix=r2", "/runs?error_type=KeyError"]
    for path in (*live, *final):
        page = await browser.get(path)
        assert (page.status, "data-final" in page.text.partition("<main")[2]) == (200, path in final), path
    monkeypatch.setattr("streammesh.web.pages.runs.LOOKED_AT", 10)
    assert "data-final" in (await browser.get("/runs?workflow=order")).text.partition("<main")[2]


@on_shards
@pytest.mark.leaves_work
async def test_long_search_stays_out_of_the_reads_that_the_console_repeats(
    mesh: Mesh, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.web.pages.runs.LOOKED_AT", 2)
    await fill(mesh, 120)
    second, shared, read = next_page(await browser.get("/tasks")), [], SharedReads.read

    async def recorded(cache: SharedReads, reads: list[Any]) -> Any:
        shared.extend(map(str, reads))
        return await read(cache, reads)

    monkeypatch.setattr(SharedReads, "read", recorded)
    assert (await browser.get(next_page(await browser.get(second)))).status == 200
    assert (await browser.get("/runs")).status == 200
    # Any page may renew the overview, which uses SSCAN.
    assert not [words for words in shared if "'SCAN'" in words or "HMGET" in words]
    assert sum("run_search" in words for words in shared) == mesh.keys.shards


@on_shards
@pytest.mark.leaves_work
async def test_footer_command_lists_the_rows_of_the_page(mesh: Mesh, browser: Browser, url: str) -> None:
    began = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M")
    await fill(mesh, 70)
    shared = [{}, {"header": f"customer={CUSTOMER}"}, {"prefix": "-"}, {"since": began}, {"until": "2999-01-01T00:00"}]
    searches = {
        "tasks": [*shared, {"state": "all"}, {"state": "cancelled"}, {"capability": "report"}, {"limit": "300"}],
        "runs": [*shared, {"state": "open"}, {"workflow": "order@2"}, {"error_type": "KeyError", "top_level": "1"}],
    }
    searches["runs"].append({"ended_since": began, "ended_until": "2999-01-01T00:00+02:00"})
    for path in [f"/{kind}?{urlencode(search)}" for kind in searches for search in searches[kind]]:
        while path:
            page = await browser.get(path)
            shown = re.findall(r'<td class="id"><a [^>]*>([^<]*)', page.text)
            command = unescape(re.findall(r"<code>streammesh ([^<]*)", page.text.partition("<footer")[2])[0])
            # The command must name the mesh itself.
            printed = await asyncio.to_thread(Cli(url, "another").ok, *shlex.split(command), "-q")
            assert printed.out.split() == shown != [], path
            path = next_page(page)


async def test_reload_of_a_costly_list_waits_for_the_new_result(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_looks, "REFRESH_WAIT_S", 0)
    looks = SharedLooks()

    async def read(cursor: str) -> Listed:
        await asyncio.sleep(0.01)
        return Listed((), True, cursor, costly=True)

    await looks.get("tasks", lambda: read("old"), 0)
    assert (await looks.get("tasks", lambda: read("new"), 0)).cursor == "new"
