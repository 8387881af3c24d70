"""A reader gets the same history before and after packing, or an error that names the storage."""

from __future__ import annotations

import asyncio
import itertools
import subprocess
from contextlib import suppress

import pytest

from streammesh import Mesh
from streammesh.errors import (
    InvalidPayload,
    LargeValueMissing,
    RunNotFound,
    ServerFull,
    StorageNotConfigured,
    StorageUnavailable,
)
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.inspection.index_sweep import sweep_indexes
from streammesh.inspection.runs.run_history import RunHistory
from streammesh.inspection.runs.step_inputs import step_inputs
from streammesh.runs import run_store
from streammesh.runs.packing.packer import Packer
from streammesh.runs.packing.switch import turn_off, turn_on
from streammesh.testing import MeshClock
from tests.chaos.packing_app import make_agent
from tests.chaos.storage_faults import FaultyDirectory
from tests.cli.conftest import Cli
from tests.releases.release_code import release_python, unpack_release
from tests.support.acl_users import Users
from tests.support.driven_archive import Archive
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.packed_runs import form_of, sweep_after
from tests.support.servers import Server
from tests.support.serving import at_work, serving


async def finish(mesh, workflow="report", **inputs):
    """Run a workflow for each ID and input, archive it if there is a storage, and return the histories."""
    async with serving(mesh, make_agent()):
        for id, input in inputs.items():
            await (await mesh.start(workflow, input, id=id, on_conflict="replace")).result(30)
        if mesh.store.external:
            await Archive(mesh, mesh.store.external, lease=30).write()
    return {id: await mesh.run(id).history() for id in inputs}


async def command(mesh, *words):
    return await asyncio.to_thread(Cli(mesh.url, mesh.namespace), *words)


async def finding(mesh):
    return next(one for one in await examine_mesh(mesh.store, mesh.keys, brief=True) if one.subject == "packing")


@pytest.fixture
def volume(tmp_path):
    return FaultyDirectory(tmp_path)


@pytest.fixture
async def stored(mesh, volume):
    """A second client, which has a storage."""
    async with Mesh.connect(mesh.url, namespace=mesh.namespace, storage=volume.url) as client:
        yield client


@pytest.mark.sharded
@pytest.mark.parametrize("form", ["compressed", "stub"])
async def test_every_reader_gets_the_same_and_unpacking_restores_the_keys(mesh, stored, volume, monkeypatch, form):
    if form == "stub":
        mesh = stored
        monkeypatch.setenv("STREAMMESH_STORAGE_URL", volume.url)
    ids = await finish(mesh, small={}, large={"size": 20_000}, long={"steps": 501, "size": 1}, parent={"then": "child"})

    async def views(id):
        run, steps = mesh.run(id), await RunHistory(mesh.store, mesh.keys).read(id)
        inputs = await step_inputs(mesh.store, mesh.keys, steps, steps.steps)
        assert ("appendix" in str(inputs)) == (id == "parent")
        printed = [await command(mesh, "run", verb, id, "--json") for verb in ("export", "history")]
        assert [outcome.code for outcome in printed] == [0, 0]
        return await run.history(), await run.result(), await run.usage(), inputs, [one.objects for one in printed]

    async def keys(id):
        journal, large = mesh.keys.journal(id), mesh.keys.large(id)
        items, fields, *ttls = await mesh.store.commands(
            [("LRANGE", journal, 0, -1), ("HGETALL", large), ("PTTL", journal), ("PTTL", large)]
        )
        assert -1 not in ttls
        return items, sorted(fields)

    before = {id: (await views(id), await keys(id)) for id in ids}
    await sweep_after(mesh, minutes=61)
    for id in ids:
        assert (await form_of(mesh, id), (await keys(id))[1]) == (form, [])
        assert await views(id) == before[id][0]
    assert (await command(mesh, "packing", "off", "--json")).json == {"packing": False, "unpacked": 5, "unreadable": []}
    assert [await keys(id) for id in ids] == [before[id][1] for id in ids]


async def test_an_agent_with_its_role_packs_only_old_succeeded_runs_without_large_values(mesh, request):
    request.addfinalizer((users := Users(mesh.url)).close)
    clock = await MeshClock.take(mesh)
    ids = [*await finish(mesh, old={}, huge={"steps": 1, "size": 600_000})]
    url = users.role("agent", mesh.namespace)
    async with Mesh.connect(url, namespace=mesh.namespace) as own, at_work(own, make_agent()):
        await reaches(await mesh.start("report", then="fail", id="failed"), "failed")
        await reaches(await mesh.start("report", then="wait", id="open"), "parked")
        await clock.jump(minutes=20)
        await (await mesh.start("report", id="recent")).result(30)
        await clock.jump(minutes=41)

        async def packed():
            return await form_of(mesh, "old") == "compressed"

        await eventually(packed)
        assert await (await mesh.run("old").fork("write.2")).result(30) == await mesh.run("old").result()
    await turn_on(mesh.store, mesh.keys)
    assert [id for id in (*ids, "failed", "open", "recent") if await form_of(mesh, id) != "plain"] == ["old"]


