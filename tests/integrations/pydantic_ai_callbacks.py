"""One Pydantic AI agent for each row of the documented table of callbacks."""

from dataclasses import asdict

import pydantic_ai
from pydantic_ai import FunctionToolset, RunContext, TextOutput, Tool
from pydantic_ai.capabilities import Hooks, ProcessHistory
from pydantic_ai.models.test import TestModel
from pydantic_ai.toolsets import DynamicToolset

from streammesh import Agent, TaskContext, current_run
from streammesh.integrations.pydantic_ai import MeshDurability, as_tool, ask_people
from tests.integrations.both_ways import State, effects, places, probe
from tests.integrations.pydantic_ai_apps import serialized

worker = Agent("tools")


@worker.capability("in-task")
async def in_task(ctx: TaskContext) -> int:
    places.add("task")
    effects.append("task")
    return ctx.attempt


@worker.capability("greet")
async def greet(customer: str) -> str:
    return f"hello {customer}"


def look() -> str:
    return "seen"


def probing(ctx: RunContext[State]) -> str:
    return probe(ctx.deps, f"call {ctx.deps.count}")


def probing_text(ctx: RunContext[State], text: str) -> str:
    return probe(ctx.deps, text.upper())


async def using_the_run(ctx: RunContext[State]) -> str:
    return probe(ctx.deps, await current_run().step(look))


async def handing_off(ctx: RunContext[State]) -> str:
    ctx.deps.count += 10
    return probe(ctx.deps, (await expert.run("Why?", usage=ctx.usage)).output)


async def on_events(ctx, events):
    async for _ in events:
        probe(ctx.deps)


def history(ctx: RunContext[State], messages):
    return probe(ctx.deps, messages)


def agent(*capabilities, name="support", tools=(look,), handler=None, **options):
    capabilities = [*capabilities, MeshDurability(event_stream_handler=handler)]
    return pydantic_ai.Agent(TestModel(), name=name, tools=tools, capabilities=capabilities, **options)


def decorated(decorator, function):
    llm = agent()
    getattr(llm, decorator)(function)
    return llm


expert = agent(name="expert")

AGENTS = {
    "Tool": lambda: agent(tools=[probing]),
    "Argument validator": lambda: agent(tools=[Tool(look, args_validator=lambda ctx: probe(ctx.deps))]),
    "Dynamic toolset": lambda: agent(
        tools=[], toolsets=[DynamicToolset(lambda ctx: probe(ctx.deps, FunctionToolset([look])), id="dynamic")]
    ),
    "Output function": lambda: agent(output_type=probing),
    "Text output function": lambda: agent(output_type=TextOutput(probing_text)),
    "Event stream handler": lambda: agent(handler=on_events),
    "Mesh tool": lambda: agent(tools=[as_tool(in_task)]),
    "Mesh tool binding": lambda: agent(tools=[as_tool(greet, bind={"customer": probing})]),
    "Tool with `durable=False`": lambda: agent(tools=[Tool(handing_off, durable=False)]),
    "Output function that uses the run": lambda: agent(output_type=using_the_run),
    "Output function that runs a durable agent": lambda: agent(output_type=handing_off),
    "Output validator": lambda: decorated("output_validator", probing_text),
    "Instructions": lambda: agent(instructions=probing),
    "System prompt": lambda: decorated("system_prompt", probing),
    "Model settings function": lambda: agent(model_settings=lambda ctx: probe(ctx.deps, {"seed": 1})),
    "Tool `prepare` function": lambda: agent(tools=[Tool(look, prepare=lambda ctx, tool: probe(ctx.deps, tool))]),
    "History processor": lambda: agent(ProcessHistory(history)),
    "Hooks": lambda: agent(
        Hooks(
            before_run=lambda ctx: probe(ctx.deps),
            after_model_request=lambda ctx, response, **_: probe(ctx.deps, response),
            before_tool_execute=lambda ctx, args, **_: probe(ctx.deps, args),
            after_tool_execute=lambda ctx, result, **_: probe(ctx.deps, result),
            after_run=lambda ctx, result: probe(ctx.deps, result),
        )
    ),
    "Approval question and decision": lambda: agent(
        ask_people(question=lambda ctx, _: probing(ctx), on_decision=lambda ctx, *_: probing(ctx)),
        tools=[Tool(look, requires_approval=True)],
    ),
}


def workflow_for(callback):
    llm = AGENTS[callback]()

    async def flow(run):
        state = State()
        first = await llm.run("Help", deps=state)
        second = await llm.run("Thanks", deps=state, message_history=first.all_messages())
        return {"results": [serialized(first), serialized(second)], "state": asdict(state)}

    return flow
