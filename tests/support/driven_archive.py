"""An archiver that a test drives, and ways to look at the archive."""

from __future__ import annotations

from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.client.storage_url import open_storage
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.inspection.doctor.server_checks import Finding
from streammesh.runs.archive.archiver import Archiver
from streammesh.runs.archive.file_format import RunCopy
from streammesh.store.storage.external_storage import ExternalStorage
from tests.support.eventually import eventually
from tests.support.run_lines import parse_runs


def make_agent() -> Agent:
    agent, failed = Agent("shop"), set()

    @agent.capability("charge", retries=0)
    async def charge(order: str) -> str:
        if order not in failed:
            failed.add(order)
            raise ValueError("declined")
        return "paid"

    @agent.workflow("echo")
    async def echo(run: Run, value: Any = None) -> Any:
        return value

    @agent.workflow("pay")
    async def pay(run: Run) -> str:
        return await run.call("charge", order=run.id)

    @agent.workflow("count")
    async def count(run: Run, n: int) -> int:
        if n < 2:
            run.continue_as_new(n=n + 1)
        return await run.child("echo", value=n)

    return agent


LEASE = 0.05  # no race: no other archiver takes the run


class Archive:
    """An archiver that the test drives. The mesh's clients and agents have no storage setting."""

    def __init__(self, mesh: Mesh, storage: ExternalStorage, lease: float = LEASE) -> None:
        self.mesh, self.storage = mesh, storage
        self.archiver = Archiver(mesh.store, mesh.keys, mesh.journal, storage, lease)

    async def write(self) -> list[RunCopy]:
        """Archive every waiting run, and return all archived runs."""

        async def done() -> bool:
            for shard in range(self.mesh.keys.shards):
                await self.archiver.archive(shard)
            return not await waiting(self.mesh)

        await eventually(done)
        return await archived(self.storage)


async def waiting(mesh: Mesh) -> int:
    return sum(await mesh.store.commands([("ZCARD", mesh.keys.archive_queue(n)) for n in range(mesh.keys.shards)]))


async def archived(storage: ExternalStorage) -> list[RunCopy]:
    keys = sorted([found.key async for found in storage.list("runs")])
    return [run for key in keys for run in parse_runs((await storage.get(key) or b"").split(b"\n"), key)]


async def ttl(mesh: Mesh, id: str) -> int:
    return int(await mesh.store.command("PTTL", mesh.keys.run(id)))


async def finding(mesh: Mesh) -> Finding | None:
    return next(
        (found for found in await examine_mesh(mesh.store, mesh.keys, brief=True) if found.subject == "archive"), None
    )


@pytest.fixture
async def archive(mesh: Mesh, directory_url: str) -> Archive:
    archive = Archive(mesh, open_storage(directory_url, mesh.namespace))
    await archive.archiver.turn_on()
    return archive
