"""An erasure that races with writers, is killed, or cannot reach everything."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, TaskContext
from streammesh.erasure.erasure import Erasure
from streammesh.erasure.selection import Selection
from streammesh.errors import ConfigError, MeshError, StorageUnavailable
from streammesh.runs.archive.file_format import folder_of, key_of
from streammesh.runs.archive.queue import ArchiveQueue
from streammesh.store.storage.checked_references import WithReference
from tests.erasure.shop import ADA, BOB, PADDING, Customer, running, shop_agent, traces_of
from tests.releases.release_code import release_python, unpack_release
from tests.support.data_scan import places_with
from tests.support.eventually import eventually


async def test_erase_fails_without_the_external_storage_but_works_without_a_running_agent(
    mesh: Mesh, ada: Customer, tmp_path: Path
) -> None:
    async def check_rejected() -> None:
        async with Mesh.connect(mesh.url, namespace=mesh.namespace) as without:
            with pytest.raises(ConfigError, match="set STREAMMESH_STORAGE_URL"):
                await without.erase(header=ada.headers)

    await mesh.enqueue("unserved", text=ADA + PADDING, headers=ada.headers)
    # A mesh of 0.3 has no identity.
    identity = await mesh.store.command("HGET", mesh.keys.storage, "id")
    await mesh.store.command("HDEL", mesh.keys.storage, "id")
    await check_rejected()
    await mesh.store.command("HSET", mesh.keys.storage, "id", identity)
    async with running(shop_agent(asyncio.Event()), mesh):
        await ada.archived_run()
    await ArchiveQueue(mesh.store, mesh.keys).turn_off()
    await check_rejected()
    before = await places_with(ADA, mesh)
    (tmp_path / "storage").rename(tmp_path / "unmounted")
    with pytest.raises(StorageUnavailable, match="storage"):
        await mesh.erase(header=ada.headers)
    (tmp_path / "unmounted").rename(tmp_path / "storage")
    assert await places_with(ADA, mesh) == before
    await mesh.erase(header=ada.headers)
    assert await traces_of(ADA, mesh) == []


async def test_erase_deletes_the_temporary_file_left_by_a_crashed_archive_write(
    mesh: Mesh, ada: Customer, tmp_path: Path
) -> None:
    await mesh.store.external.verify(owner=True)
    unfinished = tmp_path / "storage" / mesh.namespace / ".tmp" / "crashed.tmp"
    unfinished.write_text(ADA)
    os.utime(unfinished, (time.time() - 10,) * 2)
    await mesh.erase(header=ada.headers)
    assert await traces_of(ADA, mesh) == []


@pytest.mark.usefixtures("served")
async def test_erase_deletes_corrupt_archives_of_matching_runs_and_raises_for_corrupt_ones_of_unknown_runs(
    mesh: Mesh, ada: Customer
) -> None:
    storage = mesh.store.external
    assert storage is not None
    run = await mesh.start("order", {"text": ADA, "does": []}, id="known", headers=ada.headers)
    await run.result()

    async def archived() -> list[str]:
        return [found.key async for found in storage.list(folder_of(run.id))]

    (key,) = await eventually(archived)
    for damaged in (key, "runs/unknown/0000000a1-0000.jsonl"):
        await storage.put(damaged, f"cut off {ADA}".encode())
    with pytest.raises(
        MeshError, match=r"incomplete: 1 .* runs/unknown/0000000a1-0000\.jsonl;.* All other matching data was erased"
    ):
        await mesh.erase(header=ada.headers)
    assert len(await traces_of(ADA, mesh)) == 1
    assert (await mesh.erase(runs=["unknown"])).archived == 1
    assert await traces_of(ADA, mesh) == []


async def test_restarted_erase_waits_for_a_pending_archive_write_and_deletes_the_archived_run(
    mesh: Mesh, ada: Customer
) -> None:
    keys, storage = mesh.keys, mesh.store.external
    assert storage is not None
    run = await mesh.start("order", {"text": ADA}, id="order-7", headers=ada.headers)
    shard = keys.shard_of(run.id)
    await mesh.store.command("HSET", keys.archive_state(shard), "where", storage.where)
    await run.terminate()
    copy = await mesh.journal.copy(run.id)
    mesh.store.movable = True
    lease_end = 1000 * int((await mesh.store.command("TIME"))[0]) + 3_600_000
    await mesh.store.command("ZADD", keys.archive_queue(shard), lease_end, run.id)

    async def waiting_erasure() -> asyncio.Task[Any]:
        erasure, phases = Erasure(mesh.store, keys, Selection.of(ada.headers, None, None)), list[str]()
        erasure.on_progress = lambda phase, _: phases.append(phase)
        task = asyncio.create_task(erasure.carry_out(await erasure.find()))
        await eventually(lambda: "waiting for the archiver" in phases or task.done())
        assert not task.done(), task.result()
        return task

    (await waiting_erasure()).cancel()
    assert await mesh.store.command("HEXISTS", keys.archive_state(shard), f"erased {run.id} {copy.life}")
    repeated = await waiting_erasure()
    await storage.put(
        key_of(copy.head, copy.life),
        json.dumps({"run": run.id, "life": copy.life, "records": 0, "head": dict(copy.head.fields)}).encode() + b"\n",
    )
    await mesh.store.command("SET", keys.clock(shard), 3_700_000)
    assert (await repeated).archived == 1
    assert await traces_of(ADA, mesh) == []


async def test_run_erased_while_it_is_being_archived_is_also_deleted_from_the_archive(
    mesh: Mesh, ada: Customer, served: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage, writing, erased, written = served.store.external, asyncio.Event(), asyncio.Event(), asyncio.Event()
    assert storage is not None
    put = storage.put

    async def slow_put(key: str, data: Any, replace: bool) -> None:
        lines = [block async for block in data]
        writing.set()
        with suppress(asyncio.CancelledError):
            await erased.wait()
        await erased.wait()
        await put(key, lines, replace=replace)
        written.set()

    monkeypatch.setattr(storage, "put", slow_put)
    await mesh.start("order", {"text": ADA, "does": []}, headers=ada.headers)
    await writing.wait()
    await mesh.erase(header=ada.headers)
    erased.set()
    await written.wait()

    async def is_deleted() -> bool:
        return await traces_of(ADA, mesh) == []

    await eventually(is_deleted)


async def test_enqueue_uploads_a_large_payload_again_if_erase_deleted_the_upload_as_unreferenced(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.erasure.unheld_values.PATIENCE_S", 1.0)
    async with Mesh.connect(url, namespace=namespace) as mesh:
        values = mesh.queue.values
        _, body = [await values.stored(json.dumps({"text": name + PADDING}).encode(), 0) for name in (ADA, BOB)]
        assert (await mesh.erase(header={"customer": ADA})).warnings == ()
        assert await traces_of(ADA, mesh) == []
        await mesh.queue.put("echo", "late", body, "normal", ())
        assert (await mesh.task("late").record()).payload == {"text": BOB + PADDING}


async def test_erased_task_stores_no_data_even_if_its_handler_ignores_cancellation(mesh: Mesh, ada: Customer) -> None:
    agent, started, erased, ended = Agent("stubborn"), list[str](), asyncio.Event(), list[str]()

    @agent.capability("work", retries=3)
    async def work(context: TaskContext, fail: bool) -> str:
        started.append(context.id)
        while not erased.is_set():
            try:
                await erased.wait()
            except asyncio.CancelledError:
                continue
        ended.append(context.id)
        context.emit(ADA)
        context.progress(1, 2, ADA)
        if fail:
            raise ValueError(ADA)
        return ADA + PADDING

    async with running(agent, mesh):
        await mesh.enqueue_many("work", [{"fail": True}, {"fail": False}], headers=ada.headers)
        await eventually(lambda: len(started) == 2)
        await mesh.erase(header=ada.headers)
        erased.set()
        await eventually(lambda: len(ended) == 2)
    assert await traces_of(ADA, mesh) == []


async def test_large_result_is_deleted_if_its_task_or_run_was_erased_before_the_result_was_recorded(
    mesh: Mesh, ada: Customer, served: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, uploaded, erased = served.store.run, list[str](), asyncio.Event()

    async def late(name: str, keys: Any, args: Any, *rest: Any, **options: Any) -> Any:
        if name in ("task_settle", "run_commit") and any(isinstance(arg, WithReference) for arg in args):
            uploaded.append(name)
            await erased.wait()
        return await run(name, keys, args, *rest, **options)

    monkeypatch.setattr("streammesh.erasure.unheld_values.PATIENCE_S", 0.1)
    monkeypatch.setattr(served.store, "run", late)
    await mesh.enqueue("echo", text=ADA + PADDING, headers=ada.headers)
    await mesh.start("order", {"text": ADA + PADDING, "does": []}, headers=ada.headers)
    await eventually(lambda: len(set(uploaded)) == 2)
    await mesh.erase(header=ada.headers)
    erased.set()

    async def is_deleted() -> bool:
        return await traces_of(ADA, mesh) == []

    await eventually(is_deleted, timeout=20)


KILLED = """
import asyncio, os, signal
from streammesh import Mesh
from streammesh.erasure import erasure

