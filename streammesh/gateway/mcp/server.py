"""The MCP request handlers: tools, elicitation, progress and the tasks extension."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from contextlib import aclosing, suppress
from typing import Any

import anyio
import mcp_types as types
from mcp import MCPError, Method
from mcp.server import Server, ServerRequestContext
from mcp.server.context import CallNext, HandlerResult
from mcp.server.mcpserver import require_client_extension
from mcp.server.request_state import RequestStateBoundary, RequestStateSecurity
from mcp.server.stdio import stdio_server
from mcp_types.version import MODERN_PROTOCOL_VERSIONS
from pydantic import ValidationError

from streammesh import __version__
from streammesh.gateway.callers import Caller
from streammesh.gateway.calls import Calls
from streammesh.gateway.mcp import forms, results
from streammesh.gateway.mcp.results import CONTINUE, Json
from streammesh.gateway.problems import CallError, InvalidInput, NotAsked, OverQuota, Unavailable
from streammesh.gateway.views import CallView
from streammesh.serialization.json_schema import check_value
from streammesh.serialization.value_errors import ValueMismatch

TASKS = "io.modelcontextprotocol/tasks"
IDEMPOTENCY_KEY = "streammesh/idempotency-key"
#: How long a call may take before a client with tasks gets a task.
TASK_AFTER_S = 1.0
#: How long any other request blocks. Many hosts give up after 60 seconds.
PENDING_AFTER_S = 45.0
#: How long a person may take to fill in a form.
REQUEST_STATE_TTL_S = 30 * 86400

Context = ServerRequestContext[Any, Any]


class TaskParams(types.RequestParams):
    task_id: str


class TaskUpdateParams(TaskParams):
    input_responses: dict[str, Any]


class ToolServer:
    """An MCP server on top of `Calls`. ``key`` seals `requestState`, and must be the same on all replicas."""

    def __init__(self, calls: Calls, caller: Callable[[Any], Caller], key: bytes, stopping: asyncio.Event) -> None:
        self._calls, self._caller, self._stopping = calls, caller, stopping
        self.server: Server[Any] = Server("streammesh", version=__version__)
        self.server.add_request_handler("tools/list", types.PaginatedRequestParams, self._list_tools)
        self.server.add_request_handler("tools/call", types.CallToolRequestParams, self._call_tool)
        self.server.extensions[TASKS] = {}
        methods: list[tuple[str, type[TaskParams], Any]] = [
            ("tasks/get", TaskParams, self._get_task),
            ("tasks/update", TaskUpdateParams, self._update_task),
            ("tasks/cancel", TaskParams, self._cancel_task),
        ]
        for name, params, handler in methods:
            self.server.add_method(Method(name, params, types.Result, name_param="taskId"), handler)
        sealing = RequestStateSecurity(keys=[key], ttl=REQUEST_STATE_TTL_S, bind_principal=lambda ctx: caller(ctx).name)
        self.server.middleware += [RequestStateBoundary(sealing, default_audience="streammesh"), _protocol_errors]

    async def _list_tools(self, ctx: Context, params: types.PaginatedRequestParams) -> Json:
        offers = await self._calls.offers(self._caller(ctx))
        tools = [*(results.tool_of(offer) for offer in offers if offer.name != CONTINUE), results.CONTINUE_TOOL]
        return {"resultType": "complete", "tools": tools, "ttlMs": 0, "cacheScope": "private"}

    async def _call_tool(self, ctx: Context, params: types.CallToolRequestParams) -> Json:
        try:
            if params.request_state is not None:
                return await self._resume(ctx, params, params.request_state)
            if params.name == CONTINUE:
                return await self._continue(ctx, params.arguments or {})
            return await self._start(ctx, params)
        except (InvalidInput, NotAsked, OverQuota) as error:
            # The model sees a result, and can correct its call. It does not see a protocol error.
            return results.error_result(str(error))

    async def _start(self, ctx: Context, params: types.CallToolRequestParams) -> Json:
        caller = self._caller(ctx)
        mode = (await self._calls.offer(caller, params.name)).mode
        if mode == "required":
            require_client_extension(ctx, TASKS)
        key = (params.meta or {}).get(IDEMPOTENCY_KEY)
        if key is not None and not (isinstance(key, str) and key):
            raise MCPError(types.INVALID_PARAMS, f"{IDEMPOTENCY_KEY} in _meta must be a non-empty string")
        # A cancellation must not lose the ID of a call that was created.
        with anyio.CancelScope(shield=True):
            view = await self._calls.submit(caller, params.name, params.arguments or {}, key=key)
        as_task = _has_tasks(ctx) and mode != "inline"
        if as_task and mode != "auto":
            return _new_task(view)
        try:
            view = await self._wait(ctx, view, TASK_AFTER_S if as_task else PENDING_AFTER_S)
        except asyncio.CancelledError:
            # The client never got the ID. Without a key, it cannot reach this call again.
            if key is None and not self._stopping.is_set():
                with anyio.move_on_after(5, shield=True), suppress(CallError):
                    await self._calls.cancel(caller, view.id)
            raise
        return _new_task(view) if as_task and not view.final and not view.questions else _reply(ctx, view)

    async def _resume(self, ctx: Context, params: types.CallToolRequestParams, id: str) -> Json:
        """Handle the retry that follows an `input_required` result."""
        view = await self._calls.view(self._caller(ctx), id)
        problems = await self._submit_forms(ctx, view, params.input_responses or {})
        view = await self._calls.view(self._caller(ctx), id)
        if problems and view.questions:
            return _reply(ctx, view, problems)
        if _has_tasks(ctx) and params.name != CONTINUE:
            # Clients limit the rounds of one request, but not the questions of a task.
            with suppress(CallError):
                if (await self._calls.offer(self._caller(ctx), params.name)).mode != "inline":
                    return _new_task(view)
        return _reply(ctx, await self._wait(ctx, view, PENDING_AFTER_S))

    async def _continue(self, ctx: Context, arguments: Json) -> Json:
        try:
            check_value(arguments, results.CONTINUE_SCHEMA)
        except ValueMismatch as error:
            return results.error_result(f"invalid arguments for {CONTINUE}: {error}")
        caller, id = self._caller(ctx), arguments["id"]
        if arguments.get("cancel"):
            await self._calls.cancel(caller, id)
            return results.result_of(await self._calls.wait(caller, id, TASK_AFTER_S, until=lambda view: view.final))
        for key, answer in arguments.get("answers", {}).items():
            if answer is None:
                await self._calls.decline(caller, id, key, via="mcp")
            else:
                await self._calls.answer(caller, id, key, answer, via="mcp")
        return _reply(ctx, await self._wait(ctx, await self._calls.view(caller, id), PENDING_AFTER_S))

    async def _wait(self, ctx: Context, view: CallView, seconds: float) -> CallView:
        """Wait for the end or a question. An older client with a connection, as on stdio, is asked directly."""
        view = await self._follow(ctx, view, seconds)
        problems: dict[str, str] = {}
        while view.questions and ctx.session.can_send_request and _has_forms(ctx) and not self._stopping.is_set():
            question = view.questions[0]
            form = forms.form_of(question, problems.get(question.key, ""))
            try:
                response = await ctx.session.elicit_form(form["message"], form["requestedSchema"], ctx.request_id)
            except (MCPError, ValidationError):
                break
            repeated = question.key in problems
            problems = await self._submit_forms(ctx, view, {question.key: response})
            if problems and repeated:
                break  # A program would send the same invalid answer forever.
            view = await self._follow(ctx, await self._calls.view(self._caller(ctx), view.id), seconds)
        return view

    async def _follow(self, ctx: Context, view: CallView, seconds: float) -> CallView:
        """Send progress notifications until the call ends or asks, or the time is up."""
        if view.final or view.questions:
            return view
        last, reported = float("-inf"), ""
        # If Redis becomes unavailable, the client still needs the ID to continue later.
        with anyio.move_on_after(seconds), suppress(Unavailable):
            async with aclosing(self._calls.changes(self._caller(ctx), view.id)) as changes:
                async for view in changes:
                    if view.final or view.questions:
                        break
                    if (status := results.status_of(view)) == reported:
                        continue
                    done, total = ((view.progress or {}).get(name) for name in ("done", "total"))
                    if not isinstance(done, int | float):
                        done, total = max(last, 0) + 1, None
                    # The protocol requires increasing values, but a retried task starts again.
                    if done > last:
                        last, reported = done, status
                        await ctx.session.report_progress(done, total if type(total) in (int, float) else None, status)
        return view

    async def _submit_forms(self, ctx: Context, view: CallView, responses: Mapping[str, Any]) -> dict[str, str]:
        """Answer or decline open questions, and return why answers were rejected. Other keys are ignored."""
        caller, problems = self._caller(ctx), {}
        for question in view.questions:
            if question.key not in responses:
                continue
            try:
                response = types.ElicitResult.model_validate(responses[question.key])
                if response.action == "accept":
                    answer = forms.answer_of(question, response.content or {})
                    await self._calls.answer(caller, view.id, question.key, answer, via="mcp")
                else:
                    await self._calls.decline(caller, view.id, question.key, via="mcp")
            except ValidationError:
                problems[question.key] = "expected an elicitation result with an action and flat content"
            except InvalidInput as error:
                problems[question.key] = str(error)
            except NotAsked:
                pass  # The question was closed in the meantime.
        return problems

    async def _get_task(self, ctx: Context, params: TaskParams) -> Json:
        require_client_extension(ctx, TASKS)
        view = await self._calls.view(self._caller(ctx), params.task_id)
        if view.questions and not _has_forms(ctx):
            message = f"call {view.id} asks a question; declare elicitation, or use the tool {CONTINUE}"
            needed: Json = {"requiredCapabilities": {"elicitation": {"form": {}}}}
            raise MCPError(types.MISSING_REQUIRED_CLIENT_CAPABILITY, message, needed)
        return results.detailed_task_of(view)

    async def _update_task(self, ctx: Context, params: TaskUpdateParams) -> Json:
        require_client_extension(ctx, TASKS)
        view = await self._calls.view(self._caller(ctx), params.task_id)
        if problems := await self._submit_forms(ctx, view, params.input_responses):
            raise MCPError(types.INVALID_PARAMS, "; ".join(f"{key}: {text}" for key, text in problems.items()))
        return {}

    async def _cancel_task(self, ctx: Context, params: TaskParams) -> Json:
        require_client_extension(ctx, TASKS)
        await self._calls.cancel(self._caller(ctx), params.task_id)
        return {}


async def serve_stdio(calls: Calls) -> None:
    """Serve the caller `local` on standard input and output, until standard input closes."""
    server = ToolServer(calls, lambda ctx: Caller("local"), os.urandom(32), asyncio.Event()).server
    async with stdio_server() as (read, write):
        await server.run(read, write, server.create_initialization_options())


async def _protocol_errors(ctx: Context, call_next: CallNext) -> HandlerResult:
    """Report a `CallError` as a JSON-RPC error. The SDK logs any other exception and does not send its text."""
    try:
        return await call_next(ctx)
    except CallError as error:
        raise MCPError(types.INTERNAL_ERROR if error.status >= 500 else types.INVALID_PARAMS, str(error)) from None


def _reply(ctx: Context, view: CallView, problems: dict[str, str] | None = None) -> Json:
    if view.broken:
        raise MCPError(types.INTERNAL_ERROR, results.failure_of(view))
    if view.questions and ctx.protocol_version in MODERN_PROTOCOL_VERSIONS and _has_forms(ctx):
        requests = results.input_requests(view, problems or {})
        return {"resultType": "input_required", "inputRequests": requests, "requestState": view.id}
    return results.result_of(view)


def _new_task(view: CallView) -> Json:
    return {"resultType": "task", **results.task_of(view)}


def _has_tasks(ctx: Context) -> bool:
    declared = ctx.session.client_capabilities
    return ctx.protocol_version in MODERN_PROTOCOL_VERSIONS and TASKS in ((declared and declared.extensions) or ())


def _has_forms(ctx: Context) -> bool:
    declared = ctx.session.client_capabilities
    elicitation = declared.elicitation if declared else None
    # An empty declaration means forms.
    return elicitation is not None and (elicitation.form is not None or elicitation.url is None)
