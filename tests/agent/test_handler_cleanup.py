"""Cleanup code in a handler cannot close resources that the agent or other handlers use."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from streammesh import Agent, Mesh, Message, TaskContext
from streammesh.errors import RemoteError, TaskDead
from streammesh.testing.until_idle import working


async def test_a_handler_cannot_close_the_client_of_its_agent(url: str, namespace: str) -> None:
    agent = Agent("tidy")

    @agent.capability("closes")
    async def closes(ctx: TaskContext) -> None:
        await ctx.mesh.close()

    @agent.capability("closes-in-a-thread")
    def closes_in_a_thread(ctx: TaskContext) -> None:
        ctx.run(ctx.mesh.close())

    @agent.capability("opens")
    async def opens(ctx: TaskContext) -> None:
        async with ctx.mesh:
            pass

    @agent.on("close")
    async def close(message: Message) -> None:
        await message.mesh.close()

    @agent.capability("has-its-own")
    async def has_its_own(ctx: TaskContext) -> bool:
        async with Mesh.connect(url, namespace=namespace) as mesh:
            return (await mesh.enqueue("nothing")).created

    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        for name in ("closes", "closes-in-a-thread", "opens"):
            with pytest.raises(TaskDead, match=r"ConfigError: this client belongs to the agent.*Mesh.connect"):
                await mesh.call(name, timeout=10)
        with pytest.raises(RemoteError, match="this client belongs to the agent"):
            await mesh.request("close", timeout=10)
        assert await mesh.call("has-its-own", timeout=10)


async def test_handler_cannot_shut_down_the_default_executor(url: str, namespace: str) -> None:
    agent = Agent("tidy")

    @agent.capability("ends")
    async def ends() -> None:
        await asyncio.get_running_loop().shutdown_asyncgens()
        await asyncio.get_running_loop().shutdown_default_executor()

    @agent.capability("gives")
    async def gives() -> int:
        with ThreadPoolExecutor(1) as pool:
            asyncio.get_running_loop().set_default_executor(pool)
            return await asyncio.to_thread(int, "2")

    @agent.capability("neighbour")
    async def neighbour() -> int:
        return await asyncio.to_thread(int, "1")

    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        for _ in range(2):
            assert await mesh.call("neighbour", timeout=10) == 1
            await mesh.call("ends", timeout=10)
            assert await mesh.call("neighbour", timeout=10) == 1
            assert await mesh.call("gives", timeout=10) == 2
