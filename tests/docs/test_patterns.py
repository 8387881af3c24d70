"""Runs each recipe of docs/workflows/patterns.md on a real server, and checks what the page says about it."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, Reject, Run, RunHandle
from streammesh.errors import RunFailed
from streammesh.testing import MeshClock, assert_replays, run_until_idle, working
from tests.docs.test_pages import ROOT, Page, save
from tests.support.eventually import eventually
from tests.support.serving import pause

PAGE = Page(ROOT / "docs" / "workflows" / "patterns.md")
Load = Callable[[str], Any]

pytestmark = pytest.mark.quick_heartbeats
four_shards = pytest.mark.parametrize("mesh", [4], indirect=True)


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Load:
    """Returns a new copy of one of the page's modules."""
    save(PAGE.blocks, tmp_path)

    def module(name: str) -> Any:
        spec = spec_from_file_location(name, tmp_path / f"{name}.py")
        assert spec
        assert spec.loader
        monkeypatch.setitem(sys.modules, name, loaded := module_from_spec(spec))
        spec.loader.exec_module(loaded)
        return loaded

    return module


async def parked(handle: RunHandle[Any]) -> None:
    async def is_parked() -> bool:
        return (await handle.head()).state == "parked"

    await eventually(is_parked)


def test_every_recipe_is_loaded_by_a_test() -> None:
    source = Path(__file__).read_text(encoding="utf-8")
    assert [block.name for block in PAGE.blocks if f'load("{block.name[:-3]}")' not in source] == []


async def test_a_quote_has_the_carriers_rate(mesh: Mesh, load: Load) -> None:
    async with working(mesh, load("shipping").agent):
        assert await (await mesh.start("quote", carrier="post")).result(timeout=30) == 490


async def test_a_quote_falls_back_and_cancels_its_task_after_a_minute(
    mesh: Mesh, mesh_clock: MeshClock, load: Load
) -> None:
    agent = Agent("quotes")
    agent.workflow("quote")(load("shipping").quote)
    async with working(mesh, agent):
        handle = await mesh.start("quote", carrier="post")
        await parked(handle)
        await mesh_clock.advance(seconds=61)
        assert await handle.result(timeout=30) == 990
    assert [task.state for task in await mesh.tasks(capability="fetch-rate")] == ["cancelled"]


async def test_a_quote_fails_after_three_attempts(mesh: Mesh, load: Load) -> None:
    agent, attempts = Agent("quotes"), []
    agent.workflow("quote")(load("shipping").quote)

    @agent.capability("fetch-rate")
    async def fetch_rate(carrier: str) -> int:
        attempts.append(carrier)
        raise ConnectionError(carrier)

    handle = await mesh.start("quote", carrier="post")
    await run_until_idle(mesh, agent, timers=False)
    with pytest.raises(RunFailed) as failed:
        await handle.result(timeout=30)
    assert (failed.value.cause_type, len(attempts)) == ("ConnectionError", 3)


async def check_deployments_take_turns(mesh: Mesh, agent: Agent, workflow: str) -> None:
    """Holds the first deployment until the others are waiting for the lock. The deployment of `b` fails."""
    log: list[str] = []
    gate = asyncio.Event()

    @agent.capability("migrate")
    async def migrate(build: str) -> None:
        log.append(build)
        await gate.wait()

    @agent.capability("restart")
    async def restart(build: str) -> None:
        log.append(build)
        if build == "b":
            raise OSError("the service does not start")

    async def all_are_parked() -> bool:
        return len(await mesh.runs(workflow="deploy", state="parked")) == 4

    async with working(mesh, agent):
        handles = [await mesh.start(workflow, build=build, id=f"release-{build}") for build in "abcd"]
        await eventually(all_are_parked)
        gate.set()
        results = await mesh.results(handles, timeout=30, raising=False)
    assert [isinstance(result, RunFailed) for result in results] == [False, True, False, False]
    assert log[::2] == log[1::2]
    assert sorted(log[::2]) == list("abcd")


async def test_children_hold_the_mutex_in_turn(mesh: Mesh, load: Load) -> None:
    await check_deployments_take_turns(mesh, load("releases").agent, "release")


@four_shards
@pytest.mark.leaves_work
@pytest.mark.full
async def test_runs_of_several_shards_hold_the_mutex_in_turn(mesh: Mesh, load: Load) -> None:
    releases = load("releases")

    async def release(run: Run, build: str) -> None:
        await run.call(releases.deploy_locked, "staging", build)

    releases.agent.workflow("sharded-release")(release)
    await check_deployments_take_turns(mesh, releases.agent, "sharded-release")


