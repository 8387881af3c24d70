"""Work that happens again for the same cause has the same keys and random values. Other work shares none of them."""

import asyncio
import shutil
import subprocess
from datetime import UTC, datetime

import pytest
from sqlalchemy import NullPool, create_engine

from streammesh import Mesh
from streammesh.runs.archive.file_format import life_of
from streammesh.sql import Database
from streammesh.testing import run_until_idle, working
from streammesh.testing.clock import MeshClock
from tests.releases import causes_app
from tests.releases.causes_app import make_agent
from tests.releases.release_code import PREVIOUS_RELEASE, release_python, unpack_release
from tests.support.archived_runs import move_to_archive
from tests.support.backups import back_up


async def finish(mesh, id):
    await run_until_idle(mesh, make_agent())
    keys = await mesh.run(id).result(0)
    assert len(set(keys)) == len(keys)
    return keys


def start(mesh, cause, workflow="invoice", id="order", **pairs):
    return mesh.journal.start(workflow, {}, id=id, pairs={"cause": cause, **pairs})


def expire(mesh, id):
    return mesh.store.command("DEL", mesh.keys.run(id), mesh.keys.journal(id))


async def test_a_child_keeps_its_keys_unless_its_call_or_its_parent_differs(mesh, url):
    async def keys_of(workflow, **input):
        restore()
        await mesh.run("ada").signal("start", [workflow, input])
        return await finish(mesh, "ada")

    await mesh.start("account", id="ada")
    restore = back_up(url)
    assert await keys_of("subscription") == await keys_of("subscription")
    first = await keys_of("invoice", cents=1)
    others = await keys_of("invoice", cents=2) + await keys_of("refund", cents=1)
    for expired in (False, True):
        if expired:
            await expire(mesh, "ada"), await expire(mesh, "ada:child")
        await mesh.start("account", id="ada", on_conflict="replace", signals=[("start", ["invoice", {"cents": 1}])])
        others += await finish(mesh, "ada")
    assert len({*first, *others}) == 5 * len(first)


async def test_a_named_child_that_has_expired_is_new_work_in_the_next_generation(mesh):
    agent = make_agent()

    @agent.workflow("monthly")
    async def monthly(run, seen: list):
        for _ in range(2):
            seen += await run.child("invoice", id="due")
            await run.step(lambda: asyncio.run_coroutine_threadsafe(expire(mesh, "ada:due"), loop).result())
        return seen if len(seen) > 12 else run.continue_as_new(seen=seen)

    loop, handle = asyncio.get_running_loop(), await mesh.start("monthly", id="ada", seen=[])
    await run_until_idle(mesh, agent)
    seen = await handle.result(0)
    assert (seen[:6], seen[12:18], len(set(seen))) == (seen[6:12], seen[18:], 12)


async def test_an_outbox_row_keeps_its_keys_and_another_row_with_its_id_does_not(mesh, url, tmp_path):
    restore, found = back_up(url), []
    for name in ("first", "again", "other"):
        engine = create_engine(f"sqlite:///{tmp_path / name}", poolclass=NullPool)
        db, agent = Database(engine), make_agent()
        if name != "again":
            db.create_tables()
            with engine.begin() as connection:
                db.outbox(connection).start("subscription", id="order")
            shutil.copy(tmp_path / name, tmp_path / "again")
        agent.lifespan(db.relay)
        restore()
        await run_until_idle(mesh, agent)
        found.append(await mesh.run("order").result(0))
    assert found[0] == found[1]
    assert len({*found[0], *found[2]}) == 2 * len(found[0])


@pytest.mark.parametrize("salted", [True, False], ids=["new", "created by 0.4"])
async def test_an_occurrence_keeps_its_keys_and_shares_none_with_other_occurrences_or_meshes(mesh, url, salted):
    async def declare():
        await mesh.schedule("yearly", workflow="invoice", cron="0 0 1 1 *")

    async def fire():
        await declare()
        clock = await MeshClock.take(mesh)
        async with working(mesh, make_agent()):
            await clock.advance(datetime(datetime.now(UTC).year + 1, 1, 2, tzinfo=UTC) - await clock.now())
        (run,) = await mesh.runs()
        return await mesh.run(run.id).result(0)

    empty = back_up(url)
    await declare()
    if not salted:
        await mesh.store.command("HDEL", mesh.keys.schedule("yearly"), "salt")
    restore = back_up(url)
    first = await fire()
    restore()
    assert await fire() == first
    others = [key for _ in range(2) for key in await finish(mesh, await mesh.schedules.run_now("yearly", "ada"))]
    empty()
    others += await fire()
    assert len({*first, *others}) == 4 * len(first)


