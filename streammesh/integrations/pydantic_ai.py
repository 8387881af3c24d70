"""Runs Pydantic AI agents durably: the agent's loop is workflow code, and each model request and tool call is a step.

    support = pydantic_ai.Agent("openai:gpt-5", name="support", capabilities=[MeshDurability()])

Section names, step names and error data are stored in journals, so they must not change.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import re
import typing
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Executor
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, ClassVar

from pydantic import JsonValue
from pydantic_ai import Agent, AgentRunResult, RunContext, Tool, durable_exec, exceptions
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.capabilities import HandleDeferredToolCalls, WrapRunHandler

# This codec is private. A test round-trips every error class through it, so a release that moves it fails that test.
from pydantic_ai.durable_exec._model_error_codec import decode_model_error, encode_model_error
from pydantic_ai.external_events import ExternalEventError, ExternalEventWaiter
from pydantic_ai.messages import (
    AgentStreamEvent,
    ModelResponse,
    PartDeltaEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
    ToolCallPart,
)
from pydantic_ai.models import Model
from pydantic_ai.tools import DeferredToolRequests, DeferredToolResults, ToolDenied

from streammesh import Run, TaskContext, current_run, injected
from streammesh.errors import ConfigError, PayloadError, StepFailed

__all__ = ["MeshDurability", "as_tool", "ask_people"]

FIRST_RETRY_DELAY_S, MAX_RETRY_DELAY_S = 0.5, 300.0
#: Keeps an approval question below the size limit of `Run.ask`.
MAX_SHOWN_ARGUMENT_CHARS = 3000

#: The errors, other than model errors, that are raised again with their class and message. Subclasses come first.
_REBUILT_ERRORS = (
    exceptions.ContentFilterError,
    exceptions.UnexpectedModelBehavior,
    exceptions.UsageLimitExceeded,
    exceptions.UserError,
)
#: The response headers that help with retries and support requests. Others, such as cookies, stay out of the journal.
_ERROR_HEADER = re.compile(r"retry|rate-?limit|request-?id")
#: The run of the current step, for emitting tokens.
_run_of_step: ContextVar[Run | None] = ContextVar("run_of_step", default=None)
#: The paths of the current agent run's model requests since its last tool call, with their permits.
_latest_requests: ContextVar[list[str]] = ContextVar("latest_requests")


class MeshDurability(durable_exec.BaseDurabilityCapability[Any]):
    """A capability that makes a named agent durable inside a workflow. Outside a workflow, nothing is journaled.

    - ``retries``: how many times a failed model request is retried, after a durable backoff.
    - ``stream``: emit the model's text to the run's stream as it arrives.
    - ``permit``: a mesh capability without parameters that is called before each model request. Give it a rate limit.
    - ``models``, ``event_stream_handler``, ``name``: as in Pydantic AI's other durability capabilities.
    """

    engine_spec: ClassVar = durable_exec.DurabilityEngineSpec(
        engine_name="streammesh",
        durable_unit_noun="step",
        durable_container_noun="workflow",
        codec=durable_exec.JSON_CODEC,
        thread_wakeable_loop=False,
        # Workflow code cannot open connections, so each step connects to its MCP server itself.
        toolset_lifecycles={"function": "enter-always", "mcp": "enter-outside-durable", "dynamic": "enter-never"},
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
    )

    def __init__(
        self,
        *,
        retries: int = 3,
        stream: bool = False,
        permit: str | Callable[..., Any] | None = None,
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[Any] | None = None,
        name: str | None = None,
    ) -> None:
        if type(retries) is not int or retries < 0:
            raise ConfigError(f"MeshDurability: retries must be an integer of 0 or more, got {retries!r:.80}")
        handler = partial(_emit_text, event_stream_handler) if stream else event_stream_handler
        super().__init__(models=models, event_stream_handler=handler, name=name)
        self.retries, self.permit = retries, permit
        self.handles_events = event_stream_handler is not None

    @property
    def in_durable_context(self) -> bool:
        return current_run() is not None

    def get_durable_operation_backend(self) -> _Backend:
        return _Backend(self)

    def get_default_run_id(self) -> str | None:
        if (run := current_run()) is None:
            return None
        with _section(run, self.name):
            return str(run.uuid())

    def get_default_conversation_id(self, run_id: str) -> str | None:
        return durable_exec.conversation_id_from_run_id(run_id) if self.in_durable_context else None

    def get_run_clock(self) -> Callable[[], datetime] | None:
        return _now if self.in_durable_context else None

    async def durable_sleep(self, seconds: float) -> None:
        # In a workflow, this is a durable timer.
        await asyncio.sleep(max(seconds, 0))

    def external_event_waiter(self) -> ExternalEventWaiter:
        return _EventWaiter()

    async def wrap_run(self, ctx: RunContext[Any], *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        if (run := current_run()) is None:
            return await super().wrap_run(ctx, handler=handler)
        # With an executor, plain `def` callbacks go through the loop, and the section runs them inline.
        with (
            _section(run, self.name, ctx.deps),
            Agent.using_thread_executor(Executor()),
            durable_exec.replay_scope(),
            _blaming_invalid_answers(run),
        ):
            return await super().wrap_run(ctx, handler=handler)


def ask_people(*, to: str = "", timeout: float | timedelta | None = None) -> HandleDeferredToolCalls[Any]:
    """Return a capability that puts each tool approval into the inbox, with the options "approve" and "deny".

    ``to`` and ``timeout`` are those of `Run.ask`. A call that is not answered in time is denied. Outside a workflow,
    the approvals are left to the agent's caller.
    """

    async def decide(run: Run, call: ToolCallPart, arguments: dict[str, Any]) -> bool | ToolDenied:
        shown = json.dumps(arguments, ensure_ascii=False)
        if (hidden := len(shown) - MAX_SHOWN_ARGUMENT_CHARS) > 0:
            shown = f"{shown[:MAX_SHOWN_ARGUMENT_CHARS]}… ({hidden} more characters are not shown)"
        try:
            question = f"Allow the tool call {call.tool_name} {shown}?"
            return bool(await run.ask(question, options=["approve", "deny"], to=to, timeout=timeout) == "approve")
        except TimeoutError:
            return ToolDenied("The tool call was not approved in time.")

    async def handle(ctx: RunContext[Any], requests: DeferredToolRequests) -> DeferredToolResults | None:
        if (run := current_run()) is None or not requests.approvals:
            return None
        calls, validated = requests.approvals, requests.validated_args
        answers = await asyncio.gather(
            *(decide(run, call, validated.get(call.tool_call_id) or call.args_as_dict()) for call in calls)
        )
        return requests.build_results(approvals=dict(zip((call.tool_call_id for call in calls), answers, strict=True)))

    return HandleDeferredToolCalls(handler=handle)


def as_tool(capability: Callable[..., Any], **options: Any) -> Tool[Any]:
    """Return a tool that runs a mesh capability with `Run.call`, on any agent and under the capability's limits.

    ``capability`` is a function declared with ``@agent.capability`` or `remote_capability`. The model sees its name,
    docstring and payload parameters. ``options``, such as ``requires_approval``, are passed to ``Tool``.
    """
    if not hasattr(capability, "with_options"):
        raise ConfigError(
            f"as_tool takes a function declared with @agent.capability or @remote_capability, got {capability!r:.80}"
        )

    async def call(**fields: Any) -> Any:
        if (run := current_run()) is None:
            raise exceptions.UserError(
                f"the tool {call.__name__} was called outside a workflow, but a tool made by as_tool() works only in a "
                "workflow; run the Pydantic AI agent from an @agent.workflow function"
            )
        _latest_requests.get([]).clear()
        return await run.call(typing.cast(Any, capability), **fields)

    hints = typing.get_type_hints(capability, include_extras=True)
    parameters = [
        parameter.replace(kind=parameter.KEYWORD_ONLY, annotation=hints.get(name, Any))
        for name, parameter in inspect.signature(capability).parameters.items()
        if TaskContext not in (hints.get(name), *typing.get_args(hints.get(name)))
        and parameter.default is not injected
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]
    call.__name__ = call.__qualname__ = capability.__name__
    call.__doc__ = capability.__doc__
    call.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    call.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    # The task is the journaled step, so the tool itself is workflow code.
    return Tool(call, takes_ctx=False, durable=False, **options)


class _Backend(durable_exec.JournalCallableOperationBackend[dict[str, Any]]):
    """Runs each operation of an agent as a library step."""

    def __init__(self, durability: MeshDurability) -> None:
        config = durable_exec.RoleBasedOperationConfig[dict[str, Any]](model={}, event={}, capability={}, tool={})
        super().__init__(agent_name=durability.name, default_model_id=durability.default_model_id, config=config)
        self._durability = durability

    async def execute(
        self,
        *,
        operation_id: durable_exec.DurableOperationId,
        name: str,
        body: Callable[[], Awaitable[object]],
        cache_key: tuple[object, ...],
        config: dict[str, Any],
    ) -> object:
        durability = self._durability
        if (run := current_run()) is None:
            return await body()
        if isinstance(operation_id, durable_exec.EventStreamHandlerId) and not durability.handles_events:
            # Only `_emit_text` is listening, and it needs no events from outside a model request.
            return None
        # Without the toolset in its name, a tool can move to another toolset while runs are open.
        name = re.sub(r"^.*?\.call_tool:", "tool.", name.removeprefix(f"{durability.name}__"))
        key = partial(_retry_key, cache_key)
        with _section(run, durability.name):
            if isinstance(operation_id, durable_exec.ModelRequestId):
                return await self._request(run, name, body, key)
            if isinstance(operation_id, durable_exec.ToolsetCallToolId):
                _latest_requests.get([]).clear()
            try:
                return await _step(run, name, body, key)
            except StepFailed as failure:
                _raise_original(failure)
                raise

    async def _request(
        self, run: Run, name: str, body: Callable[[], Awaitable[object]], key: Callable[[], str]
    ) -> object:
        """Make a model request. Each attempt is a separate step, so the run can park between attempts."""
        durability = self._durability
        attempt, paths = 0, list[str]()
        while True:
            if durability.permit is not None:
                await run.call(typing.cast(Any, durability.permit))
                paths.append(run.last_path)
            try:
                response = await _step(run, name, body, key)
                _latest_requests.get([]).extend([*paths, run.last_path])
                return response
            except StepFailed as failure:
                paths.append(failure.path)
                data = failure.data or {}
                if attempt >= durability.retries or not data.get("retryable"):
                    # A retry of the run starts again with the first attempt.
                    run.blame(failure, *paths)
                    _raise_original(failure)
                    raise
            await run.sleep(data["retry_after"] or min(MAX_RETRY_DELAY_S, FIRST_RETRY_DELAY_S * 2 ** min(attempt, 20)))
            attempt += 1


class _EventWaiter(ExternalEventWaiter):
    """Waits for a signal. The resume token is ``<run ID>/<signal name>``."""

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[JsonValue]], timeout: timedelta | None
    ) -> JsonValue:
        if (run := current_run()) is None:
            raise exceptions.UserError(
                f"cannot wait for the external event {name!r} here: only workflow code can wait for an external event, "
                "and tools run as steps, outside workflow code; move the wait into the workflow"
            )
        signal = f"event-{run.uuid().hex}"

        async def hand_over() -> JsonValue:
            with durable_exec.durable_unit_scope():
                return await ask(f"{run.id}/{signal}")

        answer = await _step(run, "external_event", hand_over)
        try:
            return typing.cast(JsonValue, await run.signal(signal, timeout) if answer is None else answer)
        except TimeoutError:
            raise ExternalEventError(f"the external event {name!r} did not arrive within {timeout}") from None


@contextmanager
def _blaming_invalid_answers(run: Run) -> Iterator[None]:
    """Let a retry of the run ask the model again if the framework rejects its answers.

    A request that led to a tool call keeps its answer, because a new answer would call the tool again.
    """
    token = _latest_requests.set(paths := list[str]())
    try:
        yield
    except exceptions.UnexpectedModelBehavior as error:
        if not isinstance(error.__cause__, StepFailed):
            run.blame(error, *paths)
        raise
    finally:
        # The coroutines of a parked run may be closed in another context.
        with suppress(ValueError):
            _latest_requests.reset(token)


def _section(run: Run, agent_name: str, deps: object = None) -> AbstractContextManager[None]:
    name = re.sub(r"[^A-Za-z0-9_.-]+", "-", agent_name)
    # Names that look like the path of an asyncio task are reserved.
    name = name if re.match(r"(?!c[\d.]*$)[A-Za-z_]", name) else f"_{name}"
    return run.section(name[:64], inline_threads=True, depends_on=deps)


def _now() -> datetime:
    run = current_run()
    return datetime.now(UTC) if run is None else run.now()


def _retry_key(inputs: tuple[object, ...]) -> str:
    """Identify an operation by its place in a conversation, using only values that a replay repeats."""
    ctx = next((item for item in inputs if isinstance(item, RunContext)), None)
    if ctx is None:
        return ""
    # A response keeps its recorded timestamp, so that stands for the whole conversation before it.
    latest = [
        message.timestamp.isoformat()
        if isinstance(message, ModelResponse)
        else (message.instructions, [getattr(part, "content", None) for part in message.parts])
        for message in ctx.messages[-2:]
    ]
    return repr((ctx.prompt, ctx.tool_call_id, latest))


async def _step(
    run: Run, name: str, body: Callable[[], Awaitable[object]], key: str | Callable[[], str] = ""
) -> object:
    executed = False

    async def execute() -> object:
        nonlocal executed
        executed = True
        _run_of_step.set(run)
        return await body()

    # The framework's context variables hold objects of the workflow's event loop, which a step must not touch.
    try:
        result = await run.library_step(name, execute, retry_key=key, error_data=_error_data, inherit_context=False)
    except StepFailed:
        durable_exec.record_durable_unit(executed=executed)
        raise
    # This keeps replayed work out of the framework's traces and metrics.
    durable_exec.record_durable_unit(executed=executed)
    return result


async def _emit_text(
    handler: EventStreamHandler[Any] | None, ctx: RunContext[Any], events: AsyncIterable[AgentStreamEvent]
) -> None:
    """Emit the text in ``events`` to the run's stream, and pass all events on to the user's ``handler``."""
    run = _run_of_step.get()

    async def emitting() -> AsyncIterator[AgentStreamEvent]:
        async for event in events:
            match event:
                case (
                    PartStartEvent(part=TextPart(content=text))
                    | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
                ) if text and run is not None:
                    run.emit(text)
            yield event

    stream = emitting()
    if handler is not None:
        await handler(ctx, stream)
    async for _ in stream:
        pass


def _error_data(error: BaseException) -> dict[str, Any]:
    return {
        "error": _encoded(error),
        "retryable": _is_retryable(error),
        "retry_after": durable_exec.model_error_retry_after(error, maximum=MAX_RETRY_DELAY_S),
    }


def _is_retryable(error: BaseException) -> bool:
    if isinstance(error, exceptions.FallbackExceptionGroup):
        return any(map(_is_retryable, error.exceptions))
    if isinstance(error, exceptions.ModelHTTPError) and error.status_code < 500:
        return error.status_code in (408, 409, 429) and not isinstance(error, exceptions.ModelQuotaExceededError)
    permanent = isinstance(error, PayloadError | exceptions.ModelRequestRejectedError)
    return not (permanent or durable_exec.is_non_retryable(error))


def _encoded(error: BaseException) -> dict[str, Any] | None:
    """Return the JSON form of one of the framework's errors, or None for any other error."""
    if isinstance(error, exceptions.FallbackExceptionGroup):
        return {"message": error.message, "members": [_encoded(member) for member in error.exceptions]}
    if isinstance(error, exceptions.ModelAPIError):
        encoded = encode_model_error(error)
        if encoded and (state := encoded["state"]) and state.get("headers"):
            state["headers"] = {name: value for name, value in state["headers"].items() if _ERROR_HEADER.search(name)}
        return {"model_error": encoded}
    for kind in _REBUILT_ERRORS:
        if isinstance(error, kind):
            return {"class": kind.__name__, "message": error.message}
    return None


def _decoded(data: Mapping[str, Any] | None) -> Exception | None:
    match data:
        case {"members": members, "message": message}:
            errors = [_decoded(member) for member in members]
            return exceptions.FallbackExceptionGroup(message, errors) if all(errors) else None
        case {"model_error": dict(encoded)}:
            return decode_model_error(encoded)
        case {"class": name, "message": message}:
            return next((kind(message) for kind in _REBUILT_ERRORS if kind.__name__ == name), None)
    return None


def _raise_original(failure: StepFailed) -> None:
    """Raise the framework's error that a step recorded, if there is one."""
    if (error := _decoded((failure.data or {}).get("error"))) is not None:
        raise error from failure
