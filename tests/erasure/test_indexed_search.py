"""An erasure uses the header index only if it is complete, and then finds exactly what a scan finds."""

from __future__ import annotations

import asyncio
import random
import subprocess
from dataclasses import astuple
from pathlib import Path
from typing import Any

import pytest

from streammesh import Mesh
from streammesh.erasure.erasure import Erasure
from streammesh.erasure.redis_search import RedisSearch
from streammesh.erasure.selection import Selection
from tests.cli.conftest import Cli
from tests.erasure.shop import ADA, BOB, STATES, Customer, running, shop_agent, traces_of
from tests.inspection.test_complete_lists import sweep
from tests.releases.release_code import release_python, unpack_release
from tests.support.seeds import seeds

RELEASED = """
import asyncio, inspect, sys
from streammesh import Agent, Mesh, Run

agent = Agent("old")

@agent.capability("old-fail", retries=0)
async def fail(text: str):
    raise ValueError("no")

@agent.capability("old-echo")
async def echo(text: str):
    return text

@agent.workflow("old-order")
async def order(run: Run, text: str, depth: int):
    await run.call("old-echo", text=text)
    await (run.child("old-order", text=text, depth=depth - 1) if depth else run.call("old-fail", text=text))

async def main(url, namespace, storage, *names):
    options = {"storage": storage} if "storage" in inspect.signature(Mesh.connect).parameters else {}
    async with Mesh.connect(url, namespace=namespace, shards=2, **options) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        for name in names:
            headers = {"customer": name}
            await mesh.enqueue("old-echo", text=name, headers=headers, delay=3600)
            await mesh.enqueue("unserved", text=name, headers=headers)
            work = [await mesh.enqueue(kind, text=name, headers=headers) for kind in ("old-echo", "old-fail")]
            await asyncio.gather(*(task.result() for task in work), return_exceptions=True)
            for _ in range(2 if "headers" in inspect.signature(mesh.start).parameters else 0):
                input = {"text": name, "depth": 2}
                run = await mesh.start("old-order", input, id=f"old-{name}", headers=headers, on_conflict="replace")
                await asyncio.gather(run.result(), return_exceptions=True)
        agent.stop()
        await serving

asyncio.run(main(*sys.argv[1:]))
"""


async def is_complete(mesh: Mesh) -> bool:
    shards = range(mesh.keys.shards)
    return all([await mesh.store.run("erase_index_check", [mesh.keys.prefix(shard)], []) for shard in shards])


async def found(mesh: Mesh, header: dict[str, str], *, scan: bool = False) -> set[tuple[Any, ...]]:
    async def never(_: RedisSearch) -> bool:
        return False

    with pytest.MonkeyPatch.context() as patch:
        if scan:
            patch.setattr(RedisSearch, "_is_index_complete", never)
        items = await Erasure(mesh.store, mesh.keys, Selection.of(header, None, None)).find()
    return {astuple(item) for item in items if item.stamp is not None}


async def check_rule(url: str, namespace: str, storage: str, seed: int, size: int) -> None:
    chance = random.Random(seed)
    async with Mesh.connect(url, namespace=namespace, shards=2, storage=storage) as mesh:
        ada, bob = Customer(mesh, ADA), Customer(mesh, BOB)
        assert not await is_complete(mesh)
        async with running(shop_agent(asyncio.Event()), mesh):
            await asyncio.gather(
                *(getattr(one, state)() for one in (ada, bob) for state in chance.sample(STATES, size))
            )
        await sweep(mesh)
        assert await is_complete(mesh)
        for customer in (ada, bob):
            assert await found(mesh, customer.headers) == await found(mesh, customer.headers, scan=True) != set()
        others = await found(mesh, bob.headers, scan=True)
        await mesh.erase(header=ada.headers)
        assert await traces_of(ADA, mesh) == []
        assert await found(mesh, bob.headers, scan=True) == others


