"""Support agents for the OpenAI Agents SDK, with the real OpenAI model classes on an in-process transport."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import agents
import httpx2
import openai
from pydantic import BaseModel

from streammesh import Agent, Run
from streammesh.integrations.openai_agents import run_agent
from tests.integrations.kills import TURNS, record

agents.set_trace_processors([])


def call(name: str, id: str, /, **arguments: Any) -> dict[str, Any]:
    return {"type": "function_call", "call_id": id, "name": name, "arguments": json.dumps(arguments)}


def say(text: str) -> dict[str, Any]:
    content = [{"type": "output_text", "text": text, "annotations": []}]
    return {"type": "message", "id": "m", "role": "assistant", "status": "completed", "content": content}


def outputs(request: dict[str, Any]) -> list[Any]:
    return [item["output"] for item in request["input"] if item.get("type") == "function_call_output"]


def serialized(result: agents.RunResult) -> dict[str, Any]:
    usage = agents.usage.serialize_usage(result.context_wrapper.usage)
    responses = [response.to_input_items() for response in result.raw_responses]
    return {"output": result.final_output, "messages": result.to_input_list(), "responses": responses, "usage": usage}


class Provider:
    """Answers Responses API requests from ``script``: a list of turns, or a function of the request."""

    def __init__(self, script: list[Any] | Callable[[dict[str, Any]], Any]) -> None:
        self.requests: list[dict[str, Any]] = []
        self._script = script
        http = httpx2.AsyncClient(transport=httpx2.MockTransport(self._respond))
        self.client = openai.AsyncOpenAI(api_key="test", http_client=http, max_retries=0)
        self.config = agents.RunConfig(model_provider=agents.OpenAIProvider(openai_client=self.client), group_id="g")

    def _respond(self, request: httpx2.Request) -> httpx2.Response:
        self.requests.append(body := json.loads(request.content))
        turn = self._script(body) if callable(self._script) else self._script[len(self.requests) - 1]
        if isinstance(turn, Exception):
            raise turn
        if isinstance(turn, int):
            headers = {"retry-after-ms": "10", "set-cookie": "secret"}
            return httpx2.Response(turn, json={"error": {"message": "overloaded", "code": "busy"}}, headers=headers)
        details = {"input_tokens_details": {"cached_tokens": 1}, "output_tokens_details": {"reasoning_tokens": 0}}
        usage = {"input_tokens": 3, "output_tokens": 2, "total_tokens": 5, **details}
        return httpx2.Response(200, json={"id": "r", "status": "completed", "output": turn, "usage": usage})


class Order(BaseModel):
    n: int


@dataclass
class Verdict:
    refunded: bool


RESULTS = {
    "model": Order(n=10),
    "dataclass": Verdict(True),
    "dict": {"b": 1.0, "a": [None, 2**70]},
    "integer keys": {1: (2, 3)},
    "text": '{"json": "1"}',
    "none": None,
    "image": agents.ToolOutputImage(image_url="data:image/png;base64,AA=="),
    "parts": [agents.ToolOutputText(text="a"), {"type": "text", "text": "b"}],
}
#: The tool calls that ran in this process.
ran: list[str] = []


@agents.function_tool
def lookup(kind: str) -> Any:
    ran.append(kind)
    return RESULTS[kind]


@agents.function_tool(needs_approval=True)
async def refund(amount: int) -> str:
    ran.append(f"refund {amount}")
    return f"refunded {amount}"


def support_agents(*more_tools: agents.Tool) -> agents.Agent[Any]:
    """Return a triage agent and a billing agent that hand off to each other."""
    billing = agents.Agent("Billing", model="gpt-5", tools=[refund, *more_tools], output_type=Verdict)
    triage = agents.Agent("Triage desk", tools=[lookup, *more_tools], handoffs=[agents.handoff(billing)])
    billing.handoffs = [triage]
    return triage


TICKET = [
    [
        {"type": "reasoning", "id": "rs", "summary": []},
        *[call("lookup", f"c{n}", kind=kind) for n, kind in enumerate([*RESULTS, "raises KeyError"])],
    ],
    [call("transfer_to_billing", "h1")],
    [call("transfer_to_triage_desk", "h2")],
    [call("transfer_to_billing", "h3")],
    [call("refund", "r1", amount=5), call("refund", "r2", amount=900)],
    [say('{"response": {"refunded": true}}')],
]


def worker(agent: agents.Agent[Any], provider: Provider, **options: Any) -> Agent:
    """Return an agent whose workflow ``ticket`` runs ``agent``."""
    host = Agent("support")

    @host.workflow("ticket")
    async def ticket(run: Run) -> Any:
        result = await run_agent(run, agent, "help", run_config=provider.config, **options)
        return [result.final_output, result.last_agent.name, result.context_wrapper.usage.total_tokens]

    return host


# -- the agent that the crash test kills


def count(request: dict[str, Any]) -> list[dict[str, Any]]:
    name, seen = request["input"][0]["content"], outputs(request)
    turn = len(seen) // 3
    record(f"{name} model.{turn}")
    if turn == TURNS:
        return [say(str(sum(map(int, seen))))]
    return [call("square", f"c{n}", name=name, n=n) for n in range(3 * turn, 3 * turn + 3)]


@agents.function_tool
async def square(name: str, n: int) -> int:
    record(f"{name} tool.square.{n}")
    await asyncio.sleep(0.01 * (n * 7 % 3))  # finish out of order
    return n * n


agent = Agent("counter")


@agent.workflow("count")
async def count_squares(run: Run) -> str:
    counter = agents.Agent("counter", tools=[square])
    return (await run_agent(run, counter, run.id, run_config=Provider(count).config, max_turns=20)).final_output