async def test_packing_works_in_memory():
    async with Mesh.connect("memory://") as mesh:
        before = await finish(mesh, a={})
        await sweep_after(mesh, hours=2)
        assert (await form_of(mesh, "a"), await mesh.run("a").history()) == ("compressed", before["a"])


@pytest.mark.parametrize("streams", [False, True])
async def test_a_journal_may_be_packed_and_unpacked_between_any_two_commands_of_a_reader(mesh, monkeypatch, streams):
    monkeypatch.setattr(run_store, "PAGE_RECORDS", 3)
    await finish(mesh, a={"size": 8000})
    expected = (await mesh.journal.copy("a")).texts
    await sweep_after(mesh, hours=2)

    async def consume(run):
        assert run.length == len(expected)
        return [text async for text in run.texts]

    async def interrupted(*words, link=None, **options):
        if link is None and (switch := switches.get(next(numbers))):
            await switch(mesh.store, mesh.keys)
        return await send(*words, link=link, **options)

    async with Mesh.connect(mesh.url, namespace=mesh.namespace) as reader:
        send = reader.store.command
        monkeypatch.setattr(reader.store, "command", interrupted)
        for packs_at, unpacks_at in itertools.combinations(range(9), 2):
            await turn_off(mesh.store, mesh.keys)
            switches, numbers = {packs_at: turn_on, unpacks_at: turn_off}, itertools.count()
            texts = await reader.journal.stream("a", consume) if streams else (await reader.journal.copy("a")).texts
            assert texts == expected, (packs_at, unpacks_at)


@pytest.mark.parametrize("streams", [False, True])
async def test_a_run_that_is_erased_during_a_read_is_whole_or_not_found(mesh, monkeypatch, streams):
    async def consume(run):
        return [text async for text in run.texts]

    async def interrupted(*words, link=None, **options):
        if link is None and next(countdown) == 0:
            await mesh.erase(runs=[id])
        return await send(*words, link=link, **options)

    ids, found = [f"r{n}" for n in range(10)], []
    await finish(mesh, **{id: {} for id in ids})
    await sweep_after(mesh, hours=2)
    async with Mesh.connect(mesh.url, namespace=mesh.namespace) as reader:
        send = reader.store.command
        monkeypatch.setattr(reader.store, "command", interrupted)
        for commands, id in enumerate(ids):
            assert await form_of(mesh, id) == "compressed"
            expected, countdown = (await mesh.journal.copy(id)).texts, itertools.count(commands, -1)
            with suppress(RunNotFound):
                texts = await reader.journal.stream(id, consume) if streams else (await reader.journal.copy(id)).texts
                assert texts == expected, commands
                found.append(id)
    assert ids[0] not in found
    assert ids[-1] in found


@pytest.mark.parametrize("change", ["replace", "erase", "off"])
async def test_a_slow_packer_does_not_undo_a_later_change(mesh, monkeypatch, change):
    expected, read = await finish(mesh, a={}), Packer.records

    async def slowly(packer, id):
        monkeypatch.undo()
        texts = await read(packer, id)
        if change == "replace":
            expected.update(await finish(mesh, a={"seed": "other"}))
            await (await MeshClock.take(mesh)).jump(hours=2)
        elif change == "erase":
            await mesh.erase(runs=["a"])
            expected["a"] = []
        else:
            await turn_off(mesh.store, mesh.keys)
        return texts

    monkeypatch.setattr(Packer, "records", slowly)
    await sweep_after(mesh, hours=2)
    assert await form_of(mesh, "a") == ("gone" if change == "erase" else "plain")
    assert await mesh.run("a").history() == expected["a"]


async def test_a_run_is_offered_again_after_its_packer_has_crashed(mesh):
    await finish(mesh, a={})
    await (await MeshClock.take(mesh)).jump(minutes=61)
    await sweep_indexes(mesh.store, mesh.keys, 0, 0)
    await sweep_after(mesh, minutes=10)
    assert await form_of(mesh, "a") == "compressed"


@pytest.mark.costly
async def test_a_mesh_of_0_5_packs_only_on_request(url, namespace, tmp_path):
    environment = unpack_release("c2447581", tmp_path / "release")
    line = release_python("-m", "streammesh", "-u", url, "-N", namespace, "enqueue", "greet")
    await asyncio.to_thread(subprocess.run, line, env=environment, check=True)
    async with Mesh.connect(url, namespace=namespace) as mesh:
        before = await finish(mesh, a={"size": 20_000})
        await sweep_after(mesh, hours=2)
        assert await form_of(mesh, "a") == "plain"
        assert "streammesh packing on" in (await finding(mesh)).cure
        assert (await command(mesh, "packing", "on", "--json")).json == {"packing": True, "packed": 1}
        assert (await finding(mesh)).verdict == "ok"
        await command(mesh, "packing", "off")
        assert (await form_of(mesh, "a"), await mesh.run("a").history()) == ("plain", before["a"])


