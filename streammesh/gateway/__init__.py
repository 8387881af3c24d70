"""Serves the capabilities and workflows of a mesh to outside callers, over HTTP, MCP and A2A."""

from streammesh.gateway.application import Gateway
from streammesh.gateway.callers import Caller
from streammesh.gateway.oauth import OAuth
from streammesh.gateway.outbound import declare_a2a_agent, declare_mcp_tool

__all__ = ["Caller", "Gateway", "OAuth", "declare_a2a_agent", "declare_mcp_tool"]
