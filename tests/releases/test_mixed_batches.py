"""The tasks that a killed agent of 0.7 had mixed in a batch, or left queued, finish as their own tenant."""

import asyncio
import os
import subprocess
import sys
from contextvars import ContextVar

import pytest

from streammesh import Agent, Mesh, Work
from streammesh.testing import working
from tests.releases.release_code import release_python, unpack_release

OWNERS = ["acme", "bolt"] * 6
tenant = ContextVar("tenant")


def importer(handler) -> Agent:
    agent = Agent("importer", gossip=False)
    agent.batch("insert", size=4, at_once=1, wait=0.2)(handler)

    @agent.around
    async def restore(work: Work):
        tenant.set(work.headers["tenant"])
        yield

    return agent


async def serve(url: str, namespace: str) -> None:
    async def hang(rows: list[dict]) -> None:
        os.write(1, b"called\n")
        await asyncio.sleep(120)

    async with Mesh.connect(url, namespace=namespace) as mesh:
        for number, owner in enumerate(OWNERS):
            await mesh.enqueue("insert", {}, id=f"row-{number}", headers={"tenant": owner})
        await importer(hang).serve(mesh)


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
async def test_tasks_of_0_7_finish_as_their_own_tenant(mesh, tmp_path):
    async def insert(rows: list[dict]) -> list[str]:
        return [tenant.get()] * len(rows)

    command, env = release_python(__file__, mesh.url, mesh.namespace), unpack_release("c2b8cee7", tmp_path / "release")
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE) as old:
        try:
            assert await asyncio.wait_for(asyncio.to_thread(old.stdout.readline), 120) == b"called\n"
        finally:
            old.kill()
    for dead in await mesh.agents():
        await mesh.registry.evict(dead.id)
    async with working(mesh, importer(insert)):
        assert await mesh.results([mesh.task(f"row-{n}") for n in range(len(OWNERS))], timeout=60) == OWNERS


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
