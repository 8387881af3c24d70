"""Outbound requests to an MCP server. The SDK has no client for the tasks extension, so its methods are added here."""

from __future__ import annotations

from typing import Any, Literal, NoReturn

import httpx2
import mcp_types as types
from mcp import Client, MCPError, Method
from mcp.client.extension import ClientExtension, ResultClaim
from mcp.client.streamable_http import streamable_http_client
from mcp.shared.exceptions import ConnectionClosedError
from pydantic import ConfigDict

from streammesh.errors import ConfigError
from streammesh.gateway.mcp.results import CONTINUE
from streammesh.gateway.mcp.server import IDEMPOTENCY_KEY, TASKS, TaskParams, TaskUpdateParams
from streammesh.gateway.outbound.remote import Json, RemoteAttempt, RemoteRefusal, RemoteServer
from streammesh.serialization.content import Content


class TaskReply(types.Result):
    model_config = ConfigDict(extra="allow")


class TaskCreated(TaskReply):
    result_type: Literal["task"] = "task"


class TasksExtension(ClientExtension):
    identifier = TASKS

    def claims(self) -> list[ResultClaim[TaskCreated]]:
        return [ResultClaim(result_type="task", model=TaskCreated, resolve=_unresolved)]


async def _unresolved(*_: Any) -> NoReturn:
    raise AssertionError("the MCP SDK must not poll this task, because the workflow polls it")


async def _refuse_question(*_: Any, **__: Any) -> types.ErrorData:
    """A question on an open connection, as in revision 2025-11-25, cannot outlive the step."""
    return types.ErrorData(code=types.INVALID_REQUEST, message="this client answers only input_required results")


class RemoteTool(RemoteServer):
    """A tool of an MCP server with the Streamable HTTP transport."""

    async def exchange(self, request: Json, attempt: RemoteAttempt) -> None:
        try:
            async with (
                attempt.client(httpx2.AsyncClient) as http,
                Client(
                    streamable_http_client(self.url, http_client=http),
                    extensions=[TasksExtension()],
                    elicitation_callback=_refuse_question,
                    elicitation_capabilities=types.ElicitationCapability(),
                    validate_tool_results=False,
                ) as client,
            ):
                attempt.reply = await self._reply(client, request, attempt)
        except Exception as raised:
            error: BaseException = raised
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            if isinstance(error, MCPError) and not isinstance(error, ConnectionClosedError):
                raise RemoteRefusal(error.message, error.code == types.INTERNAL_ERROR) from None
            raise

    async def _reply(self, client: Client, request: Json, attempt: RemoteAttempt) -> Json:
        action, task = request["action"], request.get("task")
        responses: Json = {
            key: {"action": "accept", "content": answer["value"]} if answer else {"action": "decline"}
            for key, answer in request.get("answers", {}).items()
        }
        if not task:
            if action == "cancel":
                responses = {question["key"]: {"action": "cancel"} for question in request["questions"]}
            reply = await self._call(client, request, responses, attempt)
            if action != "cancel" or not (task := reply.get("task")):
                return reply
        if action == "cancel":
            await _task_request(client, "tasks/cancel", TaskParams(task_id=task))
            return {"state": "failed", "error": "cancelled"}
        if action == "answer":
            await _task_request(client, "tasks/update", TaskUpdateParams(task_id=task, input_responses=responses))
            return {"state": "working", "task": task}
        return _of_task(await _task_request(client, "tasks/get", TaskParams(task_id=task)))

    async def _call(self, client: Client, request: Json, responses: Json, attempt: RemoteAttempt) -> Json:
        # The SDK needs the tool's schema to copy marked arguments into HTTP headers.
        page = await client.list_tools()
        while page.next_cursor and all(tool.name != self.target for tool in page.tools):
            page = await client.list_tools(cursor=page.next_cursor)
        attempt.risky = True
        meta: Any = {IDEMPOTENCY_KEY: request["id"]}
        result = await client.session.call_tool(
            self.target,
            request["arguments"],
            input_responses={key: types.ElicitResult(**one) for key, one in responses.items()} or None,
            request_state=request.get("context"),
            meta=meta,
            allow_input_required=True,
            allow_claimed=True,
        )
        fields = result.model_dump(mode="json", by_alias=True, exclude_unset=True)
        if isinstance(result, TaskCreated):
            return {"state": "working", "task": fields["taskId"]}
        if isinstance(result, types.InputRequiredResult):
            return {"state": "asking", "task": "", "context": result.request_state, "questions": _questions(fields)}
        return _of_result(fields)


async def _task_request(client: Client, name: str, params: TaskParams) -> Json:
    reply = await client.request(Method(name, type(params), TaskReply, name_param="taskId"), params)
    return reply.model_dump(mode="json", by_alias=True)


def _of_task(task: Json) -> Json:
    if task["status"] == "completed":
        return _of_result(task["result"])
    if task["status"] in ("failed", "cancelled"):
        return {"state": "failed", "error": (task.get("error") or {}).get("message") or task["status"]}
    questions, interval = _questions(task), (task.get("pollIntervalMs") or 0) / 1000
    state = "asking" if questions else "working"
    return {"state": state, "task": task["taskId"], "questions": questions, "interval": interval}


def _questions(fields: Json) -> list[Json]:
    questions = []
    for key, request in (fields.get("inputRequests") or {}).items():
        if (form := (request.get("params") or {}).get("requestedSchema")) is None:
            raise ConfigError(
                "the MCP tool requested a client feature that streammesh does not support (sampling, roots or URL "
                "elicitation); only form elicitation is supported"
            )
        text, properties = request["params"]["message"], form.get("properties") or {}
        questions.append({"key": key, "text": text, "fields": properties, "required": form.get("required") or []})
    return questions


def _of_result(result: Json) -> Json:
    blocks, data = result.get("content") or [], result.get("structuredContent")
    texts = [block["text"] for block in blocks if block.get("type", "text") == "text"]
    if result.get("isError"):
        return {"state": "failed", "error": "\n".join(texts) or "the tool reported an error"}
    only = list(data) if isinstance(data, dict) else []
    if data and only == ["pending"] and texts and f"{CONTINUE} with this ID" in texts[0]:
        # A streammesh gateway reports a slow `inline` call like this. Its ID also works as a task ID.
        return {"state": "working", "task": data["pending"]["id"]}
    if data is not None:
        # Servers wrap a result that is not an object.
        return {"state": "succeeded", "result": data["result"] if only == ["result"] else data}
    value = texts[0] if len(texts) == len(blocks) == 1 else [_content(block) for block in blocks] or None
    return {"state": "succeeded", "result": value}


def _content(block: Json) -> Content:
    item = block.get("resource", block)
    about: Json = {"media_type": item.get("mimeType") or "", "name": item.get("name") or ""}
    if "text" in item:
        return Content(item["text"], **about)
    if "data" in item or "blob" in item:
        return Content(base64=item.get("data", item.get("blob")), **about)
    return Content(url=item["uri"], **about)
