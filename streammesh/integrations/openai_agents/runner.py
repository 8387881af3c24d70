"""Runs the SDK's loop as workflow code, and resumes it after approvals."""

from __future__ import annotations

import asyncio
import dataclasses
import re
from collections.abc import Awaitable, Callable, Mapping
from datetime import timedelta
from typing import Any

import agents
from agents import Agent, RunConfig, Runner, RunResult, ToolApprovalItem
from agents.tracing.scope import Scope

from streammesh import Run, current_run
from streammesh.errors import ConfigError
from streammesh.integrations.llm.approvals import Approval, Approvers, message_for_model
from streammesh.integrations.llm.retries import ToolRetries
from streammesh.integrations.llm.versions import is_current
from streammesh.integrations.openai_agents.agent_run import AgentRun
from streammesh.integrations.openai_agents.clones import DurableClones
from streammesh.integrations.openai_agents.models import journaled_config
from streammesh.integrations.openai_agents.sessions import JournaledSession

_MAX_ARGUMENT_CHARS = 2500


async def run_agent(
    run: Run,
    agent: Agent[Any],
    input: str | list[agents.TResponseInputItem],
    *,
    approvals_to: str = "",
    approval_timeout: float | timedelta | None = None,
    approval_question: Callable[[Any, ToolApprovalItem], str | Awaitable[str | None] | None] | None = None,
    on_decision: Callable[[Any, ToolApprovalItem, Approval], object] | None = None,
    tool_retries: int | Mapping[str, int] = 0,
    **options: Any,
) -> RunResult:
    """Run ``agent`` durably in the workflow ``run``, and return the SDK's ``RunResult``.

    A tool call that needs approval becomes an inbox question with the label ``approvals_to``. It is rejected if it
    is declined, or not answered within ``approval_timeout``. The model receives the person's note.

    - ``approval_question(ctx, call)`` returns the question's text, or None for the default.
    - ``on_decision(ctx, call, approval)`` receives each `Approval` before the tool runs.
    - ``tool_retries``: how often a function tool or MCP call that raises is retried, as one number or by tool name.

    Both functions are workflow code, and may be async. The other options are those of ``Runner.run``.

    Raises `ConfigError` for a feature that cannot be journaled. OpenAI API errors and the SDK's common errors keep
    their types. Any other error of a model or session is raised as `StepFailed`.
    """
    if current_run() is not run:
        raise ConfigError("run_agent must be called from workflow code; use Runner.run in a task or a step")
    agent = DurableClones().of(agent)
    config = journaled_config(options.pop("run_config", None))
    if options.get("session") is not None:
        options["session"] = JournaledSession(options["session"])
    agent_run = AgentRun(ToolRetries(tool_retries))
    approvers = Approvers("reject", approvals_to, approval_timeout, approval_question, on_decision)
    is_current(run)
    next_input: Any = input
    section = re.sub(r"[^a-z0-9]+", "-", f"openai-{agent.name}".lower())[:64]
    with run.section(section, depends_on=options.get("context")), agent_run.entered(run):
        while True:
            result = await _run_traced(run, agent, next_input, config, options)
            if not result.interruptions:
                return result
            next_input = await _decide(run, approvers, result)
            # The state carries the context and its approvals.
            options.pop("context", None)


async def _run_traced(run: Run, agent: Agent[Any], input: Any, config: RunConfig, options: dict[str, Any]) -> RunResult:
    """Call ``Runner.run``, with a trace unless this is a replay, which would export the same spans again."""
    started: list[agents.Trace] = []

    # This is a step because the SDK's exporter starts a thread, which workflow code must not do.
    async def start_trace() -> None:
        if not config.tracing_disabled and agents.get_current_trace() is None:
            group, metadata = config.group_id or run.id, config.trace_metadata
            started.append(agents.trace(config.workflow_name, config.trace_id, group, metadata, tracing=config.tracing))
            started[0].start()

    await run.library_step("trace", start_trace, retry_key="trace")
    if not started:
        untraced = dataclasses.replace(
            config, tracing_disabled=config.tracing_disabled or not agents.get_current_trace()
        )
        return await Runner.run(agent, input, run_config=untraced, **options)
    Scope.set_current_trace(started[0])
    try:
        return await Runner.run(agent, input, run_config=config, **options)
    finally:
        Scope.set_current_trace(None)
        started[0].finish()


async def _decide(run: Run, approvers: Approvers, result: RunResult) -> agents.RunState[Any]:
    """Ask about each interrupted call, and return the state from which the agent continues."""
    calls = result.interruptions
    approvals = await asyncio.gather(
        *(approvers.decide(run, result.context_wrapper, call, _question(call)) for call in calls)
    )
    state = result.to_state()
    for call, approval in zip(calls, approvals, strict=True):
        message = message_for_model(approval)
        if not approval.approved:
            state.reject(call, rejection_message=message)
            continue
        state.approve(call)
        if message and call.call_id:
            AgentRun.current().notes[call.call_id] = message
    return state


def _question(call: ToolApprovalItem) -> str:
    arguments = call.arguments or "{}"
    if len(arguments) > _MAX_ARGUMENT_CHARS:
        arguments = f"{arguments[:_MAX_ARGUMENT_CHARS]}… ({len(arguments) - _MAX_ARGUMENT_CHARS} more characters)"
    return f"Allow {call.agent.name} to call {call.name}?\n{arguments}"
