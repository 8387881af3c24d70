"""The client for scripts, called in a coroutine."""

from __future__ import annotations

import pytest

from streammesh import Agent, Mesh, sync
from streammesh.errors import ConfigError
from streammesh.sync import portal
from streammesh.testing import working


@pytest.mark.anyio
async def test_a_call_does_not_wait_for_ever_on_the_loop_of_an_agent(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = Agent("web")
    agent.capability("own")(lambda: 1)
    async with Mesh.connect(url, namespace=namespace) as own, working(own, agent):
        with sync.Mesh.connect(url, namespace=namespace) as mesh:
            assert await own.task(mesh.enqueue("own").id).result(20) == 1
            monkeypatch.setattr(portal, "HOLDS", 0.1)
            with pytest.raises(ConfigError, match="stopped the agent's own loop"):
                mesh.call("own", timeout=20)
