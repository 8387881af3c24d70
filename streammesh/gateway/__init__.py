"""Serves the capabilities and workflows of a mesh to outside callers, over HTTP, MCP and A2A."""

from streammesh.gateway.application import Gateway
from streammesh.gateway.callers import Caller

__all__ = ["Caller", "Gateway"]
