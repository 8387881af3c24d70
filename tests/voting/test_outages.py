"""A client that waits for a vote or a collection outlasts an outage of Redis, until the deadline."""

import asyncio

import pytest

from streammesh import Agent, Mesh
from streammesh.errors import StoreUnavailable
from streammesh.testing import working
from tests.support.eventually import eventually
from tests.support.servers import Server


@pytest.mark.full
async def test_votes_and_collections_wait_through_an_outage(tmp_path, monkeypatch, request):
    monkeypatch.setattr("streammesh.voting.votes.MAX_POLL_INTERVAL_S", 0.05)
    agent, polled = Agent("legal"), set()
    agent.votes()(lambda ballot: "yes")
    agent.on("assess")(lambda message: "fine")
    (server := Server("valkey", tmp_path)).start()
    request.addfinalizer(server.stop)
    async with Mesh.connect(server.url, patience=0.1) as mesh:

        async def poll(id, poll=mesh.votes._poll):
            polled.add(id)
            return await poll(id)

        monkeypatch.setattr(mesh.votes, "_poll", poll)
        vote, collection, hurried = map(
            asyncio.create_task,
            [
                mesh.vote("Sign?", ["yes", "no"], roles=["legal"], deadline=300),
                mesh.collect("assess", roles=["legal"]),
                mesh.vote("Sign?", ["yes", "no"], roles=["legal"], deadline=6),
            ],
        )
        await eventually(lambda: len(polled) == 3)
        server.stop()
        with pytest.raises(StoreUnavailable):
            await hurried
        server.start()
        async with Mesh.connect(server.url) as own, working(own, agent):
            assert ((await vote).winner, dict((await collection).responses)) == ("yes", {"legal": "fine"})
