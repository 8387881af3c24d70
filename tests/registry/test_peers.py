"""Every agent keeps its peers in memory and updates them from the membership feed."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Membership, Mesh
from streammesh.errors import NoCapableAgent
from streammesh.testing import working
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = [pytest.mark.sharded, pytest.mark.quick_heartbeats]


def reader(name: str = "reader", **options: float) -> Agent:
    agent = Agent(name)

    @agent.capability("read")
    async def read() -> str:
        return "read"

    return agent


async def test_peers_are_cached_and_can_be_refreshed(mesh: Mesh, serve: Serve) -> None:
    assert await mesh.peers() == []
    id = await serve(reader())
    (peer,) = await mesh.peers("read", fresh=True)
    assert (peer.id, peer.name, peer.capabilities, peer.slots, peer.busy) == (id, "reader", ("read",), 32, 0)
    assert (peer.state, peer.status, peer.willing, peer.full) == ("ready", "alive", True, False)
    assert await mesh.peers("write") == []
    assert [one.id for one in (await mesh.roster.page(0, 10))[0]] == [id]


async def test_agent_receives_membership_events(url: str, namespace: str) -> None:
    heard: list[Membership] = []
    observer, other = reader("observer"), reader("other")
    observer.on_join(lambda one: heard.append(one))

    @observer.on_leave
    async def left(one: Membership) -> None:
        heard.append(one)

    def connected() -> Mesh:
        return Mesh.connect(url, namespace=namespace, patience=None)

    async with connected() as own, connected() as theirs:
        first = asyncio.create_task(observer.serve(own))
        await eventually(lambda: observer.serving and own.roster.get(observer.serving.id))
        second = asyncio.create_task(other.serve(theirs))
        await eventually(lambda: any(one.name == "other" and one.willing for one in own.roster.known("read")))
        other.stop()
        await second
        await eventually(lambda: len(heard) == 2 and not any(one.name == "other" for one in own.roster.known()))
        assert [(one.type, one.reason, one.agent) for one in heard] == [
            ("joined", "new", "other.2"),
            ("left", "left", "other.2"),
        ]
        # The feed can be read again, from any place of it.
        feed = own.members()
        told = [await anext(feed) for _ in range(6)]
        await feed.aclose()  # type: ignore[attr-defined]
        assert [one.cursor for one in told if one.type in ("joined", "left") and one.agent == "other.2"] == [
            one.cursor for one in heard
        ]
        again = own.members(since=heard[0].cursor)
        cursors = [one.cursor for one in told]
        assert (await anext(again)).cursor == cursors[cursors.index(heard[0].cursor) + 1]
        await again.aclose()  # type: ignore[attr-defined]
        observer.stop()
        await first


async def test_cached_peers_need_no_redis_read(mesh: Mesh, serve: Serve) -> None:
    for _ in range(3):
        await serve(reader())
    await mesh.peers(fresh=True)
    for _ in range(1000):
        # A read from Redis would suspend the coroutine.
        with pytest.raises(StopIteration) as returned:
            mesh.peers("read").send(None)
        assert len(returned.value.value) == 3


async def test_client_routes_nothing_to_its_own_agent_that_has_left(mesh: Mesh, monkeypatch) -> None:
    # A short burst can end before the feed has delivered its last changes.
    monkeypatch.setattr(mesh.roster, "take", Membership.read)
    async with working(mesh, reader()):
        assert [peer.willing for peer in await mesh.peers(fresh=True)] == [True]
    with pytest.raises(NoCapableAgent):
        await mesh.enqueue("read", {}, affinity="ada")
