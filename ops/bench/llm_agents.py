"""The cost of running an LLM agent durably: CPU per turn, Redis memory, replay time and token latency.

A turn is one model request and one tool call. The model is the framework's OpenAI client on a transport that answers
from a script, so the framework does its usual work and nothing leaves the process.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from importlib.util import find_spec
from typing import Any

from ops.bench.figures import Figure
from ops.bench.process import Server, quiet
from ops.bench.workload_size import TINY, Size
from streammesh import Agent, Chunk, Mesh, Run
from streammesh.testing import working

TURNS, LONG_TURNS, LARGE_RESULT_BYTES = 12, 50, 50_000


def measure(size: Size, say: Callable[[str], None], framework: str = "pydantic-ai") -> list[Figure]:
    """Compare an agent in a workflow with the same agent without the adapter, in one process."""
    if missing := [name for name in (FRAMEWORKS[framework][0], "openai") if not find_spec(name)]:
        say(f"{framework}: skipped, because the module {missing[0]} is not installed")
        return []
    found: dict[str, list[float]] = defaultdict(list)
    for number in range(size.rounds):
        say(f"{framework}, round {number + 1} of {size.rounds}")
        quiet(size.patience)
        with Server() as server:
            child = server.child("llm-agent", framework=framework, runs=1 if size is TINY else 10).ready()
            child.say("go")
            for name, value in child.hear(600).items():
                found[name].append(value)
    large = f"{LONG_TURNS} turns of {LARGE_RESULT_BYTES // 1000} KB"
    return [
        Figure.shown("the framework's own CPU per turn", "ms", found["own"]),
        Figure.against("added CPU per turn", "ms", found["added"], "the framework's own", found["own"], most=0.5),
        Figure.at_most(f"{large}, Redis memory", "MB", found["memory"], 3.2),
        Figure.shown(f"{large}, CPU for a replay", "s", found["replay"]),
        *([Figure.shown("from a token to its reader", "ms", found["token"])] if found["token"] else []),
    ]


def _scripted_agent(turns: int, result: str, capabilities: list[Any]) -> Any:
    import httpx2
    import pydantic_ai
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    def respond(request: httpx2.Request) -> httpx2.Response:
        turn = request.content.count(b'"tool_call_id"')
        call = {"id": f"call{turn}", "type": "function", "function": {"name": "read", "arguments": '{"page": 1}'}}
        message = {"role": "assistant", **({"tool_calls": [call]} if turn < turns else {"content": "done"})}
        choice = {"index": 0, "message": message, "finish_reason": "tool_calls" if turn < turns else "stop"}
        reply = {"id": "reply", "object": "chat.completion", "created": 1, "model": "scripted", "choices": [choice]}
        return httpx2.Response(200, content=json.dumps(reply), headers={"content-type": "application/json"})

    async def read(page: int) -> str:
        return result

    client = httpx2.AsyncClient(transport=httpx2.MockTransport(respond))
    provider = OpenAIProvider(base_url="http://scripted.invalid", api_key="unused", http_client=client)
    model = OpenAIChatModel("scripted", provider=provider)
    return pydantic_ai.Agent(model, name="reader", tools=[read], capabilities=capabilities)


def _pydantic_ai_host() -> tuple[Agent, Callable[[], Awaitable[Any]]]:
    """Return the agent with the measured workflows, and a plain run of the framework to compare with."""
    import pydantic_ai
    from pydantic_ai.models.function import FunctionModel

    from streammesh.integrations.pydantic_ai import MeshDurability

    async def clock_tokens(messages: object, info: object) -> AsyncIterator[str]:
        for _ in range(11):
            await asyncio.sleep(0.05)
            yield str(time.monotonic())

    agent, streaming = Agent("llm"), FunctionModel(stream_function=clock_tokens)
    llms = {
        "short": _scripted_agent(TURNS, "text", [MeshDurability()]),
        "long": _scripted_agent(LONG_TURNS, secrets.token_hex(LARGE_RESULT_BYTES // 2), [MeshDurability()]),
        "tokens": pydantic_ai.Agent(streaming, name="writer", capabilities=[MeshDurability(stream=True)]),
    }

    @agent.workflow("answer")
    async def answer(run: Run, llm: str) -> None:
        await llms[llm].run("go", usage_limits=pydantic_ai.UsageLimits(request_limit=None))
        if llm == "long":
            await run.signal("wake")

    return agent, partial(_scripted_agent(TURNS, "text", []).run, "go")


def _scripted_openai_agent(turns: int, result: str) -> Any:
    import agents
    import httpx2
    import openai

    def respond(request: httpx2.Request) -> httpx2.Response:
        turn = request.content.count(b'"function_call_output"')
        call = {"type": "function_call", "call_id": f"call{turn}", "name": "read", "arguments": '{"page": 1}'}
        text = {"type": "output_text", "text": "done", "annotations": []}
        message = {"type": "message", "id": "message", "role": "assistant", "status": "completed", "content": [text]}
        return httpx2.Response(200, json={"id": "reply", "output": [call if turn < turns else message]})

    @agents.function_tool
    async def read(page: int) -> str:
        return result

    http = httpx2.AsyncClient(transport=httpx2.MockTransport(respond))
    client = openai.AsyncOpenAI(base_url="http://scripted.invalid", api_key="unused", http_client=http)
    return agents.Agent("reader", model=agents.OpenAIResponsesModel("scripted", client), tools=[read])


def _openai_agents_host() -> tuple[Agent, Callable[[], Awaitable[Any]]]:
    import agents

    from streammesh.integrations.openai_agents import run_agent

    agents.set_tracing_disabled(True)
    agent = Agent("llm")
    llms = {
        "short": _scripted_openai_agent(TURNS, "text"),
        "long": _scripted_openai_agent(LONG_TURNS, "x" * LARGE_RESULT_BYTES),
    }

    @agent.workflow("answer")
    async def answer(run: Run, llm: str) -> None:
        await run_agent(run, llms[llm], "go", max_turns=None)
        if llm == "long":
            await run.signal("wake")

    return agent, partial(agents.Runner.run, llms["short"], "go", max_turns=None)


#: Group name -> the framework's module, and the function that builds its agents.
FRAMEWORKS = {"pydantic-ai": ("pydantic_ai", _pydantic_ai_host), "openai-agents": ("agents", _openai_agents_host)}


async def _cpu(work: Awaitable[Any]) -> float:
    before = time.process_time()
    await work
    return time.process_time() - before


async def serve(
    url: str, say: Callable[[Any], None], heard: Callable[[], Awaitable[str]], *, framework: str, runs: int
) -> None:
    """Take one round of measurements. The CPU times include the client, which shares the agent's process."""
    agent, plain = FRAMEWORKS[framework][1]()
    async with Mesh.connect(url) as mesh, working(mesh, agent):

        async def durable() -> None:
            await (await mesh.start("answer", llm="short")).result(120)

        say("ready")
        await heard()
        # The first pair fills caches.
        pairs = [(await _cpu(plain()), await _cpu(durable())) for _ in range(runs + 1)][1:]
        own, total = (sum(times) * 1000 / runs / TURNS for times in zip(*pairs, strict=True))
        found = {"own": own, "added": max(0.0, total - own)}
        if framework == "pydantic-ai":  # the other adapter does not stream
            tokens = (await mesh.start("answer", llm="tokens")).stream()
            lags = sorted([time.monotonic() - float(item.value) async for item in tokens if isinstance(item, Chunk)])
            found["token"] = lags[len(lags) // 2] * 1000
        handle = await mesh.start("answer", llm="long", id="long")
        while (await handle.head()).state != "parked":  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        keys = await mesh.store.command("KEYS", "*:long")
        memory = sum([await mesh.store.command("MEMORY", "USAGE", key, "SAMPLES", 0) for key in keys]) / 1e6
        replay = await _cpu(asyncio.gather(handle.signal("wake"), handle.result(120)))
        say(found | {"memory": memory, "replay": replay})


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"llm-agent": serve}