async def test_a_fork_and_a_replacement_of_a_run_with_a_cause_get_new_keys(mesh):
    await start(mesh, "row 1")
    keys = (await finish(mesh, "order"))[:4]
    keys += (await finish(mesh, (await mesh.run("order").fork("key_of.0")).id))[:4]
    for _ in range(2):
        await mesh.start("invoice", id="order", on_conflict="replace")
        keys += (await finish(mesh, "order"))[:4]
    assert len(set(keys)) == 16


async def test_a_run_that_is_started_again_after_it_expired_takes_the_results_of_its_remaining_tasks(mesh):
    await start(mesh, "row 1")
    first = await finish(mesh, "order")
    await expire(mesh, "order")
    await start(mesh, "row 1")
    assert await finish(mesh, "order") == first


async def test_the_life_of_a_cause_never_changes(mesh):
    await start(mesh, "row 1")
    assert life_of(await mesh.store.command("LINDEX", mesh.keys.journal("order"), 0)) == "d1smi9o2z"


async def test_the_archive_finds_the_last_run_of_an_id_whatever_the_causes(url, namespace, directory_url):
    async with Mesh.connect(url, namespace=namespace, storage=directory_url) as mesh:
        for cause in ("", "a", "b", "c", "", "d"):
            await (start(mesh, cause) if cause else mesh.start("invoice", id="order"))
            keys = await finish(mesh, "order")
            await move_to_archive(mesh, "order")
            assert await mesh.run("order").result(0) == keys


@pytest.mark.parametrize("erased", ["ada", "bob"])
async def test_erase_tells_apart_the_events_of_runs_with_one_id_whatever_their_causes(
    url, namespace, directory_url, erased, monkeypatch
):
    monkeypatch.setattr("streammesh.erasure.erasure.NOTICE_S", 0)
    async with Mesh.connect(url, namespace=namespace, storage=directory_url) as mesh:
        for name in ("ada", "bob"):
            await start(mesh, name, **{"header.customer": name})
            await finish(mesh, "order")
            await mesh.store.command("XADD", mesh.keys.events(), "*", "type", "run.stuck", "run", "order", "msg", name)
            await move_to_archive(mesh, "order")
        await mesh.erase(header={"customer": erased})
        events = await mesh.store.command("XRANGE", mesh.keys.events(), "-", "+")
        assert {fields[-1] for _, fields in events if "run.stuck" in fields} == {"ada", "bob"} - {erased}


async def test_erase_finds_what_an_expired_run_with_a_cause_has_left(mesh, monkeypatch):
    monkeypatch.setattr("streammesh.erasure.erasure.NOTICE_S", 0)
    await start(mesh, "row 1", **{"header.customer": "ada"})
    await finish(mesh, "order")
    # Unlike a task, the run's vote has no headers.
    life = life_of(await mesh.store.command("LINDEX", mesh.keys.journal("order"), 0))
    vote = f"{mesh.keys.prefix()}vote:order~{life}/vote.0"
    await mesh.store.command("HSET", vote, "state", "decided", "run", "order")
    await expire(mesh, "order")
    await mesh.erase(header={"customer": "ada"})
    assert not await mesh.store.command("EXISTS", vote)


@pytest.mark.full
@pytest.mark.parametrize("row", ["earlier", "new"])
async def test_the_previous_release_derives_the_same_keys_for_its_runs_and_for_recorded_calls(mesh, url, tmp_path, row):
    if row == "earlier":
        await start(mesh, "row 1", "subscription", call_ids="0")
    else:
        # The agent of the previous release has to resume the child and send its tasks again.
        await start(mesh, "row 1", "together")
        await run_until_idle(mesh, make_agent(failing=True))
        await mesh.run("order").retry()
    restore = back_up(url)
    new = await finish(mesh, "order")
    restore()
    command = release_python(causes_app.__file__, url, mesh.namespace)
    environment = unpack_release(PREVIOUS_RELEASE, tmp_path / "release")
    await asyncio.to_thread(subprocess.run, command, env=environment, check=True)
    assert await mesh.run("order").result(0) == new
