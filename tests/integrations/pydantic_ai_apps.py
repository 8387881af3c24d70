"""Scripted Pydantic AI agents for test_pydantic_ai.py and the processes that it starts. No provider is contacted."""

import asyncio
import itertools
import os
import signal
from collections.abc import AsyncIterator, Callable
from datetime import date
from pathlib import Path
from typing import Any

import pydantic
import pydantic_ai
from pydantic_ai import FunctionToolset, RunContext
from pydantic_ai.messages import ModelMessage, ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from streammesh import Agent, Mesh, Run
from streammesh.integrations.pydantic_ai import MeshDurability, ask_people

pydantic_ai.models.ALLOW_MODEL_REQUESTS = False

Call = tuple[str, dict[str, Any]]


class Order(pydantic.BaseModel):
    number: int
    shipped: date


def tool_results(messages: list[ModelMessage]) -> list[str]:
    parts = [part for message in messages for part in message.parts if isinstance(part, ToolReturnPart)]
    return [part.model_response_str() for part in parts]


def scripted(*turns: list[Call], on_request: Callable[..., object] = lambda *_: None) -> FunctionModel:
    """A model that makes the calls of each turn, and then answers with all tool results."""

    async def respond(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        on_request(messages, info)
        turn = sum(isinstance(message, ModelResponse) for message in messages)
        if turn == len(turns):
            return ModelResponse(parts=[TextPart(" | ".join(tool_results(messages)) or "hello")])
        calls = enumerate(turns[turn])
        return ModelResponse(parts=[ToolCallPart(*call, tool_call_id=f"call-{turn}-{n}") for n, call in calls])

    return FunctionModel(respond)


#: Building it takes longer than most tests.
RESULT = pydantic.TypeAdapter(pydantic_ai.AgentRunResult[Any])


def serialized(result: pydantic_ai.AgentRunResult[Any]) -> dict[str, Any]:
    """Return a result as JSON, with its output, messages, usage and IDs."""
    return RESULT.dump_python(result, mode="json")


def durable(model: Any, *tools: Any, name: str = "support", capabilities: Any = (), **options: Any) -> Any:
    """An LLM agent with ``MeshDurability(**options)``."""
    capabilities = [*capabilities, MeshDurability(**options)]
    return pydantic_ai.Agent(model, name=name, tools=tools, capabilities=capabilities, defer_model_check=True)


def flow_of(llm: pydantic_ai.Agent[Any, Any]) -> Callable[[Run], Any]:
    async def flow(run: Run) -> dict[str, Any]:
        return serialized(await llm.run("help"))

    return flow


def hosting(llm: pydantic_ai.Agent[Any, Any], agent: Agent | None = None) -> Agent:
    """An agent whose workflow "ticket" runs ``llm``."""
    agent = agent or Agent("host")

    @agent.workflow("ticket")
    async def ticket(run: Run, text: str = "help") -> Any:
        return (await llm.run(text)).output

    return agent


def refunds(*, extra_toolset: bool = False, timeout: float | None = None) -> Agent:
    """Looks up two orders, and refunds one after an approval. tests/integrations/journals has a recording."""

    def find_order(number: int) -> Order:
        return Order(number=number, shipped=date(2026, 1, number))

    async def refund(number: int) -> str:
        return f"refunded {number}"

    llm = pydantic_ai.Agent(
        scripted([("find_order", {"number": 1}), ("find_order", {"number": 2})], [("refund", {"number": 2})]),
        name="support",
        instructions=lambda: "Be brief.",
        tools=[find_order, pydantic_ai.Tool(refund, requires_approval=True)],
        toolsets=[FunctionToolset(id="extra")] if extra_toolset else [],
        capabilities=[ask_people(to="finance", timeout=timeout), MeshDurability()],
    )
    return hosting(llm)


def researcher(log: Path, crash_at_call: int) -> Agent:
    """Makes 12 turns of 3 concurrent tool calls. Logs each call, and kills its process at ``crash_at_call``."""
    calls = itertools.count(1)

    def note(key: str) -> None:
        with log.open("a") as file:
            file.write(f"{key}\n")
        if next(calls) == crash_at_call:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_request(messages: list[Any], info: AgentInfo) -> None:
        note(f"{messages[0].parts[0].content} model.request.{len(messages) // 2}")

    async def read(ctx: RunContext[None], page: int) -> int:
        note(f"{ctx.prompt} tool.read.{page}")
        await asyncio.sleep(0)
        return page * page

    turns = [[("read", {"page": 3 * turn + n}) for n in range(3)] for turn in range(12)]
    model = scripted(*turns, on_request=on_request)
    return hosting(pydantic_ai.Agent(model, name="research", tools=[read], capabilities=[MeshDurability()]))


def writer(pause: Callable[[], Any]) -> Agent:
    """Streams two tokens and awaits ``pause()`` between them. Then waits for a signal, which causes a replay."""

    async def stream(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str]:
        yield "Hel"
        await pause()
        yield "lo"

    model = FunctionModel(stream_function=stream)
    llm = pydantic_ai.Agent(model, name="writer", capabilities=[MeshDurability(stream=True)])
    agent = Agent("host")

    @agent.workflow("ticket")
    async def ticket(run: Run) -> str:
        result = await llm.run("greet")
        await run.signal("go")
        return result.output

    return agent


def serve_forever(agent: Agent, url: str, namespace: str) -> None:
    async def main() -> None:
        async with Mesh.connect(url, namespace=namespace) as mesh:
            await agent.serve(mesh)

    asyncio.run(main())