async def main():
    erasure.BATCH = 1
    async with Mesh.connect(URL, namespace=SPACE, storage={storage!r}) as mesh:
        run = mesh.store.run

        async def run_and_die(name, *args, **options):
            reply = await run(name, *args, **options)
            if name == "erase_records":
                os.kill(os.getpid(), signal.SIGKILL)
            return reply

        mesh.store.run = run_and_die
        await mesh.erase(runs=[{id!r}])

asyncio.run(main())
"""


@pytest.mark.usefixtures("served")
async def test_rerunning_an_interrupted_erase_deletes_the_descendants_of_already_deleted_runs(
    mesh: Mesh, directory_url: str, script: Callable[..., subprocess.Popen[str]]
) -> None:
    run = await mesh.start("order", {"text": ADA, "does": ["detach detach call fail"]}, id=ADA)
    await eventually(mesh.dead.counts)
    # Each call deletes one of the three runs or an archived copy. A fourth could reach the dead letter.
    for _ in range(3):
        killed = script(KILLED.format(storage=directory_url, id=run.id))
        assert await asyncio.to_thread(killed.wait) == -9
    assert (await mesh.erase(runs=[run.id])).dead_letters == 1
    assert await traces_of(ADA, mesh) == []


RELEASED = """
import asyncio, sys
from streammesh import Agent, Mesh, Run

