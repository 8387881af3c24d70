"""Outbound requests to an A2A agent."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import httpx
from a2a.client import A2ACardResolver, Client, ClientConfig, ClientFactory
from a2a.client.errors import A2AClientError
from a2a.types import a2a_pb2 as a2a
from a2a.utils.errors import A2AError, InternalError
from google.protobuf.json_format import MessageToDict  # type: ignore[import-untyped]

from streammesh.errors import ConfigError
from streammesh.gateway.a2a.messages import parts_of
from streammesh.gateway.outbound.remote import Json, RemoteAttempt, RemoteRefusal, RemoteServer
from streammesh.serialization.content import Content

_FAILED = {a2a.TASK_STATE_FAILED: "failed", a2a.TASK_STATE_CANCELED: "cancelled", a2a.TASK_STATE_REJECTED: "rejected"}


class RemoteAgent(RemoteServer):
    """An A2A agent with the JSON-RPC or HTTP+JSON binding."""

    async def exchange(self, request: Json, attempt: RemoteAttempt) -> None:
        async def check_origin(sent: httpx.Request) -> None:
            own = httpx.URL(self.url)
            if (sent.url.scheme, sent.url.netloc) != (own.scheme, own.netloc):
                raise ConfigError(
                    "the remote agent's card has an address whose scheme, host or port differs from url=; set url= "
                    "to the address in the card"
                )

        async with attempt.client(httpx.AsyncClient) as http:
            # The card must not redirect the credentials or the input to another server.
            http.event_hooks["request"].append(check_origin)
            card = await A2ACardResolver(http, self.url).get_agent_card()
            bindings = ["JSONRPC", "HTTP+JSON"]
            config = ClientConfig(
                streaming=False, polling=True, httpx_client=http, supported_protocol_bindings=bindings
            )
            try:
                client = ClientFactory(config).create(card)
            except ValueError:
                raise ConfigError(
                    "cannot call the remote agent, because its card offers neither JSON-RPC nor HTTP+JSON as a "
                    "transport"
                ) from None
            try:
                attempt.reply = await self._reply(client, request)
            except A2AClientError:
                raise
            except A2AError as error:
                raise RemoteRefusal(str(error), isinstance(error, InternalError)) from None

    async def _reply(self, client: Client, request: Json) -> Json:
        if request["action"] == "read":
            return _of_task(await client.get_task(a2a.GetTaskRequest(id=request["task"], history_length=0)))
        if request["action"] == "cancel":
            return _of_task(await client.cancel_task(a2a.CancelTaskRequest(id=request["task"])))
        message = a2a.Message(message_id=request["id"], role=a2a.ROLE_USER)
        if request["action"] == "start":
            arguments = request["arguments"]
            is_text = list(arguments) == ["text"] and isinstance(arguments["text"], str)
            message.parts.extend(parts_of(arguments["text"] if is_text else arguments))
            message.metadata.update({"skill": self.target} if self.target else {})
        else:
            ((key, answer),) = request["answers"].items()
            message.task_id, message.context_id = request["task"], request["context"]
            message.parts.extend(parts_of(answer["value"]))
            message.metadata.update({"question": key})
        (reply,) = [event async for event in client.send_message(a2a.SendMessageRequest(message=message))]
        if reply.HasField("task"):
            return _of_task(reply.task)
        if request["action"] == "answer":
            return {"state": "working", "task": request["task"]}
        return {"state": "succeeded", "result": _value(reply.message.parts)}


def _of_task(task: a2a.Task) -> Json:
    state, message = task.status.state, task.status.message
    text = "\n".join(part.text for part in message.parts if part.HasField("text"))
    if state == a2a.TASK_STATE_COMPLETED:
        parts = [part for artifact in task.artifacts for part in artifact.parts]
        return {"state": "succeeded", "result": _value(parts or message.parts)}
    if state in _FAILED:
        return {"state": "failed", "error": text or _FAILED[state]}
    if state == a2a.TASK_STATE_AUTH_REQUIRED:
        # Asking a person would put the credentials into the journal.
        return {"state": "failed", "error": "the agent requires more credentials; add them to the headers"}
    reply: Json = {"state": "working", "task": task.id, "context": task.context_id}
    if state != a2a.TASK_STATE_INPUT_REQUIRED:
        return reply
    questions: list[Json] = []
    # A streammesh gateway describes its questions in a data part.
    with suppress(LookupError, TypeError, AttributeError):
        questions = [
            {"key": str(asked["key"]), "text": str(asked["text"]), "options": list(map(str, asked.get("options", ())))}
            for asked in MessageToDict(message.parts[-1])["data"]["questions"]
        ]
    key = message.message_id or task.status.timestamp.ToJsonString()
    return {**reply, "state": "asking", "questions": questions or [{"key": key, "text": text}]}


def _value(parts: Sequence[a2a.Part]) -> Any:
    """Return a single text or data part as a plain value, and anything else as a list of `Content`."""
    if len(parts) == 1 and parts[0].HasField("data"):
        return _data(parts[0])
    if len(parts) == 1 and parts[0].HasField("text"):
        with suppress(ValueError):
            if parts[0].media_type == "application/json":
                return json.loads(parts[0].text)
        return parts[0].text
    contents = []
    for part in parts:
        kind = part.WhichOneof("content")
        value = _data(part) if kind == "data" else getattr(part, kind) if kind else None
        if value is not None:
            given: Json = {"file" if kind == "raw" else str(kind): value}
            contents.append(Content(**given, media_type=part.media_type, name=part.filename))
    return contents or None


def _data(part: a2a.Part) -> Any:
    """A2A numbers are doubles, so 7 arrives as 7.0."""

    def number(text: str) -> float:
        return int(value) if (value := float(text)).is_integer() and abs(value) < 2**53 else value

    return json.loads(json.dumps(MessageToDict(part)["data"]), parse_float=number)
