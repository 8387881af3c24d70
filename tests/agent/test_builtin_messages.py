"""Every agent answers `ping`, `info` and `stats`, unless a user handler overrides them."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh, Message
from streammesh.errors import NotUnderstood
from tests.support.eventually import eventually
from tests.support.serving import seen_ready


@pytest.mark.anyio
async def test_agent_without_message_handlers_answers_ping_info_and_stats(url: str, namespace: str) -> None:
    agent = Agent("quiet", slots=3)

    @agent.capability("noop")
    async def noop() -> None: ...

    async with Mesh.connect(url, namespace=namespace) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        (one,) = await eventually(mesh.agents)
        await mesh.call("noop", timeout=10)
        assert await mesh.request("ping", 7, to=one.id, timeout=10) == {"agent": one.id, "said": 7}
        info = await mesh.request("info", to="quiet", timeout=10)
        assert (info["agent"], info["slots"], info["capabilities"], info["state"]) == (one.id, 3, ["noop"], "ready")
        stats = await mesh.request("stats", timeout=10)
        assert (stats["agent"], stats["stale"]) == (one.id, 0)
        assert stats["claimed"] >= 1
        assert one.types == ("gossip", "info", "ping", "stats")
        with pytest.raises(NotUnderstood, match="gossip, info, ping, stats"):
            await mesh.request("unheard-of", to=one.id, timeout=10)
        agent.stop()
        await serving


@pytest.mark.anyio
async def test_user_handler_overrides_a_builtin_message(url: str, namespace: str) -> None:
    agent = Agent("own")

    @agent.on("ping")
    def ping(message: Message) -> str:
        return "pong"

    async with Mesh.connect(url, namespace=namespace) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        await seen_ready(mesh, agent)
        assert await mesh.request("ping", timeout=10) == "pong"
        agent.stop()
        await serving


@pytest.mark.anyio
async def test_event_for_an_agent_leaving_the_mesh_lists_its_capabilities(url: str, namespace: str) -> None:
    agent = Agent("leaver")

    @agent.capability("alpha")
    async def alpha() -> None: ...

    @agent.capability("beta")
    async def beta() -> None: ...

    async with Mesh.connect(url, namespace=namespace) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        await eventually(mesh.agents)
        agent.stop()
        await serving
        ((_, flat),) = await mesh.store.command("XREVRANGE", mesh.keys.members, "+", "-", "COUNT", 1)
        event = dict(zip(flat[::2], flat[1::2], strict=True))
        assert (event["type"], sorted(event["capabilities"].split())) == ("left", ["alpha", "beta"])
