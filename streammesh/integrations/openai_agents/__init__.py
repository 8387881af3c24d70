"""Runs agents of the OpenAI Agents SDK inside a workflow.

The SDK's loop is workflow code. Each model request, function tool call and session operation is a journaled step.
"""

from streammesh.integrations.llm.approvals import Approval
from streammesh.integrations.openai_agents.mesh_tools import as_tool
from streammesh.integrations.openai_agents.runner import run_agent

__all__ = ["Approval", "as_tool", "run_agent"]