async def test_a_video_stays_on_its_machine_and_starts_again_if_that_is_gone(
    mesh: Mesh, mesh_clock: MeshClock, load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    def machine(name: str) -> Agent:
        with monkeypatch.context() as patch:
            patch.setattr(socket, "gethostname", lambda: name)
            return load("videos").agent  # type: ignore[no-any-return]

    async with working(mesh, first := machine("One")):
        assert await (await mesh.start("video", url="a.mov")).result(timeout=30) == "converted on one"
        await pause(mesh, first, "convert.one")
        handle = await mesh.start("video", url="b.mov")
        await eventually(lambda: mesh.tasks(capability="convert.one", state="queued"))
    await mesh.resume("convert.one")
    async with working(mesh, machine("Two")):
        await mesh_clock.advance(seconds=601)
        assert await handle.result(timeout=30) == "converted on two"


@pytest.mark.parametrize("early", [False, True])
async def test_a_callback_completes_the_scan(mesh: Mesh, load: Load, early: bool) -> None:
    scans = load("scans")
    submitted: list[tuple[str, str]] = []

    async def submit_scan(file: str, run_id: str, token: str) -> None:
        submitted.append((run_id, token))
        if early:
            await scans.on_callback(mesh, run_id, token, "clean")

    scans.agent.capability("submit-scan")(submit_scan)
    handle = await mesh.start("scan", file="a.pdf")
    await run_until_idle(mesh, scans.agent, timers=False)
    assert (await handle.head()).state == ("succeeded" if early else "parked")
    await scans.on_callback(mesh, *submitted[0], "clean")
    await run_until_idle(mesh, scans.agent, timers=False)
    assert await handle.result(timeout=30) == "clean"
    assert_replays(scans.agent, await handle.history(), id=handle.id)


@four_shards
async def test_a_repeated_step_signals_the_new_child_once(mesh: Mesh, load: Load) -> None:
    parcels = load("parcels")

    async def send_twice(to: str) -> None:
        for address in ("Oslo", "a repeat"):
            await parcels.send_address(to, address, mesh)

    async def listen(run: Run) -> list[str]:
        await run.step(send_twice, run.id)
        await run.step(parcels.send_address, run.id, "Rome")
        return [await run.signal("address"), await run.signal("address")]

    parcels.agent.workflow("listen")(listen)
    async with working(mesh, parcels.agent):
        shipment = await (await mesh.start("order", address="Oslo")).result(timeout=30)
        assert await mesh.run(shipment).result(timeout=30) == "Oslo"
        assert await (await mesh.start("listen")).result(timeout=30) == ["Oslo", "Rome"]


async def test_an_event_wakes_every_page_of_its_runs_and_no_others(mesh: Mesh, load: Load) -> None:
    agent = load("stock").agent
    lamps = [await mesh.start("backorder", {}, headers={"sku": "lamp"}) for _ in range(60)]
    desk = await mesh.start("backorder", {}, headers={"sku": "desk"})
    assert (await mesh.runs(header={"sku": "lamp"})).cursor
    await mesh.publish("restocked", {"sku": "lamp"})
    await run_until_idle(mesh, agent)
    assert await mesh.results(lamps, timeout=30) == ["lamp"] * 60
    assert (await desk.head()).state == "parked"


async def test_a_retry_resumes_at_the_checkpoint(mesh: Mesh, load: Load) -> None:
    exports = load("exports")
    pages: list[int] = []

    async def export_page(page: int) -> None:
        pages.append(page)
        if pages == [0, 1, 2]:
            raise ConnectionError("reset")

    exports.export_page = export_page
    await mesh.enqueue("export", pages=5)
    assert (await run_until_idle(mesh, exports.agent)).succeeded == 1
    assert pages == [0, 1, 2, 2, 3, 4]


async def test_another_agent_resumes_at_the_checkpoint(mesh: Mesh, load: Load) -> None:
    first, second = load("exports"), load("exports")
    resumed: list[int] = []

    async def hang_on_the_third_page(page: int) -> None:
        if page == 2:
            await asyncio.Event().wait()

    async def export_page(page: int) -> None:
        resumed.append(page)

    async def has_two_pages() -> bool:
        return (await task.record()).progress == {"done": 2, "total": 5}

    first.export_page, second.export_page = hang_on_the_third_page, export_page
    stopping = Agent("stopping", grace=0)
    stopping.include(first.agent)
    task = await mesh.enqueue("export", pages=5)
    async with working(mesh, stopping):
        await eventually(has_two_pages)
    await run_until_idle(mesh, second.agent)
    assert resumed == [2, 3, 4]


async def test_retrying_the_run_clears_the_checkpoint(mesh: Mesh, load: Load) -> None:
    exports = load("exports")
    pages: list[int] = []

    async def export_page(page: int) -> None:
        pages.append(page)
        if pages == [0, 1]:
            raise Reject("the page is locked")

    async def export_all(run: Run) -> None:
        await run.call("export", pages=3)

    exports.export_page = export_page
    exports.agent.workflow("export-all")(export_all)
    handle = await mesh.start("export-all")
    await run_until_idle(mesh, exports.agent)
    await handle.retry()
    await run_until_idle(mesh, exports.agent)
    assert pages == [0, 1, 0, 1, 2]


async def test_an_upload_waits_behind_only_16_runs_of_a_backfill(mesh: Mesh, load: Load) -> None:
    documents = load("documents")
    await documents.backfill(mesh, [f"old-{number}" for number in range(40)])
    await documents.upload(mesh, "ada", "new")
    await run_until_idle(mesh, documents.agent)
    assert len(await mesh.tasks(capability="embed", state="queued")) == 17

    embedded: list[str] = []
    embedder = Agent("embedder", slots=1)

    @embedder.capability("embed")
    async def embed(document: str) -> None:
        embedded.append(document)

    await run_until_idle(mesh, documents.agent, embedder)
    assert len(embedded) == 41
    assert embedded.index("new") <= 16
