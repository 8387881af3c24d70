"""An erasure downloads nothing of other customers, and an empty filter deletes nothing."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, sync
from streammesh.errors import ConfigError, InvalidName
from streammesh.store.store import Store
from streammesh.testing import run_until_idle
from tests.cli.conftest import Cli
from tests.support.driven_archive import archived

SECRET = "payload-of-bob"
BOB, ADA = {"customer": "bob"}, {"customer": "ada"}

agent = Agent("shop", gossip=False)


@agent.capability("fail", retries=0)
async def fail(text: str) -> None:
    raise ValueError("declined")


@agent.capability("write")
async def write(text: str) -> AsyncIterator[str]:
    yield text


@agent.workflow("order")
async def order(run: Run, parcels: int = 0) -> None:
    if parcels:
        await run.child("order")


@pytest.fixture
async def mesh(url: str, namespace: str, directory_url: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace, shards=4, storage=directory_url) as mesh:
        yield mesh


@pytest.mark.parametrize("selection", [{"header": ADA}, {"tasks": ["own"]}], ids=["header", "id"])
async def test_erase_gets_no_payload_of_another_customer(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, selection: dict[str, Any]
) -> None:
    for capability in ("fail", "write", "unserved"):
        await mesh.enqueue(capability, text=SECRET, headers=BOB)
    await run_until_idle(mesh, agent)
    await mesh.publish("orders", {"text": SECRET}, headers=BOB)
    replies = f"{mesh.keys.prefix(0)}replies:client"
    await mesh.store.command("XADD", replies, "*", "id", "other", "state", "succeeded", "value", SECRET)
    # The entry of the erased task is on the third page of its stream.
    queue = mesh.keys.tasks("unserved", shard=mesh.keys.shard_of("own"))
    await mesh.store.commands([("XADD", queue, "*", "payload", SECRET, "customer", "bob")] * 250)
    await mesh.store.command("XADD", queue, "*", "id", "own", "payload", "{}", "customer", "ada")
    received = []

    def recording(call: Any) -> Any:
        async def recorded(*arguments: Any, **options: Any) -> Any:
            received.append(repr(reply := await call(*arguments, **options)))
            return reply

        return recorded

    for name in ("command", "commands", "run", "look"):
        monkeypatch.setattr(Store, name, recording(getattr(Store, name)))
    assert (await mesh.erase(**selection, dry_run=True)).tasks == 1
    assert (await mesh.erase(**selection)).tasks == 1
    await asyncio.to_thread(Cli(mesh.url, mesh.namespace).ok, "prune", "--older-than", "0", "--dry-run")
    assert received
    assert [reply[:200] for reply in received if SECRET in reply] == []


async def test_erase_by_id_opens_only_the_folders_of_the_run_and_its_children(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = ["order", "order-1", "order-10", "order-1-a", "order-2"]
    await mesh.start_many("order", [{"parcels": 1}] * len(ids), ids=ids)
    await agent.serve(mesh, burst=True)
    assert len(await archived(mesh.store.external)) == 10
    opened, listdir = set(), os.listdir
    with monkeypatch.context() as patch:
        patch.setattr(os, "listdir", lambda path: opened.add(str(path)) or listdir(path))
        assert (await mesh.erase(runs=["order-1"])).archived == 2
    assert len([path for path in opened if "/runs/" in path]) == 2
    assert len(await archived(mesh.store.external)) == 8


async def test_empty_filter_of_erase_is_an_error_even_beside_another(mesh: Mesh) -> None:
    task = await mesh.enqueue("unserved", id="own", headers=ADA)
    selections: list[dict[str, Any]] = [
        {},
        {"header": {}},
        {"runs": []},
        {"header": ADA, "runs": []},
        {"header": ADA, "tasks": ()},
        {"header": ADA | {"region": ""}},
        {"tasks": ["own", ""]},
    ]

    def erase_synchronously(selection: dict[str, Any]) -> None:
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace, storage=mesh.store.external.url) as client:
            client.erase(**selection)

    for selection in selections:
        for erase in (mesh.erase(**selection), asyncio.to_thread(erase_synchronously, selection)):
            with pytest.raises((ConfigError, InvalidName), match=r"empty|either headers or IDs|invalid task id ''"):
                await erase
    assert await mesh.store.command("HGET", mesh.keys.task(task.id), "state") == "queued"
    # Lists of IDs add up, so an empty one widens nothing.
    await mesh.erase(tasks=["own"], runs=[])
    assert not await mesh.store.command("EXISTS", mesh.keys.task(task.id))


@pytest.mark.parametrize(
    "arguments",
    [
        ("erase", "--yes", "--header", "customer=ada", "--header", ""),
        ("erase", "--yes", "--header", "customer=ada", "--header", "region="),
        ("erase", "--yes", "--task", "own", "--run", ""),
        ("prune", "--yes", "--capability", "unserved", "--workflow", ""),
        ("prune", "--yes", "--capability", "unserved", "--capability", " "),
        ("prune", "--yes", "--capability", "unserved", "--older-than", ""),
        ("archive", "ls", "--prefix", ""),
        ("archive", "ls", "--state", "failed", "--workflow", ""),
        ("archive", "ls", "--error-type", ""),
        ("archive", "ls", "--header", "customer="),
    ],
    ids=" ".join,
)
async def test_empty_option_is_a_usage_error(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...]
) -> None:
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", mesh.store.external.url)
    await (await mesh.enqueue("unserved", id="own", headers=ADA)).cancel()
    outcome = await asyncio.to_thread(Cli(mesh.url, mesh.namespace), *arguments)
    assert outcome.code == 2, outcome
    assert await mesh.store.command("EXISTS", mesh.keys.task("own"))