@pytest.mark.parametrize("seed", seeds(1, with_slow=10))
async def test_the_index_finds_what_a_scan_finds(url: str, namespace: str, directory_url: str, seed: int) -> None:
    await check_rule(url, namespace, directory_url, seed, 8)


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize(
    "commit",
    ["53baeb4f", *(pytest.param(commit, marks=pytest.mark.slow) for commit in ("02012eb2", "a1d1212c", "2e11b89d"))],
)
async def test_the_index_finds_what_a_scan_finds_among_the_records_of_a_release(
    url: str, namespace: str, directory_url: str, tmp_path: Path, commit: str
) -> None:
    environment = unpack_release(commit, tmp_path / "release")
    command = release_python("-c", RELEASED, url, namespace, directory_url, ADA, BOB)
    await asyncio.to_thread(subprocess.run, command, env=environment, cwd=tmp_path, check=True, timeout=120)
    if commit == "02012eb2":
        await asyncio.to_thread(Cli(url, namespace).ok, "migrate", "--yes")
    async with Mesh.connect(url, namespace=namespace, storage=directory_url) as mesh:
        # Agents of 0.3 and 0.4 set this field, and clients of 0.2 could write after that.
        for shard in range(mesh.keys.shards):
            await mesh.store.command("HSET", f"{mesh.keys.prefix(shard)}tally:~index", "scanned", 1)
    await check_rule(url, namespace, directory_url, 0, 2)


async def test_a_complete_index_spares_the_records_of_other_customers(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Mesh.connect(url, namespace=namespace, shards=2) as mesh:
        for name in (ADA, BOB):
            await mesh.enqueue("echo", id=name, headers={"customer": name})
            await mesh.start("order", id=name, headers={"customer": name})
            await mesh.queue.put("echo", mesh.keys.work_of(name), b"{}", "normal", ("waiters", f"forwarded={name}"))
        await sweep(mesh)
        commands, sent = mesh.store.commands, list[Any]()

        async def recorded(batch: Any) -> Any:
            sent.extend(batch := list(batch))
            return await commands(batch)

        monkeypatch.setattr(mesh.store, "commands", recorded)
        erased = await mesh.erase(header={"customer": ADA})
        assert (erased.runs, erased.tasks) == (1, 2)
        assert [command for command in sent if BOB in command[1]] == []


@pytest.mark.parametrize("kind", ["run", "task"])
@pytest.mark.parametrize("damage", ["deleted index", "unindexed record"])
async def test_a_gap_in_the_index_makes_erase_scan_until_agents_have_verified_the_index_again(
    url: str, namespace: str, kind: str, damage: str
) -> None:
    async with Mesh.connect(url, namespace=namespace, shards=1) as mesh:
        keys, command, header = mesh.keys, mesh.store.command, {"customer": ADA}
        await mesh.enqueue("echo", id="indexed", delay=3600, headers=header)
        await mesh.start("order", id="indexed", delay=3600, headers=header)
        await sweep(mesh)
        if damage == "deleted index":
            await command("DEL", keys.index(kind, "headers"))
        else:
            await command("HSET", f"{keys.prefix()}{kind}:old", "state", "succeeded", "header.customer", ADA)
            if kind == "run":
                await command("RPUSH", keys.started("order"), "old")
            else:
                await mesh.store.run("index_sweep", [keys.prefix()], [4000, 0])
        for expected in (False, True):
            assert await is_complete(mesh) == expected
            assert len(await found(mesh, header)) == 2 + (damage == "unindexed record")
            for _ in range(2):
                await sweep(mesh)


async def test_a_scan_that_began_on_another_server_does_not_verify_the_index(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace, shards=1) as mesh:
        prefix, command = mesh.keys.prefix(), mesh.store.command
        for n in range(50):
            await command("HSET", f"{prefix}task:{n}", "state", "succeeded", "header.customer", ADA)
        await command("HSET", f"{prefix}tally:~index", "verifying", "another", "cursor", 2**32 - 1)
        await sweep(mesh)
        assert await is_complete(mesh)
        assert len(await found(mesh, {"customer": ADA})) == 50


async def test_an_in_memory_mesh_is_scanned(namespace: str) -> None:
    async with Mesh.connect(f"memory://{namespace}") as mesh:
        await mesh.enqueue("echo", delay=3600, headers={"customer": ADA})
        await sweep(mesh)
        assert (await mesh.erase(header={"customer": ADA})).tasks == 1
