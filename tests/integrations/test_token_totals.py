"""The journal reader agrees with the installed frameworks about what a model answered and used."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, TokenUsage
from streammesh.inspection.runs.conversation import conversation
from streammesh.inspection.runs.run_history import RunHistory
from tests.support.serving import Serve

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("dropped_runs")]


async def test_usage_and_replies_match_all_frameworks(mesh: Mesh, serve: Serve, replayed: bool) -> None:
    import pydantic_ai

    from streammesh.integrations.langgraph import run_graph
    from streammesh.integrations.openai_agents import run_agent
    from streammesh.integrations.pydantic_ai import MeshDurability
    from tests.integrations.langgraph_support import Scripted, chat_graph, local_tool
    from tests.integrations.openai_support import Provider, call, say, support_agents
    from tests.integrations.pydantic_ai_apps import scripted

    async def track() -> str:
        return "shipped"

    first = pydantic_ai.Agent(scripted([("track", {})]), name="a", tools=[track], capabilities=[MeshDurability()])
    second, provider = support_agents(), Provider([[call("lookup", "c", kind="none")], [say("done")]])
    third = chat_graph(Scripted(turns=[[("track", {})]]), [local_tool(track)], 0)
    agent = Agent("host")

    @agent.workflow("ticket")
    async def ticket(run: Run) -> list[int]:
        used: list[Any] = [(await first.run("help")).usage]
        used.append((await run_agent(run, second, "help", run_config=provider.config)).context_wrapper.usage)
        messages = (await run_graph(run, third, {"messages": [("user", "help")]}))["messages"]
        used += [SimpleNamespace(requests=1, **message.usage_metadata) for message in messages if message.type == "ai"]
        return [sum(getattr(usage, name) for usage in used) for name in ("requests", "input_tokens", "output_tokens")]

    await serve(agent)
    handle = await mesh.start("ticket")
    assert TokenUsage(*await handle.result(60)) == await handle.usage()
    steps = conversation(await RunHistory(mesh.store, mesh.keys).read(handle.id))
    outputs = [step.reply.summary if step.reply else step.output for step in steps]
    tracking = ["calls track", "shipped", "shipped"]
    assert outputs == [*tracking, "calls lookup", None, "done", *tracking]
