"""The sync client raises instead of deadlocking."""

from __future__ import annotations

from importlib import resources

import pytest

from streammesh import Agent, Mesh, sync
from streammesh.errors import ConfigError
from streammesh.sync import portal
from streammesh.testing import working


@pytest.mark.anyio
async def test_sync_call_that_blocks_the_event_loop_of_an_agent_raises_config_error_instead_of_hanging(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = Agent("web")
    agent.capability("own")(lambda: 1)
    async with Mesh.connect(url, namespace=namespace) as own, working(own, agent):
        with sync.Mesh.connect(url, namespace=namespace) as mesh:
            assert await own.task(mesh.enqueue("own").id).result(20) == 1
            monkeypatch.setattr(portal, "MAX_AGENT_BLOCK_S", 0.1)
            with pytest.raises(ConfigError, match="blocked the agent's event loop") as raised:
                mesh.call("own", timeout=20)
            assert type(raised.value.__context__) is TimeoutError, "it has waited for the timeout of the call"


def test_call_from_a_finalizer_during_connect_raises_instead_of_deadlocking(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh, files, refused = sync.Mesh.connect(url, namespace=namespace), resources.files, list[object]()

    def collects(package: str) -> object:
        monkeypatch.setattr(resources, "files", files)
        with pytest.raises(ConfigError, match="would deadlock") as raised:
            mesh.enqueue("clean")
        refused.append(raised)
        return files(package)

    monkeypatch.setattr(resources, "files", collects)
    with mesh:
        assert (mesh.enqueue("load").created, len(refused)) == (True, 1)
