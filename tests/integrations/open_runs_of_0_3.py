"""Workflows that rely on what the LLM adapters did in release 0.3. Each passes its outcome to a task, and waits.

journals/0.3 has their open runs, which `python open_runs_of_0_3.py FOLDER` recorded with that release.
"""

import asyncio
import json
import sys
from pathlib import Path

import agents
import pydantic_ai
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from pydantic_ai.capabilities import ModelFallback
from pydantic_ai.models.function import FunctionModel

from streammesh import Agent, Mesh
from streammesh.errors import StepFailed
from streammesh.integrations.openai_agents import run_agent
from streammesh.integrations.pydantic_ai import MeshDurability, as_tool, ask_people
from streammesh.testing import run_until_idle

worker = Agent("support")


@worker.capability("orders")
async def orders(customer: str, limit: int = 20) -> int:
    return limit


@worker.capability("hint", retries=0)
async def hint() -> None:
    raise pydantic_ai.ModelRetry("try another")


@worker.capability("save")
async def save(outcome: str) -> None: ...


def pay() -> str:
    return "paid"


def broken() -> str:
    raise ConnectionError


async def down(*_):
    raise pydantic_ai.ModelHTTPError(503, "down")


def llm(*capabilities, model="test", **options):
    return pydantic_ai.Agent(model, name="a", capabilities=[*capabilities, MeshDurability(retries=1)], **options)


AGENTS = {
    "defaults": llm(tools=[as_tool(orders)]),
    "model-retry": llm(tools=[as_tool(hint)]),
    "tool-error": llm(tools=[broken]),
    "output-function": llm(output_type=pay),
    "fallback": llm(ModelFallback("test"), model=FunctionModel(down)),
    "concurrency": llm(tools=[pay], max_concurrency=2),
    **dict.fromkeys(
        ("approve", "deny", "decline"), llm(ask_people(), tools=[pydantic_ai.Tool(pay, requires_approval=True)])
    ),
}
CASES = [*AGENTS, "openai-approve", "openai-reject", "openai-decline"]


def script(call):
    return [function_call("pay", {}, call_id="1") if len(call.input) == 1 else assistant_message("done")]


async def outcome_of(run, case):
    if case in AGENTS:
        results = await asyncio.gather(*(AGENTS[case].run("x") for _ in range(3 if case == "concurrency" else 1)))
        parts = [part for result in results for message in result.all_messages() for part in message.parts]
        return [(getattr(part, "content", ""), getattr(part, "answered_by", "")) for part in parts]
    model = ScriptedModel([ModelStep.respond(script)] * 3)
    agent = agents.Agent("a", model=model, tools=[agents.function_tool(pay, needs_approval=True)])
    options = {"session": agents.SQLiteSession("chat"), "run_config": {"tracing_disabled": True}}
    return [item.get("output") for item in (await run_agent(run, agent, "x", **options)).to_input_list()]


@worker.workflow("ticket")
async def ticket(run, case: str) -> None:
    try:
        outcome = await outcome_of(run, case)
    except StepFailed as error:
        outcome = repr(error)
    await run.call(save, outcome=str(outcome))
    await run.signal("go")


async def record(folder):
    async with Mesh.connect("memory://recording") as mesh:
        for case in CASES:
            handle = await mesh.start("ticket", case=case, id=case)
            await run_until_idle(mesh, worker)
            if await mesh.inbox.questions():
                answer, details = case.removeprefix("openai-"), {"by": "finance", "note": "a note"}
                inbox = mesh.inbox
                await (inbox.decline(case, **details) if answer == "decline" else inbox.answer(case, answer, **details))
                await run_until_idle(mesh, worker)
            # Tracebacks have the paths of the recording machine.
            records = [
                {name: value for name, value in one.items() if name != "detail"} for one in await handle.history()
            ]
            assert records[-1]["of"] == "save.0", records[-1]
            (folder / f"{case}.jsonl").write_text("".join(f"{json.dumps(one)}\n" for one in records))


if __name__ == "__main__":
    asyncio.run(record(Path(sys.argv[1])))
