"""Runs agents of the OpenAI Agents SDK inside a workflow.

The SDK's loop is workflow code. Each model request, function tool call and session operation is a journaled step.
"""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import functools
import json
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta
from typing import Any, cast

import agents
import httpx2
import openai
from agents import Agent, FunctionTool, Handoff, Model, ModelResponse, RunConfig, Runner, RunResult, ToolApprovalItem
from agents.agent_tool_state import consume_agent_tool_run_result, get_agent_tool_state_scope
from agents.memory import is_openai_responses_compaction_aware_session
from agents.sandbox import SandboxAgent
from agents.tool import invoke_function_tool
from agents.tool_context import ToolContext
from agents.tracing.scope import Scope
from pydantic import BaseModel, TypeAdapter

from streammesh import Run, current_run
from streammesh.errors import ConfigError, StepFailed

__all__ = ["run_agent"]

#: These run at the provider, so the journaled model response covers them.
_HOSTED_TOOLS = (
    agents.CodeInterpreterTool,
    agents.FileSearchTool,
    agents.HostedMCPTool,
    agents.ImageGenerationTool,
    agents.ToolSearchTool,
    agents.WebSearchTool,
)
_SDK_ERRORS = ("MaxTurnsExceeded", "ModelBehaviorError", "ModelRefusalError", "ToolTimeoutError", "UserError")
#: The response headers that retry policies read. Others, such as cookies, stay out of the journal.
_ERROR_HEADERS = ("retry-after", "retry-after-ms", "x-request-id", "x-should-retry")
#: Keeps a question below the 16 KiB limit of `Run.ask`, even if each character needs a JSON escape.
_MAX_ARGUMENT_CHARS = 2500
_RESPONSE = TypeAdapter(ModelResponse)


@dataclasses.dataclass(slots=True)
class _LatestRequest:
    """The latest model request of an agent run."""

    #: The paths of its attempts, until a tool is called.
    paths: list[str] = dataclasses.field(default_factory=list)
    answered: bool = False
    #: Returns its input as a string.
    key: Callable[[], str] = str


_latest_request: ContextVar[_LatestRequest] = ContextVar("latest_request")


async def run_agent(
    run: Run,
    agent: Agent[Any],
    input: str | list[agents.TResponseInputItem],
    *,
    approvals_to: str = "",
    approval_timeout: float | timedelta | None = None,
    **options: Any,
) -> RunResult:
    """Run ``agent`` durably in the workflow ``run``, and return the SDK's ``RunResult``.

    A tool call that needs approval becomes an inbox question with the label ``approvals_to``. It is rejected if there
    is no answer within ``approval_timeout``. The other options are those of ``Runner.run``.

    Raises `ConfigError` for a feature that cannot be journaled. OpenAI API errors and the SDK's common errors keep
    their types. Any other error of a model or session is raised as `StepFailed`.
    """
    if current_run() is not run:
        raise ConfigError("run_agent must be called from workflow code; use Runner.run in a task or a step")
    agent = _DurableClones().of(agent)
    config = _journaled_config(options.pop("run_config", None))
    if options.get("session") is not None:
        options["session"] = _Session(options["session"])
    next_input: Any = input
    section = re.sub(r"[^a-z0-9]+", "-", f"openai-{agent.name}".lower())[:64]
    with run.section(section, depends_on=options.get("context")), _blaming_the_request(run):
        while True:
            result = await _run_traced(run, agent, next_input, config, options)
            if not result.interruptions:
                return result
            next_input = state = result.to_state()
            # The state carries the context and its approvals.
            options.pop("context", None)
            await asyncio.gather(
                *(_ask_approval(run, state, call, approvals_to, approval_timeout) for call in result.interruptions)
            )


@contextmanager
def _blaming_the_request(run: Run) -> Iterator[None]:
    """Let a retry of the run repeat a request that failed or got an invalid answer, from its first attempt."""
    token = _latest_request.set(request := _LatestRequest())
    try:
        yield
    except Exception as error:
        invalid = isinstance(error, agents.ModelBehaviorError | agents.ModelRefusalError)
        failure = error if isinstance(error, StepFailed) else error.__cause__
        if failure.path in request.paths if isinstance(failure, StepFailed) else invalid:
            run.blame(error, *request.paths)
        raise
    finally:
        # The coroutines of a parked run may be closed in another context.
        with suppress(ValueError):
            _latest_request.reset(token)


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


