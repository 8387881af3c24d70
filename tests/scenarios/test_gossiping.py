"""Gossip between running agents spreads values and suspicions without the registry."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from streammesh import Agent, Mesh
from streammesh.agent.collaboration import gossip
from streammesh.agent.collaboration.gossip import GossipLoop
from streammesh.errors import DeadlinePassed, InvalidName, PayloadTooLarge, RequestTimeout
from tests.support.eventually import eventually

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip, "GOSSIP_INTERVAL_S", 0.05)


@pytest.fixture(params=["memory", "real"])
async def mesh(request: pytest.FixtureRequest, namespace: str) -> AsyncIterator[Mesh]:
    url = f"memory://{namespace}" if request.param == "memory" else request.getfixturevalue("url")
    async with Mesh.connect(url, namespace=namespace) as mesh:
        yield mesh


def worker(name: str, *, gossip: bool | None = True) -> Agent:
    agent = Agent(name, grace=1.0, gossip=gossip)

    @agent.on("hello")
    async def hello(_: object) -> str:
        return name

    return agent


@asynccontextmanager
async def working(mesh: Mesh, *agents: Agent) -> AsyncIterator[list[GossipLoop]]:
    """All of them at work, each on a connection of its own."""

    async def work(agent: Agent) -> None:
        async with Mesh.connect(mesh.url, namespace=mesh.namespace, patience=None) as own:
            await agent.serve(own)

    async def all_ready() -> bool:
        # An agent has its gossip state while it is still starting, when requests cannot reach it yet.
        ready = {peer.id for peer in await mesh.roster.peers(fresh=True) if peer.willing}
        return all(agent.gossip and agent.serving.id in ready for agent in agents)

    began = [asyncio.create_task(work(agent)) for agent in agents]
    try:
        await eventually(all_ready)
        yield [agent.gossip for agent in agents if agent.gossip]
    finally:
        for agent in agents:
            agent.stop()
        await asyncio.gather(*began)


async def test_value_set_by_one_agent_reaches_all_agents(mesh: Mesh) -> None:
    async with working(mesh, *(worker(f"w{n}") for n in range(4))) as told:
        one, *others = told
        one.set("mood", {"is": "good"})
        await eventually(lambda: all(other.get("mood", one.state.me) == {"is": "good"} for other in others))
        assert one.delete("mood")
        await eventually(lambda: all(other.get("mood", one.state.me) is None for other in others))
        await eventually(lambda: all(len(each.cards()) == 4 for each in told))
        assert others[0].cards()[one.state.me]["name"] == "w0"
        with pytest.raises(InvalidName, match="is reserved"):
            one.set("mesh.card", {})
        with pytest.raises(PayloadTooLarge, match="would exceed"):
            one.set("large", "x" * 9000)

        async def converged() -> bool:
            roots = [agent.fields.get("root") for agent in await mesh.agents()]
            return len(roots) == 4 and len(set(roots)) == 1 and bool(roots[0])

        await eventually(converged)
        assert {each.state.counters.unreadable for each in told} == {0}


@pytest.mark.full
@pytest.mark.realtime
async def test_report_that_an_agent_is_unresponsive_reaches_other_agents_by_gossip(mesh: Mesh) -> None:
    agents = [worker(f"w{n}") for n in range(3)]
    for agent in agents:
        # Suspicions are updated four times per lease, and the circuit breaker stays open for only a few seconds.
        agent.lease = 1.0

    @agents[1].on("never")
    async def never(_: object) -> None:
        await asyncio.sleep(5)

    async with working(mesh, *agents) as told:
        asking, silent, third = agents
        assert asking.serving
        assert silent.serving
        assert third.serving
        own = asking.serving.parts.detection._mesh
        for _ in range(4):
            # Long enough for a slow machine to deliver it: a request that was never heard blames nobody.
            with pytest.raises((RequestTimeout, DeadlinePassed)):
                await own.request("never", timeout=1.0)
        bad, asker = silent.serving.id, asking.serving.id
        await eventually(lambda: told[2].observed(bad).get(asker, [0, 0, 0])[1:] == [1.0, 1])
        detecting = asking.serving.parts.detection
        await eventually(lambda: detecting.suspicion.why(bad) == "breaker")
        assert [peer.status for peer in own.roster.known() if peer.id == bad] == ["suspect"]
        # One alone is not believed; a second one is.
        assert third.serving.parts.detection.suspicion.why(bad) == ""
        third.serving.parts.detection.suspicion.reported("w9.99", [bad])
        await eventually(lambda: third.serving and third.serving.parts.detection.suspicion.why(bad) == "peers")


async def test_agent_sends_a_heartbeat_immediately_when_a_peer_suspects_that_it_is_down(mesh: Mesh) -> None:
    one, two = worker("one"), worker("two")
    async with working(mesh, one, two) as told:
        hurried = asyncio.Event()
        told[1].hurry = hurried.set
        assert one.serving
        one.serving.parts.detection.suspicion.firsthand = lambda: (told[1].state.me,)  # type: ignore[method-assign]
        async with asyncio.timeout(30):
            await hurried.wait()


async def test_gossip_is_off_below_ten_agents_unless_enabled(mesh: Mesh) -> None:
    async with working(mesh, worker("quiet", gossip=None), worker("never", gossip=False)) as told:
        assert [each.active for each in told] == [False, False]
        assert [each.root for each in told] == ["", ""]
        for each in told:
            each._detecting.live = tuple(f"a.{n}" for n in range(10))
        assert [each.active for each in told] == [True, False]


async def test_deleted_agent_registrations_are_restored_before_the_next_regular_heartbeat(
    url: str, namespace: str
) -> None:
    agents = [worker(f"w{n}", gossip=None) for n in range(4)]
    for agent in agents:
        agent.lease = 600.0
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, *agents):
        keys = mesh.keys
        lost = [keys.agents, *(keys.agent(one.id) for one in await mesh.agents())]
        assert len(lost) == 5
        await mesh.store.command("DEL", *lost)
        assert agents[0].gossip
        agents[0].gossip.hurry()

        async def whole() -> bool:
            return len(await mesh.agents()) == 4

        await eventually(whole, 30, "beats come every 150 seconds, yet all are back at once")


async def test_operator_can_get_set_and_delete_gossip_values_by_sending_a_request_to_an_agent(mesh: Mesh) -> None:
    async with working(mesh, worker("one"), worker("two")) as told:
        me = told[0].state.me

        async def ask(**asked: object) -> dict[str, object]:
            answer: dict[str, object] = await mesh.request("gossip", asked, to=me, timeout=30)
            return answer

        assert (await ask(ask="set", key="zone", value="north"))["values"] == {"zone": "north"}
        await eventually(lambda: told[1].get("zone", me) == "north")
        assert (await ask(ask="get", key="zone"))["values"] == {"zone": "north"}
        assert (await ask(ask="delete", key="zone"))["deleted"] is True
        await eventually(lambda: all(len(each.cards()) == 2 for each in told))
        digest = await ask(ask="digest")
        assert [row[0] for row in digest["owners"]] == sorted(each.state.me for each in told)  # type: ignore[attr-defined]
        await eventually(lambda: told[0].state.peers)
        assert list((await ask(ask="peers"))["peers"]) == [told[1].state.me]  # type: ignore[call-overload]
        assert "expected" in str((await ask(ask="nonsense"))["error"])
