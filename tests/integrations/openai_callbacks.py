"""One agent of the OpenAI Agents SDK for each row of the documented table of callbacks."""

from dataclasses import asdict, replace

import agents
from agents import GuardrailFunctionOutput, RunContextWrapper, ToolGuardrailFunctionOutput, function_tool

from streammesh import Agent, TaskContext
from streammesh.integrations.openai_agents import as_tool, run_agent
from tests.integrations.both_ways import State, effects, places, probe
from tests.integrations.openai_support import Provider, call, outputs, say, serialized

worker = Agent("tools")


@worker.capability("in-task")
async def in_task(ctx: TaskContext) -> int:
    places.add("task")
    effects.append("task")
    return ctx.attempt


@worker.capability("greet")
async def greet(customer: str) -> str:
    return f"hello {customer}"


def call_the_first_tool(request):
    effects.append(f"request {request['input']}")
    if "output" in request["input"][-1] or not request["tools"]:
        return [say(str(outputs(request)))]
    tool = request["tools"][0]
    return [call(tool["name"], f"c{len(request['input'])}", **dict.fromkeys(tool["parameters"]["properties"], "x"))]


def look() -> str:
    return "seen"


def fail() -> str:
    raise OSError


def probing(ctx: RunContextWrapper[State]) -> str:
    return probe(ctx.context, f"call {ctx.context.count}")


def returning(value):
    return lambda ctx, *_: probe(ctx.context, value)


async def on_event(self, ctx, *_):
    probe(ctx.context)


def hooks(base):
    return type("Hooks", (base,), {name: on_event for name in dir(base) if name.startswith("on_")})()


class ListSession:
    def __init__(self, state):
        self.session_id, self.items, self.state = "chat", [], state

    async def get_items(self, limit=None):
        return probe(self.state, self.items)

    async def add_items(self, items):
        self.items += probe(self.state, items)

    async def pop_item(self):
        return self.items.pop()

    async def clear_session(self):
        self.items.clear()


def agent(tool=None, **options):
    return agents.Agent("support", tools=[tool or function_tool(look)], **options)


def allow(data):
    return probe(data.context.context, ToolGuardrailFunctionOutput.allow())


PASS = returning(GuardrailFunctionOutput(None, False))
CONFIG = Provider(call_the_first_tool).config
HANDOFF = agents.handoff(
    agents.Agent("billing"), on_handoff=probing, input_filter=lambda data: probe(data.run_context.context, data)
)

AGENTS = {
    "Function tool": agent(function_tool(probing)),
    "Tool error function": agent(function_tool(fail, failure_error_function=returning("failed"))),
    "Callbacks inside `Agent.as_tool`": agent(
        agent(function_tool(probing), instructions=lambda ctx, _: probing(ctx)).as_tool("expert", "")
    ),
    "Session": agent(),
    "Mesh tool": agent(as_tool(in_task)),
    "Mesh tool binding": agent(as_tool(greet, bind={"customer": probing})),
    "Instructions": agent(instructions=lambda ctx, _: probing(ctx)),
    "Input and output guardrails": agent(
        input_guardrails=[agents.InputGuardrail(PASS)], output_guardrails=[agents.OutputGuardrail(PASS)]
    ),
    "Tool guardrails": agent(
        function_tool(
            look,
            tool_input_guardrails=[agents.ToolInputGuardrail(allow)],
            tool_output_guardrails=[agents.ToolOutputGuardrail(allow)],
        )
    ),
    "`is_enabled` and `needs_approval`": agent(
        function_tool(look, is_enabled=returning(True), needs_approval=returning(True))
    ),
    "`tool_use_behavior`": agent(tool_use_behavior=returning(agents.ToolsToFinalOutputResult(True, "enough"))),
    "Handoff callback and filter": agents.Agent("triage", handoffs=[HANDOFF]),
    "Model input filter": agent(),
    "Run and agent hooks": agent(hooks=hooks(agents.lifecycle.AgentHooksBase)),
    "Approval question and decision": agent(function_tool(look, needs_approval=True)),
}
OPTIONS = {
    "Model input filter": {
        "run_config": replace(CONFIG, call_model_input_filter=lambda data: probe(data.context, data.model_data))
    },
    "Run and agent hooks": {"hooks": hooks(agents.lifecycle.RunHooksBase)},
    "Approval question and decision": {"approval_question": returning("May I?"), "on_decision": returning(None)},
}


def workflow_for(callback):
    async def flow(run):
        state = State()
        options = {"run_config": CONFIG, "context": state, **OPTIONS.get(callback, {})}
        options |= {"session": ListSession(state)} if callback == "Session" else {}
        results = [await run_agent(run, AGENTS[callback], text, **options) for text in ("Help", "Thanks")]
        return {"results": [*map(serialized, results)], "state": asdict(state)}

    return flow