async def _ask_approval(
    run: Run, state: agents.RunState[Any], call: ToolApprovalItem, to: str, timeout: float | timedelta | None
) -> None:
    arguments = call.arguments or "{}"
    if len(arguments) > _MAX_ARGUMENT_CHARS:
        arguments = f"{arguments[:_MAX_ARGUMENT_CHARS]}… ({len(arguments) - _MAX_ARGUMENT_CHARS} more characters)"
    question = f"Allow {call.agent.name} to call {call.name}?\n{arguments}"
    try:
        answer = await run.ask(question, options=["approve", "reject"], to=to, timeout=timeout)
    except TimeoutError:
        state.reject(call, rejection_message="The tool call was not approved in time.")
        return
    if answer == "approve":
        state.approve(call)
    else:
        state.reject(call)


def _unsupported(feature: str, fix: str = "call Runner.run in a task instead") -> ConfigError:
    return ConfigError(f"run_agent does not support {feature}; {fix}")


# -- steps and their errors


async def _step(
    name: str, function: Callable[[], Awaitable[Any]], fingerprint: Any = None, key: Callable[[], str] = str
) -> Any:
    run = current_run()
    if run is None:
        return await function()
    try:
        return await run.library_step(name, function, fingerprint=fingerprint, retry_key=key, error_data=_dump_error)
    except StepFailed as failure:
        if failure.data is None:
            raise
        raise _load_error(failure.data) from failure


def _dump_error(error: BaseException) -> dict[str, Any] | None:
    name = type(error).__name__
    if isinstance(error, openai.APIStatusError):
        headers = {header: value for header, value in error.response.headers.items() if header in _ERROR_HEADERS}
        return {
            "class": name,
            "message": error.message,
            "status": error.status_code,
            "headers": headers,
            "body": error.body,
        }
    if isinstance(error, openai.APIConnectionError):
        return {"class": name, "message": error.message, "timeout": isinstance(error, openai.APITimeoutError)}
    if name in _SDK_ERRORS and isinstance(error, agents.AgentsException):
        fields = {field: value for field, value in vars(error).items() if isinstance(value, str | int | float)}
        return {"class": name, "message": str(error), "fields": fields}
    return None


def _load_error(data: dict[str, Any]) -> Exception:
    """Rebuild an error from `_dump_error`. The original request is not journaled, so the error gets an empty one."""
    request = httpx2.Request("POST", "")
    if "status" in data:
        found = vars(openai).get(data["class"])
        kind = found if isinstance(found, type) and issubclass(found, openai.APIStatusError) else openai.APIStatusError
        response = httpx2.Response(data["status"], headers=data["headers"], request=request)
        error: Exception = kind.__new__(kind)
        openai.APIStatusError.__init__(cast(Any, error), data["message"], response=response, body=data["body"])
        return error
    if "timeout" in data:
        if data["timeout"]:
            return openai.APITimeoutError(request)
        return openai.APIConnectionError(message=data["message"], request=request)
    kind = getattr(agents, data["class"])
    error = kind.__new__(kind)
    agents.AgentsException.__init__(cast(Any, error), data["message"])
    vars(error).update(data["fields"])
    return error


# -- models and sessions


class _Proxy:
    """Forwards every attribute that it does not define, because the SDK also calls private hooks of models."""

    def __init__(self, wrapped: Any) -> None:
        self._wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_wrapped"), name)


@Model.register
class _Model(_Proxy):
    async def get_response(self, *args: Any, **kwargs: Any) -> ModelResponse:
        async def request() -> Any:
            response = await self._wrapped.get_response(*args, **kwargs)
            # Without exclude_unset, the next request would gain fields such as "status": null.
            return _RESPONSE.dump_python(response, mode="json", exclude_unset=True, by_alias=True, warnings=False)

        if (run := current_run()) is None:
            # The inner run of Agent.as_tool inherits the wrapped provider, and is already part of a step.
            return _RESPONSE.validate_python(await request())
        latest = _latest_request.get(_LatestRequest())
        if latest.answered:
            latest.paths, latest.answered = [], False
        # The SDK passes keywords.
        latest.key = functools.partial(
            repr, (kwargs.get("system_instructions"), copy.copy(kwargs.get("input", args[:2])))
        )
        try:
            response = await _step("model", request, key=latest.key)
        except Exception:
            latest.paths.append(run.last_path)
            raise
        latest.paths.append(run.last_path)
        latest.answered = True
        return _RESPONSE.validate_python(response)


