"""A workflow that journals model requests as the adapters do, and keeps the bill. It also runs on release 0.3."""

from __future__ import annotations

import asyncio
import json
import sys
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any

from streammesh import Agent, Mesh, Run
from streammesh.errors import RunFailed, StepFailed


def pydantic_response(text: str, usage: dict[str, int], *parts: Any) -> dict[str, Any]:
    content = [{"part_kind": "text", "content": text}, *parts]
    return {"kind": "response", "model_name": "small-1", "parts": content, "usage": usage}


def openai_response(text: str, usage: dict[str, int], *items: Any) -> dict[str, Any]:
    return {"output": [{"type": "message", "content": [{"type": "output_text", "text": text}]}, *items], "usage": usage}


def billing_agent(bill: Counter[str]) -> Agent:
    """Each request of the workflow ``chat`` lists its form, text length, fault and number of faults."""
    agent, calls = Agent("chat"), Counter[int]()

    async def respond(number: int, form: str, length: int, fault: str, times: int) -> Any:
        calls[number] += 1
        if fault == "outage" and calls[number] <= times:
            raise ConnectionError("the provider is down")
        usage = {"input_tokens": 100 + number, "output_tokens": 1 + number}
        bill.update(usage, requests=1)
        text = "x" * length + "invalid" * (calls[number] <= times)
        tool = {"$result": text, "tokens": {"requests": 1, **usage}}
        return {
            "pydantic": pydantic_response(text, usage),
            "streamed": {"response": pydantic_response(text, usage), "output_mode": "tool"},
            "openai": openai_response(text, usage),
            "tool": tool,
            "tool with state": {"$result": tool, "changes": []},
        }[form]

    @agent.workflow("chat")
    async def chat(run: Run, requests: list[Any]) -> None:
        errors: list[Exception] = []
        with run.section("support"):
            for number, request in enumerate(requests):
                name = "tool.delegate" if "tool" in request[0] else "model"
                try:
                    response = await run.library_step(name, partial(respond, number, *request), retry_key=str(number))
                except StepFailed as failure:
                    errors.append(failure)
                    continue
                if "invalid" in str(response):
                    errors.append(ValueError("invalid answer"))
                    run.blame(errors[-1], run.last_path)
        if errors:
            raise ExceptionGroup("requests failed", errors)

    return agent


async def retry_until_done(mesh: Mesh, agent: Agent, id: str) -> None:
    for _ in range(5):
        await agent.serve(mesh, burst=True)
        with suppress(RunFailed):
            return await mesh.run(id).result(30)
        await mesh.run(id).retry()
    raise AssertionError(f"run {id} still fails")


async def main(url: str, namespace: str, requests: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await mesh.start("chat", requests=json.loads(requests), id="chat-1")
        await retry_until_done(mesh, billing_agent(bill := Counter[str]()), "chat-1")
    sys.stdout.write(json.dumps(bill))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
