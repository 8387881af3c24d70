"""A client opens few connections, and frees the replies that it has read."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh, sync
from streammesh.store.stream_tail import REMEMBERED_IDS
from tests.support.acl_users import Users
from tests.support.eventually import eventually


@pytest.fixture
def producer(mesh):
    users = Users(mesh.url)
    yield users.role("producer", mesh.namespace)
    users.close()


async def test_a_producer_frees_all_replies_but_those_that_a_failover_needs(mesh, serve, producer):
    agent = Agent("shop")

    @agent.capability("echo")
    async def echo(n: int) -> int:
        return n

    await serve(agent)
    async with Mesh.connect(producer, namespace=mesh.namespace) as client:
        assert await asyncio.gather(*(client.call(echo, n=n) for n in range(500))) == [*range(500)]

        async def freed():
            length = await mesh.store.command("XLEN", mesh.keys.replies(client.replies.client))
            return REMEMBERED_IDS <= length < 2 * REMEMBERED_IDS

        await eventually(freed)


async def test_a_script_that_enqueues_a_few_tasks_opens_one_connection(mesh, redis, producer):
    client = await asyncio.to_thread(sync.Mesh.connect(producer, namespace=mesh.namespace).open)
    for _ in range(3):
        await asyncio.to_thread(client.enqueue, "echo")
    connections = [one for one in await redis.client_list() if f"//{one['user']}:" in producer]
    await asyncio.to_thread(client.close)
    assert len(connections) == 1
