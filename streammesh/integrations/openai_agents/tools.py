"""Makes each call of a function tool a step."""

from __future__ import annotations

import copy
import dataclasses
import functools
import json
from collections.abc import Awaitable
from typing import Any

import agents
from agents import Agent, FunctionTool
from agents.agent_tool_state import consume_agent_tool_run_result, get_agent_tool_state_scope
from agents.tool import (
    invoke_function_tool,
    maybe_invoke_function_tool_failure_error_function,
    set_function_tool_failure_error_function,
)
from agents.tool_context import ToolContext
from agents.usage import deserialize_usage, serialize_usage
from pydantic import BaseModel

from streammesh import Reject, current_run
from streammesh.errors import StepFailed
from streammesh.integrations.llm.retries import with_retries
from streammesh.integrations.llm.step_records import unwrapped, usage_fields, wrapped
from streammesh.integrations.openai_agents.agent_run import AgentRun
from streammesh.integrations.openai_agents.errors import original_errors, unsupported
from streammesh.integrations.openai_agents.mesh_tools import MESH_TOOL
from streammesh.integrations.openai_agents.steps import step

#: These run at the provider, so the journaled model response covers them.
_HOSTED_TOOLS = (
    agents.CodeInterpreterTool,
    agents.FileSearchTool,
    agents.HostedMCPTool,
    agents.ImageGenerationTool,
    agents.ToolSearchTool,
    agents.WebSearchTool,
)


def journaled_tool(tool: agents.Tool, agent: Agent[Any]) -> agents.Tool:
    """Return a copy of an agent's tool whose calls are steps. Raises ConfigError."""
    if isinstance(tool, _HOSTED_TOOLS):
        return tool
    if not isinstance(tool, FunctionTool):
        raise unsupported(f"{type(tool).__name__} (agent {agent.name!r})", "use a function tool")
    if tool.output_json_schema is not None:
        raise unsupported(f"the output schema of tool {tool.name!r}", "remove the schema")
    if isinstance(tool.on_invoke_tool, _ToolCall) or hasattr(tool, MESH_TOOL):
        return tool
    clone = copy.copy(tool)
    # The timeout applies inside the step, so that a replay sees its outcome.
    clone.on_invoke_tool, clone.timeout_seconds = _ToolCall(tool), None
    if callable(tool.needs_approval):
        clone.needs_approval = functools.partial(_needs_approval, tool)
    return clone


async def _needs_approval(tool: Any, context: Any, arguments: dict[str, Any], call_id: str) -> bool:
    # The SDK requires approval if validation would change the arguments that the predicate sees, such as "900" to 900.
    # It skips that check for a wrapped tool.
    prepare = getattr(tool.on_invoke_tool, "prepare_arguments", None)
    prepared = prepare and prepare(json.dumps(arguments), tool.name)
    if prepared is not None and not prepared.unchanged:
        return True
    needed = tool.needs_approval(context, arguments, call_id)
    return bool(await needed if isinstance(needed, Awaitable) else needed)


class _ToolCall:
    """Calls a function tool in a step."""

    def __init__(self, tool: FunctionTool) -> None:
        self._tool = tool

    async def __call__(self, context: ToolContext[Any], arguments: str) -> Any:
        if (run := current_run()) is None:
            return await invoke_function_tool(function_tool=self._tool, context=context, arguments=arguments)
        agent_run = AgentRun.current()
        # A new answer would call the tool again.
        agent_run.paths = []
        retries = agent_run.tool_retries.of(self._tool.name)
        with original_errors():
            output = await with_retries(
                run, lambda number: _Attempt(self._tool, context, arguments, number < retries).output(), []
            )
        return output if isinstance(output, str) else json.loads(output["json"])


class _Attempt:
    """One attempt of a tool call. The tool gets its own usage, so that the increase can be journaled."""

    def __init__(self, tool: FunctionTool, context: ToolContext[Any], arguments: str, may_retry: bool) -> None:
        self._tool, self._context, self._arguments, self._may_retry = tool, context, arguments, may_retry
        #: The fields that the step records besides its result or error.
        self._fields: dict[str, Any] = {}

    async def output(self) -> Any:
        """Run the step, and return the tool's output as it is journaled. Raises StepFailed."""
        context, name, fields = self._context, self._tool.name, dict[str, Any]()
        try:
            recorded = await step(
                f"tool.{name}",
                self._execute,
                lambda _: self._fields,
                fingerprint=[context.tool_call_id, self._arguments],
                # Some providers repeat call IDs, so the key is the conversation.
                retry_key=AgentRun.current().key,
                shown_input=lambda: {"tool": name, "arguments": self._arguments},
                state=context.context,
            )
            output, fields = unwrapped(recorded)
            return output
        except StepFailed as failure:
            fields = failure.data or {}
            raise
        finally:
            if "usage" in fields:
                context.usage.add(deserialize_usage(fields["usage"]))

    async def _execute(self) -> Any:
        context, tool = copy.copy(self._context), self._tool
        entries = [*context.usage.request_usage_entries]
        before = serialize_usage(dataclasses.replace(context.usage, request_usage_entries=[]))
        context.usage = dataclasses.replace(context.usage, request_usage_entries=[*entries])
        if self._may_retry:
            tool = set_function_tool_failure_error_function(copy.copy(tool), self._on_error)
        try:
            output = await invoke_function_tool(function_tool=tool, context=context, arguments=self._arguments)
        except Exception as error:
            self._fields |= {"again": True} if self._may_retry and _is_retryable(error) else {}
            raise
        finally:
            del context.usage.request_usage_entries[: len(entries)]
            if (after := serialize_usage(context.usage)) != before:
                self._fields |= usage_fields(_increase(before, after))
        assert context.tool_call is not None
        if consume_agent_tool_run_result(context.tool_call, scope_id=get_agent_tool_state_scope(context)):
            # The interrupted inner run exists only in this process.
            raise unsupported(f"approvals inside Agent.as_tool ({tool.name!r})", "use a handoff")
        return wrapped(_dump_output(output, context.tool_call), self._fields)

    async def _on_error(self, context: Any, error: Exception) -> str | None:
        """Return None to fail the step. The model hears of an error only if no attempt follows."""
        if _is_retryable(error):
            return None
        return await maybe_invoke_function_tool_failure_error_function(
            function_tool=self._tool, context=context, error=error
        )


def _is_retryable(error: Exception) -> bool:
    return isinstance(error, agents.ToolTimeoutError) or not isinstance(error, agents.AgentsException | Reject)


def _increase(before: Any, after: Any) -> Any:
    """Subtract one serialized usage from another."""
    if not before:
        return after
    if isinstance(after, dict):
        return {name: _increase(before.get(name), value) for name, value in after.items()}
    return [*map(_increase, before, after)] if isinstance(after, list) else after - before


def _dump_output(output: Any, call: Any) -> str | dict[str, str]:
    """Convert a tool's result to a journal value from which the SDK builds the same model input."""
    text = agents.ItemHelpers.tool_call_output_item(call, output)["output"]
    if not isinstance(text, str):
        # The SDK also accepts text, image and file outputs as dicts.
        return {"json": json.dumps(output, default=BaseModel.model_dump)}
    try:
        encoded = json.dumps(output)
    except (TypeError, ValueError):
        return text
    return {"json": encoded} if not isinstance(output, str) and str(json.loads(encoded)) == text else text
