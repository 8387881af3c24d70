"""Copies agents, with journaled models, tools and MCP servers."""

from __future__ import annotations

import copy
from typing import Any

import agents
from agents import Agent, Handoff, Model
from agents.sandbox import SandboxAgent

from streammesh.integrations.openai_agents.errors import unsupported
from streammesh.integrations.openai_agents.mcp_servers import JournaledServer
from streammesh.integrations.openai_agents.models import journaled_model
from streammesh.integrations.openai_agents.tools import journaled_tool


class DurableClones:
    """Copies each agent once, with journaled models and tools. Handoffs may form cycles."""

    def __init__(self) -> None:
        #: id of the original -> (original, copy). Holding the original keeps its id unique.
        self._copies: dict[int, tuple[Agent[Any], Agent[Any]]] = {}

    def of(self, agent: Agent[Any]) -> Agent[Any]:
        """Return the copy of an agent. Raises ConfigError."""
        if id(agent) in self._copies:
            return self._copies[id(agent)][1]
        if not isinstance(agent, Agent) or isinstance(agent, SandboxAgent):  # type: ignore[redundant-expr]
            raise unsupported(type(agent).__name__)
        model = {"model": journaled_model(agent.model)} if isinstance(agent.model, Model) else {}
        clone = agent.clone(tools=[journaled_tool(tool, agent) for tool in agent.tools], handoffs=[], **model)
        clone.mcp_servers = [JournaledServer.of(server) for server in agent.mcp_servers]
        self._copies[id(agent)], self._copies[id(clone)] = (agent, clone), (clone, clone)
        clone.handoffs = [self._handoff(to) if isinstance(to, Handoff) else self.of(to) for to in agent.handoffs]
        return clone

    def _handoff(self, handoff: Handoff[Any, Any]) -> Handoff[Any, Any]:
        # A Handoff reveals its target only when it is invoked.
        async def invoke(context: agents.RunContextWrapper[Any], arguments: str) -> Agent[Any]:
            return self.of(await handoff.on_invoke_handoff(context, arguments))

        clone = copy.copy(handoff)
        clone.on_invoke_handoff = invoke
        return clone