async def test_redis_keeps_the_records_unless_the_archive_has_the_same(stored, volume, tmp_path):
    before = await finish(stored, same={}, changed={}, cut={}, deleted={}) | await finish(stored, "draft", private={})
    files = {path.parent.name: path for path in tmp_path.rglob("*.jsonl")}
    files["changed"].write_bytes(files["changed"].read_bytes().replace(b"write.2", b"write.7"))
    files["cut"].write_bytes(files["cut"].read_bytes()[:-20])
    files["deleted"].unlink()
    async with volume.emptied():
        await sweep_after(stored, minutes=61)
    assert {await form_of(stored, id) for id in before} == {"compressed"}
    await sweep_after(stored, minutes=10)
    assert [id for id in before if await form_of(stored, id) == "stub"] == ["same"]
    assert {id: await stored.run(id).history() for id in before} == before


async def test_a_history_that_is_out_of_reach_is_an_error_and_never_empty(mesh, stored, volume, tmp_path, monkeypatch):
    before = await finish(stored, a={}, b={})
    await sweep_after(stored, hours=2)
    assert await mesh.run("a").result() == before["a"][-1]["result"]
    with pytest.raises(StorageNotConfigured, match="set STREAMMESH_STORAGE_URL"):
        await mesh.run("a").history()
    for words in ("run show a", "run history a", "run export a", "packing off", "packing on"):
        outcome = await command(mesh, *words.split())
        assert outcome.code
        assert "STREAMMESH_STORAGE_URL" in outcome.err
    async with volume.emptied():
        with pytest.raises(StorageUnavailable, match="volume"):
            await stored.run("a").history()
    (file,) = tmp_path.rglob("a/*.jsonl")
    file.write_bytes(file.read_bytes().replace(b"write.2", b"write.7"))
    with pytest.raises(LargeValueMissing, match=r"has changed in the storage .*volume"):
        await stored.run("a").history()
    file.unlink()
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", volume.url)
    outcome = await command(mesh, "packing", "off", "--json")
    assert (outcome.code, outcome.objects[0]["unreadable"], await form_of(mesh, "b")) == (1, ["a"], "plain")
    assert "is missing in the storage" in outcome.err


async def test_a_damaged_block_is_an_error(mesh):
    await finish(mesh, a={})
    await sweep_after(mesh, hours=2)
    block = (await mesh.store.command("LINDEX", mesh.keys.journal("a"), 1)).encode(errors="surrogateescape")
    await mesh.store.command("LSET", mesh.keys.journal("a"), 1, block[:-1])
    with pytest.raises(InvalidPayload, match="packed journal of run a is damaged"):
        await mesh.run("a").history()


async def test_an_archive_that_is_turned_on_later_gets_the_plain_records(mesh, stored):
    await finish(mesh, kept={}, replaced={"size": 20_000})
    before = [(await mesh.journal.copy(id)).texts for id in ("kept", "replaced")]
    await sweep_after(mesh, hours=2)
    await MeshClock.take(stored)
    archive = Archive(stored, stored.store.external, lease=30)
    await archive.archiver.turn_on()
    await sweep_indexes(mesh.store, mesh.keys, 0, 0)
    await mesh.start("report", id="replaced", on_conflict="replace")
    assert [run.texts for run in await archive.write()] == before
    await sweep_after(stored, minutes=61)
    assert await form_of(mesh, "kept") == "stub"


async def test_commands_that_give_up_a_storage_mind_the_histories_in_it(stored, volume, tmp_path, monkeypatch):
    await finish(stored, a={}, b={})
    await sweep_after(stored, hours=2)
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", volume.url)
    assert (await command(stored, "storage", "adopt", "-y")).code == 0
    next(tmp_path.rglob("a/*.jsonl")).unlink()
    refusal = await command(stored, "storage", "adopt", "-y")
    assert (refusal.code, "1 packed runs, such as runs/a/" in refusal.err) == (1, True)
    assert "streammesh packing off" in (await command(stored, "archive", "off")).err


async def test_a_full_server_packs_journals_and_loses_none_to_an_attempt_to_unpack(request, tmp_path):
    request.addfinalizer((server := Server("valkey", tmp_path)).kill)
    server.start()
    async with Mesh.connect(server.url) as mesh:
        before = await finish(mesh, a={})
        await mesh.store.command("CONFIG", "SET", "maxmemory", 1)
        await sweep_after(mesh, hours=2)
        with pytest.raises(ServerFull):
            await turn_off(mesh.store, mesh.keys)
        assert (await form_of(mesh, "a"), await mesh.run("a").history()) == ("compressed", before["a"])
