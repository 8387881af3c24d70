"""A handled message is deleted. Its trace is small and expires after an hour."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator

import pytest

from streammesh import Agent, Mesh, Message
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.serving import Serve

pytestmark = pytest.mark.anyio
HOUR = 3_600_000


@pytest.fixture
async def mesh(each_server: Server) -> AsyncIterator[Mesh]:
    async with Mesh.connect(each_server.url, namespace="bytes") as mesh:
        yield mesh


@pytest.mark.parametrize("way", ["send", "request", "broadcast"])
async def test_message_uses_at_most_400_bytes_of_redis_memory_after_delivery(
    mesh: Mesh, serve: Serve, way: str
) -> None:
    agent = Agent("listener")

    @agent.on("hello")
    async def hello(message: Message) -> str:
        return "hello " + message.payload["name"]

    me = await serve(agent)

    async def say() -> None:
        match way:
            case "send":
                await mesh.send(me, "hello", {"name": "ann"})
            case "request":
                await mesh.request("hello", {"name": "ann"})
            case _:
                await mesh.broadcast("hello", {"name": "ann"})

    async def keys() -> set[str]:
        return set(await mesh.store.command("KEYS", f"{mesh.keys.prefix()}*"))

    async def sizes(of: set[str]) -> list[int]:
        return list(await mesh.store.commands([("MEMORY", "USAGE", key) for key in of]))

    # The first one makes the streams that all of them share, each of which is bounded.
    await say()
    before = await keys()
    for _ in range(20):
        await say()

    async def told() -> set[str]:
        """All that came with them, once the stories tell who heard them."""
        new = await keys() - before
        # The agent's maintenance creates a few keys meanwhile. Those of messages come once for each.
        kinds = Counter(key.split(":")[1] for key in new)
        new = {key for key in new if kinds[key.split(":")[1]] >= 20}
        lengths = await mesh.store.commands([("LLEN", key) for key in new if ":flow:" in key])
        assert lengths == [2] * 20
        return new

    left = await eventually(told)
    assert sum(await sizes(left)) / 20 <= 400
    assert all(0 < ttl <= HOUR for ttl in await mesh.store.commands([("PTTL", key) for key in left]))
