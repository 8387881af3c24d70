"""The MCP request handlers: tools, elicitation, progress and the tasks extension."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import anyio
import mcp
import mcp_types as types
from mcp import MCPError
from mcp.server import Server
from mcp.server.context import CallNext, HandlerResult
from mcp.server.mcpserver import require_client_extension
from mcp.server.request_state import RequestStateBoundary, RequestStateSecurity
from mcp.server.stdio import stdio_server
from mcp_types.version import MODERN_PROTOCOL_VERSIONS

from streammesh import __version__
from streammesh.gateway.callers import Caller
from streammesh.gateway.calls import Calls
from streammesh.gateway.mcp import results
from streammesh.gateway.mcp.elicitation import submit_forms
from streammesh.gateway.mcp.results import CONTINUE, Json
from streammesh.gateway.mcp.sessions import McpSession, new_session_id
from streammesh.gateway.mcp.stdio_forms import StdioForms
from streammesh.gateway.mcp.waiting import Context, WaitingRequest, has_forms, stream_of
from streammesh.gateway.problems import CallError, InvalidInput, NotAsked, OverQuota
from streammesh.gateway.views import CallView
from streammesh.integrations.library_api import require_api
from streammesh.serialization.json_schema import check_value
from streammesh.serialization.value_errors import ValueMismatch
from streammesh.wire.option_checks import seconds

TESTED_VERSION = "2.4.1"
#: Any release of the SDK may remove these.
PROVISIONAL_NAMES = {"mcp": "Method", "mcp.server:Server": "add_method"}
TASKS = "io.modelcontextprotocol/tasks"
IDEMPOTENCY_KEY = "streammesh/idempotency-key"
#: How long a call may take before a client with tasks gets a task.
TASK_AFTER_S = 1.0
#: How long any other request blocks by default. Many hosts give up after 60 seconds.
PENDING_AFTER_S = 45.0
#: How long a cancellation may delay the end of a request or of the server.
CANCEL_TIMEOUT_S = 5.0
#: How long a person may take to fill in a form, if its state is sealed.
REQUEST_STATE_TTL_S = 30 * 86400


class TaskParams(types.RequestParams):
    task_id: str


class TaskUpdateParams(TaskParams):
    input_responses: dict[str, Any]


class ToolServer:
    """An MCP server on top of `Calls`.

    `requestState` only names a call, whose owner is checked at each use. If there is a ``key``, it seals that state.
    """

    def __init__(
        self,
        calls: Calls,
        caller: Callable[[Any], Caller],
        key: bytes | None = None,
        pending_after: float | None = None,
    ) -> None:
        require_api("mcp", TESTED_VERSION, PROVISIONAL_NAMES)
        self._calls, self._caller, self._sealed = calls, caller, key is not None
        self._pending_after = None if pending_after is None else seconds(pending_after, "pending_after", least=0.001)
        self._stdio_session = new_session_id()
        self.stdio_forms = StdioForms(calls)
        self.server: Server[Any] = Server("streammesh", version=__version__)
        self.server.add_request_handler("tools/list", types.PaginatedRequestParams, self._list_tools)
        self.server.add_request_handler("tools/call", types.CallToolRequestParams, self._call_tool)
        self.server.add_notification_handler(
            "notifications/cancelled", types.CancelledNotificationParams, self._cancel_request
        )
        self.server.extensions[TASKS] = {}
        methods: list[tuple[str, type[TaskParams], Any]] = [
            ("tasks/get", TaskParams, self._get_task),
            ("tasks/update", TaskUpdateParams, self._update_task),
            ("tasks/cancel", TaskParams, self._cancel_task),
        ]
        for name, params, handler in methods:
            self.server.add_method(mcp.Method(name, params, types.Result, name_param="taskId"), handler)
        if key is not None:
            sealing = RequestStateSecurity(
                keys=[key], ttl=REQUEST_STATE_TTL_S, bind_principal=lambda ctx: caller(ctx).name
            )
            self.server.middleware.append(RequestStateBoundary(sealing, default_audience="streammesh"))
        self.server.middleware.append(_protocol_errors)

    def _session(self, ctx: Context) -> McpSession | None:
        """Return the session in which the client cancels requests with a notification, if it has one."""
        if ctx.request is None:
            return McpSession(self._calls, self._caller(ctx), self._stdio_session)
        return stream.session if (stream := stream_of(ctx)) else None

    async def _cancel_request(self, ctx: Context, params: types.CancelledNotificationParams) -> None:
        # Over HTTP, `SessionTransport` has already done this.
        if ctx.request is None and (session := self._session(ctx)):
            with anyio.move_on_after(CANCEL_TIMEOUT_S, shield=True):
                await session.cancel(params.request_id)

    async def _list_tools(self, ctx: Context, params: types.PaginatedRequestParams) -> Json:
        offers = await self._calls.offers(self._caller(ctx))
        tools = [*(results.tool_of(offer) for offer in offers if offer.name != CONTINUE), results.CONTINUE_TOOL]
        return {"resultType": "complete", "tools": tools, "ttlMs": 0, "cacheScope": "private"}

    async def _call_tool(self, ctx: Context, params: types.CallToolRequestParams) -> Json:
        try:
            if params.request_state is not None:
                return await self._resume(ctx, params, params.request_state.rpartition(":")[2])
            if params.name == CONTINUE:
                return await self._continue(ctx, params.arguments or {})
            return await self._start(ctx, params)
        except (InvalidInput, NotAsked, OverQuota) as error:
            # The model sees a result, and can correct its call. It does not see a protocol error.
            return results.error_result(str(error))

    async def _start(self, ctx: Context, params: types.CallToolRequestParams) -> Json:
        caller = self._caller(ctx)
        offer = await self._calls.offer(caller, params.name)
        if offer.mode == "required":
            require_client_extension(ctx, TASKS)
        key = (params.meta or {}).get(IDEMPOTENCY_KEY)
        if key is not None and not (isinstance(key, str) and key):
            raise MCPError(types.INVALID_PARAMS, f"{IDEMPOTENCY_KEY} in _meta must be a non-empty string")
        as_task = _has_tasks(ctx) and offer.mode != "inline"
        waits = not as_task or offer.mode == "auto"
        # A cancellation must not lose the ID of a call that was created.
        with anyio.CancelScope(shield=True):
            view = await self._calls.submit(caller, params.name, params.arguments or {}, key=key, trace=params.meta)
            # Cancelling a request cancels the call only while the client has neither its ID nor a key to retry with.
            if waits and key is None and not view.final and (session := self._session(ctx)):
                await session.link(ctx.request_id, view.id)
        if not waits:
            return _new_task(view)
        try:
            view = await self._wait(ctx, view, TASK_AFTER_S if as_task else None)
        except asyncio.CancelledError:
            # From 2026-07-28 on, an HTTP client cancels by disconnecting.
            disconnected = ctx.request is not None and ctx.protocol_version in MODERN_PROTOCOL_VERSIONS
            if disconnected and key is None and not offer.detached and not self._calls.stopping.is_set():
                with anyio.move_on_after(CANCEL_TIMEOUT_S, shield=True), suppress(CallError):
                    await self._calls.cancel(caller, view.id)
            raise
        return _new_task(view) if as_task and not view.final and not view.questions else self._reply(ctx, view)

    async def _resume(self, ctx: Context, params: types.CallToolRequestParams, id: str) -> Json:
        """Handle the retry that follows an `input_required` result."""
        view = await self._calls.view(self._caller(ctx), id)
        if params.name not in (view.name, CONTINUE):
            raise MCPError(types.INVALID_PARAMS, "the requestState belongs to a call of another tool")
        problems = await submit_forms(self._calls, self._caller(ctx), view, params.input_responses or {})
        view = await self._calls.view(self._caller(ctx), id)
        if problems and view.questions:
            return self._reply(ctx, view, problems)
        if _has_tasks(ctx) and params.name != CONTINUE:
            # Clients limit the rounds of one request, but not the questions of a task.
            with suppress(CallError):
                if (await self._calls.offer(self._caller(ctx), params.name)).mode != "inline":
                    return _new_task(view)
        return self._reply(ctx, await self._wait(ctx, view))

    async def _continue(self, ctx: Context, arguments: Json) -> Json:
        try:
            check_value(arguments, results.CONTINUE_SCHEMA)
        except ValueMismatch as error:
            return results.error_result(f"invalid arguments for {CONTINUE}: {error}")
        caller, id = self._caller(ctx), arguments["id"]
        if arguments.get("cancel"):
            await self._calls.cancel(caller, id)
            view = await self._calls.wait(caller, id, TASK_AFTER_S, until=lambda view: view.final)
            return results.result_of(view, ctx.protocol_version)
        ignored = await self._answer_for_model(caller, id, arguments.get("answers", {}))
        view = await self._calls.view(caller, id)
        resumed = bool((stream := stream_of(ctx)) and stream.resumed)
        # A model that cannot answer would otherwise poll in a tight loop.
        elsewhere = view.human and not has_forms(ctx) and not resumed
        return results.with_ignored(self._reply(ctx, await self._wait(ctx, view, past_questions=elsewhere)), ignored)

    async def _answer_for_model(self, caller: Caller, id: str, answers: Json) -> list[str]:
        """Send a model's answers, and return the keys that are not open, as in a repeated request."""
        if not answers:
            return []
        view = await self._calls.view(caller, id)
        if view.human:
            raise NotAsked(f"only a person may answer this call's questions; call {CONTINUE} without answers to wait")
        ignored = []
        for key, answer in answers.items():
            try:
                # A question that opens after the check above may be for a person.
                if all(question.key != key for question in view.questions):
                    ignored.append(key)
                elif answer is None:
                    await self._calls.decline(caller, id, key, via="mcp")
                else:
                    await self._calls.answer(caller, id, key, answer, via="mcp")
            except NotAsked:
                ignored.append(key)
        return ignored

    async def _wait(
        self, ctx: Context, view: CallView, limit: float | None = None, *, past_questions: bool = False
    ) -> CallView:
        limit = limit or self._pending_after or PENDING_AFTER_S
        view = await WaitingRequest(self._calls, self._caller(ctx), ctx, view, limit, self.stdio_forms).wait(
            past_questions=past_questions
        )
        # The TypeScript SDK also cancels requests that have returned, whenever their abort signal fires.
        if session := self._session(ctx):
            await session.unlink(ctx.request_id)
        return view

    def _reply(self, ctx: Context, view: CallView, problems: dict[str, str] | None = None) -> Json:
        if view.broken:
            raise MCPError(types.INTERNAL_ERROR, results.failure_of(view))
        if view.questions and ctx.protocol_version in MODERN_PROTOCOL_VERSIONS and has_forms(ctx):
            requests = results.input_requests(view, problems or {})
            # Each round needs a new state. A seal already makes it unique.
            state = view.id if self._sealed else f"{secrets.token_hex(4)}:{view.id}"
            return {"resultType": "input_required", "inputRequests": requests, "requestState": state}
        stream = stream_of(ctx)
        form_open = stream.form_open if stream else self.stdio_forms.is_open(view)
        return results.result_of(view, ctx.protocol_version, form_open=form_open)

    async def _get_task(self, ctx: Context, params: TaskParams) -> Json:
        require_client_extension(ctx, TASKS)
        view = await self._calls.view(self._caller(ctx), params.task_id)
        if view.questions and not has_forms(ctx):
            message = f"call {view.id} asks a question; declare elicitation, or use the tool {CONTINUE}"
            needed: Json = {"requiredCapabilities": {"elicitation": {"form": {}}}}
            raise MCPError(types.MISSING_REQUIRED_CLIENT_CAPABILITY, message, needed)
        return results.detailed_task_of(view)

    async def _update_task(self, ctx: Context, params: TaskUpdateParams) -> Json:
        require_client_extension(ctx, TASKS)
        view = await self._calls.view(self._caller(ctx), params.task_id)
        if problems := await submit_forms(self._calls, self._caller(ctx), view, params.input_responses):
            raise MCPError(types.INVALID_PARAMS, "; ".join(f"{key}: {text}" for key, text in problems.items()))
        return {}

    async def _cancel_task(self, ctx: Context, params: TaskParams) -> Json:
        require_client_extension(ctx, TASKS)
        await self._calls.cancel(self._caller(ctx), params.task_id)
        return {}


async def serve_stdio(calls: Calls, pending_after: float | None = None) -> None:
    """Serve the caller `local` on standard input and output, until standard input closes."""
    tools = ToolServer(calls, lambda ctx: Caller("local"), pending_after=pending_after)
    async with stdio_server() as (read, write):
        try:
            await tools.server.run(read, write, tools.server.create_initialization_options())
        finally:
            await tools.stdio_forms.close()


async def _protocol_errors(ctx: Context, call_next: CallNext) -> HandlerResult:
    """Report a `CallError` as a JSON-RPC error. The SDK logs any other exception and does not send its text."""
    try:
        return await call_next(ctx)
    except CallError as error:
        raise MCPError(types.INTERNAL_ERROR if error.status >= 500 else types.INVALID_PARAMS, str(error)) from None


def _new_task(view: CallView) -> Json:
    return {"resultType": "task", **results.task_of(view)}


def _has_tasks(ctx: Context) -> bool:
    declared = ctx.session.client_capabilities
    return ctx.protocol_version in MODERN_PROTOCOL_VERSIONS and TASKS in ((declared and declared.extensions) or ())
