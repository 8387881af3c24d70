"""`caps unpublish`, which removes a name from all gateways."""

import asyncio

import pytest

from streammesh.gateway import catalog
from tests.cli.conftest import Cli


@pytest.mark.full
async def test_removed_name_is_offered_until_it_is_unpublished(gateways, mesh, monkeypatch):
    monkeypatch.setattr(catalog, "CACHE_S", -1)
    http = gateways.client(await gateways.serve())

    async def unpublish():
        cli = Cli(mesh.url, mesh.namespace)
        return [(await asyncio.to_thread(cli, "caps", "unpublish", name)).code for name in ("reject", "gated")]

    async def start():
        return [(await http.post(f"/v1/start/{name}", json={})).is_success for name in ("reject", "gated", "crash")]

    agent = await gateways.agent_process()
    assert await unpublish() == [6, 6]
    agent.terminate()
    await asyncio.to_thread(agent.process.wait)
    assert await start() == [True, True, True]
    assert await unpublish() == [0, 0]
    assert await start() == [False, False, True]
    assert await unpublish() == [4, 4]
    await gateways.agent()
    assert await start() == [True, True, True]