agent = Agent("old")

@agent.capability("fail")
async def fail(text: str):
    raise ValueError("no")

@agent.workflow("order")
async def order(run: Run, text: str):
    await run.call("fail", text=text)

async def main(url, namespace, storage, *names):
    async with Mesh.connect(url, namespace=namespace, storage=storage) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        for name in names:
            options = {"text": name + "x" * 1_100_000, "headers": {"customer": name}}
            work = [await mesh.enqueue("fail", id=f"{kind}-{name[0]}", **options) for kind in ("kept", "expired")]
            await mesh.results([*work, await mesh.start("order", id=f"run-{name[0]}", **options)], raising=False)
        agent.stop()
        await serving

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.costly
@pytest.mark.full
async def test_dead_letters_written_by_release_0_3_are_erased_if_their_customer_can_be_identified(
    url: str, namespace: str, directory_url: str, tmp_path: Path
) -> None:
    environment = unpack_release("a1d1212c", tmp_path / "release")
    command = release_python("-c", RELEASED, url, namespace, directory_url, ADA, BOB)
    await asyncio.to_thread(subprocess.run, command, env=environment, cwd=tmp_path, check=True, timeout=120)
    async with Mesh.connect(url, namespace=namespace, storage=directory_url) as mesh:
        ids = [letter.id async for letter in mesh.dead.letters() if not letter.id.startswith("kept")]
        await mesh.store.command("DEL", *map(mesh.keys.task, ids))
        await mesh.store.command("DEL", mesh.keys.index("task", "headers"))
        erased = await mesh.erase(header={"customer": ADA})
        assert erased.dead_letters == 2
        assert erased.warnings[-1].startswith("3 dead letters were kept")
        await mesh.erase(tasks=["expired-a"])
        assert await traces_of(ADA, mesh) == []
        payloads = [json.loads(await mesh.dead.payload(letter)) async for letter in mesh.dead.letters()]
        assert [payload["text"][: len(BOB)] for payload in payloads] == [BOB] * 3
