"""Ten running agents on a real server start gossiping automatically and converge."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh
from streammesh.agent.collaboration import gossip
from streammesh.testing import working
from tests.support.eventually import eventually

pytestmark = pytest.mark.anyio


def worker(name: str) -> Agent:
    agent = Agent(name, lease=5.0, grace=1.0)

    @agent.on("hello")
    async def hello(_: object) -> str:
        return name

    return agent


@pytest.mark.full
async def test_ten_agents_converge(url: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip, "GOSSIP_INTERVAL_S", 0.1)
    agents = [worker(f"w{n}") for n in range(gossip.MIN_AGENTS_FOR_GOSSIP)]

    async def work(agent: Agent) -> None:
        async with Mesh.connect(url, namespace=namespace, patience=None) as own:
            await agent.serve(own)

    async with Mesh.connect(url, namespace=namespace) as mesh:
        began = [asyncio.create_task(work(agent)) for agent in agents]
        try:
            await eventually(lambda: all(agent.gossip and agent.gossip.active for agent in agents), timeout=20)
            told = [agent.gossip for agent in agents if agent.gossip]
            for one in told:
                one.set("number", one.state.me)
            names = [one.state.me for one in told]
            await eventually(lambda: all(one.get("number", name) == name for one in told for name in names), timeout=20)
            await eventually(lambda: len({one.root for one in told}) == 1, timeout=20)

            async def cards_agree() -> bool:
                roots = [one.fields.get("root") for one in await mesh.agents()]
                return len(roots) == len(told) and len(set(roots)) == 1 and bool(roots[0])

            await eventually(cards_agree, timeout=20)
            assert {one.state.counters.unreadable for one in told} == {0}
        finally:
            for agent in agents:
                agent.stop()
            await asyncio.gather(*began)


@pytest.mark.parametrize(("gossip", "warnings"), [(None, 1), (False, 1), (True, 0)])
async def test_set_warns_once_while_gossip_is_off(mesh, caplog, gossip, warnings):
    agent = Agent("ranker", gossip=gossip)
    agent.on("quote")(lambda message: 1)
    async with working(mesh, agent):
        agent.gossip.set("model", "v1")
        agent.gossip.set("model", "v2")
        assert agent.gossip.get("model") == "v2"
    assert caplog.text.count("gossip=True") == warnings