@agents.ModelProvider.register
class _Provider(_Proxy):
    def get_model(self, model_name: str | None) -> Any:
        return _journaled_model(self._wrapped.get_model(model_name))


def _journaled_model(model: Any) -> Any:
    return model if model is None or isinstance(model, str | _Model) else _Model(model)


def _journaled_config(given: RunConfig | dict[str, Any] | None) -> RunConfig:
    config = given if isinstance(given, RunConfig) else RunConfig(**given or {})
    if config.sandbox is not None:
        raise _unsupported("RunConfig.sandbox")
    provider = cast(agents.ModelProvider, _Provider(config.model_provider))
    return dataclasses.replace(config, model=_journaled_model(config.model), model_provider=provider)


class _Session:
    """Makes each method of the ``Session`` protocol a step."""

    def __init__(self, session: Any) -> None:
        hosted = isinstance(session, agents.OpenAIConversationsSession)
        if hosted or is_openai_responses_compaction_aware_session(session):
            raise _unsupported(type(session).__name__, "use another session, or pass conversation_id")
        self.session_id = session.session_id
        self.session_settings = getattr(session, "session_settings", None)
        for name in ("get_items", "add_items", "pop_item", "clear_session"):
            setattr(self, name, self._journaled(f"session.{name}", getattr(session, name)))

    def _journaled(self, name: str, method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        @functools.wraps(method)  # the SDK inspects the signature
        async def call(*args: Any, **kwargs: Any) -> Any:
            return await _step(name, lambda: method(*args, **kwargs), key=lambda: repr((self.session_id, args, kwargs)))

        return call


# -- agents, handoffs and tools


class _DurableClones:
    """Copies each agent once, with journaled models and tools. Handoffs may form cycles."""

    def __init__(self) -> None:
        #: id of the original -> (original, copy). Holding the original keeps its id unique.
        self._copies: dict[int, tuple[Agent[Any], Agent[Any]]] = {}

    def of(self, agent: Agent[Any]) -> Agent[Any]:
        if id(agent) in self._copies:
            return self._copies[id(agent)][1]
        if not isinstance(agent, Agent) or isinstance(agent, SandboxAgent):  # type: ignore[redundant-expr]
            raise _unsupported(type(agent).__name__)
        if agent.mcp_servers:
            raise _unsupported(f"mcp_servers (agent {agent.name!r})", "use HostedMCPTool or a function tool")
        model = {"model": _journaled_model(agent.model)} if isinstance(agent.model, Model) else {}
        clone = agent.clone(tools=[_journaled_tool(tool, agent) for tool in agent.tools], handoffs=[], **model)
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


def _journaled_tool(tool: agents.Tool, agent: Agent[Any]) -> agents.Tool:
    if isinstance(tool, _HOSTED_TOOLS):
        return tool
    if not isinstance(tool, FunctionTool):
        raise _unsupported(f"{type(tool).__name__} (agent {agent.name!r})", "use a function tool")
    if tool.output_json_schema is not None:
        raise _unsupported(f"the output schema of tool {tool.name!r}", "remove the schema")
    if isinstance(tool.on_invoke_tool, _ToolCall):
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
        async def call() -> Any:
            output = await invoke_function_tool(function_tool=self._tool, context=context, arguments=arguments)
            assert context.tool_call is not None
            if consume_agent_tool_run_result(context.tool_call, scope_id=get_agent_tool_state_scope(context)):
                # The interrupted inner run exists only in this process.
                raise _unsupported(f"approvals inside Agent.as_tool ({self._tool.name!r})", "use a handoff")
            return _dump_output(output, context.tool_call)

        # A new answer would call the tool again. Some providers repeat call IDs, so the key is the conversation.
        latest = _latest_request.get(_LatestRequest())
        latest.paths = []
        output = await _step(f"tool.{self._tool.name}", call, [context.tool_call_id, arguments], latest.key)
        return output if isinstance(output, str) else json.loads(output["json"])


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
