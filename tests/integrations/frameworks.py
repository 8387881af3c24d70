"""One interface to all LLM adapters, for the behavior that they share.

``flow(turns, tools, …)`` returns a workflow. Its model makes the tool calls of each turn, and then answers.
"""

import os
import sys
from dataclasses import asdict
from functools import partial
from importlib import import_module
from pathlib import Path

import pytest

from tests.integrations.both_ways import State

MCP_SERVER = str(Path(__file__).with_name("mcp_stock_server.py"))


class PydanticAI:
    denial, notes_in_history = "deny", ("deny", "decline")

    def __init__(self):
        self._apps = import_module("tests.integrations.pydantic_ai_apps")
        self.as_tool = import_module("streammesh.integrations.pydantic_ai").as_tool
        self.Context = self._apps.RunContext

    def state(self, ctx):
        return ctx.deps

    def tool(self, function, approval=False):
        return self._apps.pydantic_ai.Tool(function, requires_approval=approval)

    def mcp_server(self, log):
        from fastmcp.client.transports import StdioTransport
        from pydantic_ai.mcp import MCPToolset

        # With this process's environment, the server is forked instead of importing the SDK each time.
        transport = StdioTransport(sys.executable, [MCP_SERVER, str(log)], env=dict(os.environ), keep_alive=False)
        return MCPToolset(transport, id="stock", init_timeout=60)

    def flow(self, turns, tools, *, servers=(), tool_retries=0, on_request=str, **approvals):
        apps = self._apps
        model = apps.scripted(*turns, on_request=lambda messages, _: on_request(len(messages)))
        capabilities = [apps.ask_people(**approvals), apps.MeshDurability(tool_retries=tool_retries)]
        llm = apps.pydantic_ai.Agent(model, name="support", tools=tools, toolsets=servers, capabilities=capabilities)

        async def flow(run):
            state = State()
            return apps.serialized(await llm.run("Help", deps=state)) | {"state": asdict(state)}

        return flow


class OpenAIAgents:
    denial, notes_in_history = "reject", ("deny", "decline")

    def __init__(self):
        self._kit = import_module("tests.integrations.openai_support")
        self.as_tool = import_module("streammesh.integrations.openai_agents").as_tool
        self.Context = self._kit.agents.RunContextWrapper

    def state(self, ctx):
        return ctx.context

    def tool(self, function, approval=False):
        return self._kit.agents.function_tool(function, needs_approval=approval)

    def mcp_server(self, log, **options):
        from agents.mcp import MCPServerStdio

        command = {"command": sys.executable, "args": [MCP_SERVER, str(log)], "env": dict(os.environ)}
        return MCPServerStdio(command, cache_tools_list=True, client_session_timeout_seconds=60, **options)

    def flow(self, turns, tools, *, servers=(), on_request=str, question=None, timeout=None, **options):
        kit = self._kit

        def respond(request):
            on_request(len(request["input"]))
            turn = len({item["call_id"].partition("-")[0] for item in request["input"] if "call_id" in item})
            if turn == len(turns):
                return [kit.say(" | ".join(map(str, kit.outputs(request))))]
            return [kit.call(name, f"{turn}-{n}", **arguments) for n, (name, arguments) in enumerate(turns[turn])]

        llm = kit.agents.Agent("support", tools=tools, mcp_servers=[*servers])
        options |= {"approval_question": question, "approval_timeout": timeout}
        config = kit.Provider(respond).config

        async def flow(run):
            state = State()
            result = await kit.run_agent(run, llm, "Help", context=state, run_config=config, **options)
            return kit.serialized(result) | {"state": asdict(state)}

        return flow


class LangGraph:
    """`run_graph` has no options for tools, so `langgraph_support` builds each one from LangGraph's own features."""

    denial, notes_in_history = "deny", ("approve", "deny", "decline")

    def __init__(self):
        self._kit = import_module("tests.integrations.langgraph_support")
        self.as_tool, self.tool = self._kit.mesh_tool, self._kit.local_tool
        self.Context = self._kit.ToolRuntime[State]

    def state(self, ctx):
        return ctx.context

    def mcp_server(self, log):
        pytest.skip("not applicable: a graph gets MCP tools from another package, as ordinary tools")

    def flow(self, turns, tools, *, tool_retries=0, on_request=str, **approvals):
        kit = self._kit
        graph = kit.chat_graph(kit.Scripted(turns=turns, on_request=on_request), tools, tool_retries)

        async def flow(run):
            state, input = State(), {"messages": [("user", "Help")]}
            decide = partial(kit.decide, run, state, **approvals)
            messages = (await kit.run_graph(run, graph, input, context=state, on_interrupt=decide))["messages"]
            dumped = [message.model_dump(mode="json") for message in messages]
            return {"output": messages[-1].content, "messages": dumped, "state": asdict(state)}

        return flow


FRAMEWORKS = {"pydantic_ai": PydanticAI, "openai_agents": OpenAIAgents, "langgraph": LangGraph}
