"""No run of a workflow with ``archive=False`` reaches the archive, however it ends."""

from __future__ import annotations

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.client.storage_url import open_storage
from streammesh.errors import ConfigError
from streammesh.inspection.index_sweep import sweep_indexes
from streammesh.runs.archive import queue as archive_queue
from tests.support.driven_archive import Archive, archive, ttl
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import serving

__all__ = ["archive"]


def make_agent(*, archived: bool = False) -> Agent:
    agent, failed = Agent("accounts"), set()

    def fail_once(id: str) -> None:
        if id not in failed:
            failed.add(id)
            raise ValueError("first attempt")

    @agent.workflow("private", archive=archived)
    async def private(run: Run, how: str = "") -> None:
        if how == "again":
            run.continue_as_new()
        if how == "fail":
            await run.step(fail_once, run.id)
        if how == "wait":
            await run.signal("never")

    @agent.workflow("private", version=2)
    async def public(run: Run) -> None:
        await run.child("private")

    return agent


@pytest.mark.sharded
async def test_run_with_archive_false_is_not_archived_however_it_ends(mesh: Mesh, archive: Archive) -> None:
    async with serving(mesh, make_agent()):
        for id, how in (("succeeded", ""), ("continued", "again")):
            await (await mesh.start("private", id=id, how=how)).result(10)
        await (await mesh.start("private", id="parent", version=2)).result(10)
        await reaches(retried := await mesh.start("private", id="retried", how="fail"), "failed")
        await retried.retry()
        await retried.result(10)
        await reaches(cancelled := await mesh.start("private", id="cancelled", how="wait"), "parked")
        await cancelled.cancel()
        await reaches(cancelled, "cancelled")
    await mesh.start("private", id="replaced")
    await (await mesh.start("private", id="replaced", on_conflict="replace")).terminate()
    await (await mesh.start("private", id="delayed", delay=3600)).cancel()
    ids = ("succeeded", "continued", "retried", "cancelled", "replaced", "delayed")
    assert all([await ttl(mesh, id) > 0 for id in ids])
    assert [run.head.id for run in await archive.write()] == ["parent"]


async def test_runs_that_ended_before_their_workflow_set_archive_false_are_not_archived(
    mesh: Mesh, directory_url: str
) -> None:
    archive = Archive(mesh, open_storage(directory_url, mesh.namespace))
    await (await mesh.start("private", id="missed")).terminate()
    await archive.archiver.turn_on()
    await (await mesh.start("private", id="queued")).terminate()
    await make_agent().serve(mesh, burst=True)
    await sweep_indexes(mesh.store, mesh.keys, 0, 0)
    assert await ttl(mesh, "missed") > 0
    assert await archive.write() == []
    assert await ttl(mesh, "queued") > 0


async def test_removing_archive_false_resumes_archiving_only_after_the_stored_opt_out_expires(
    mesh: Mesh, archive: Archive
) -> None:
    for archived in (False, True):
        await make_agent(archived=archived).serve(mesh, burst=True)
    await (await mesh.start("private", id="during")).terminate()
    await mesh.store.command("HINCRBY", mesh.keys.archive_excluded(), "private", -300_001)
    await make_agent(archived=True).serve(mesh, burst=True)
    await (await mesh.start("private", id="after")).terminate()
    assert [run.head.id for run in await archive.write()] == ["after"]


async def test_running_agent_restores_an_archive_opt_out_that_was_deleted_from_redis(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive_queue, "OPT_OUT_INTERVAL_S", 0)
    monkeypatch.setattr("streammesh.agent.liveness.maintenance.AUDIT_INTERVAL_S", 0)
    async with serving(mesh, make_agent()):
        for _ in range(2):
            await eventually(lambda: mesh.store.command("HDEL", mesh.keys.archive_excluded(), "private"))


def test_non_boolean_archive_option_raises_config_error() -> None:
    with pytest.raises(ConfigError, match="archive"):
        make_agent(archived="no")
