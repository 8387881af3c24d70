"""The A2A methods. Every reply is computed from the call's record, so any gateway can serve any task."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import aclosing, contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from a2a.server.context import ServerCallContext
from a2a.server.events.event_queue import Event
from a2a.server.request_handlers.request_handler import RequestHandler
from a2a.types import a2a_pb2 as a2a
from a2a.utils import errors
from a2a.utils.proto_utils import validate_proto_required_fields
from a2a.utils.task import apply_history_length, validate_history_length, validate_page_size
from google.protobuf.json_format import MessageToDict  # type: ignore[import-untyped]
from starlette.requests import Request

from streammesh import Chunk, Restarted
from streammesh.gateway import push
from streammesh.gateway.a2a import messages as convert
from streammesh.gateway.a2a.card import card_for
from streammesh.gateway.a2a.responses import STATUS_NAMES, exchange
from streammesh.gateway.attachments import Attachments, PushConfig, digest
from streammesh.gateway.callers import Caller, caller_of
from streammesh.gateway.calls import StreamItem, public_errors
from streammesh.gateway.catalog import Exposed
from streammesh.gateway.problems import CallError, InvalidInput, NotAsked, OverQuota, Unavailable, UnknownCall
from streammesh.gateway.push_guard import PushTargets
from streammesh.gateway.views import CallView
from streammesh.serialization import codec
from streammesh.text.printable import logger
from streammesh.wire.gateway_calls import PUSH_CAPABILITY

if TYPE_CHECKING:
    from streammesh.gateway.application import Gateway

#: How long CancelTask waits for a running call to stop.
CANCEL_WAIT_S = 5.0
#: A filtered ListTasks reads this many pages at most, then returns a short page with a token.
LIST_PAGES = 20
#: Protobuf converts JSON in Python, value by value. A thread converts larger results, so that other requests continue.
INLINE_RESULT_BYTES = 16 * 1024

_log = logger("streammesh.gateway")


@contextmanager
def _protocol_errors(params: Any) -> Iterator[None]:
    """Validate a request and translate errors. The SDK would send the text of any other exception to the caller."""
    try:
        validate_proto_required_fields(params)
        with public_errors():
            yield
    except errors.A2AError:
        raise
    except UnknownCall:
        raise errors.TaskNotFoundError from None
    except (OverQuota, Unavailable) as error:
        exchange.get().error = error
        raise errors.InternalError(message=str(error), data={"status": STATUS_NAMES[error.status]}) from None
    except CallError as error:
        raise errors.InvalidParamsError(message=str(error)) from None
    except Exception:
        _log.exception("an A2A request failed")
        raise errors.InternalError from None


class A2aHandler(RequestHandler):
    """Serves A2A requests from a gateway's calls. Push notifications are off if ``targets`` is None."""

    def __init__(self, gateway: Gateway, targets: PushTargets | None) -> None:
        self._gateway = gateway
        self._calls = gateway.calls
        self._attachments = Attachments(gateway.mesh)
        self._targets = targets
        self._had_push_agent = True

    async def on_message_send(self, params: a2a.SendMessageRequest, context: ServerCallContext) -> a2a.Task:
        request = _request(context)
        with _protocol_errors(params):
            view = await self._accept(params, request)
            exchange.get().waiting = True
            # The call has started, so the caller needs its ID even if Redis fails now.
            with suppress(CallError), public_errors():
                if not (params.configuration.return_immediately or view.final or view.state == "asking"):
                    view = await self._wait(request, view)
                return await self._task(view, params.configuration)
            return convert.task_of(view)

    async def on_message_send_stream(
        self, params: a2a.SendMessageRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        request = _request(context)
        with _protocol_errors(params):
            view = await self._accept(params, request)
            async with aclosing(self._events(request, view.id, params.configuration)) as events:
                async for event in events:
                    yield event

    async def on_subscribe_to_task(
        self, params: a2a.SubscribeToTaskRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        request = _request(context)
        with _protocol_errors(params):
            view = await self._calls.view(caller_of(request), params.id)
            # A client that resumes from a cursor still needs the chunks that it missed.
            if view.final and not request.headers.get("last-event-id"):
                raise errors.UnsupportedOperationError(message="the task has ended; read its result with GetTask")
            async with aclosing(self._events(request, view.id, None)) as events:
                async for event in events:
                    yield event

    async def on_get_task(self, params: a2a.GetTaskRequest, context: ServerCallContext) -> a2a.Task:
        with _protocol_errors(params):
            validate_history_length(params)
            return await self._task(await self._calls.view(caller_of(_request(context)), params.id), params)

    async def on_cancel_task(self, params: a2a.CancelTaskRequest, context: ServerCallContext) -> a2a.Task:
        caller = caller_of(_request(context))
        with _protocol_errors(params):
            if (await self._calls.view(caller, params.id)).final:
                raise errors.TaskNotCancelableError(message="the task has already ended and cannot be cancelled")
            await self._calls.cancel(caller, params.id)
            view = await self._calls.wait(caller, params.id, CANCEL_WAIT_S, until=lambda view: view.final)
            return await self._task(view, None)

    async def on_list_tasks(self, params: a2a.ListTasksRequest, context: ServerCallContext) -> a2a.ListTasksResponse:
        caller = caller_of(_request(context))
        with _protocol_errors(params):
            validate_history_length(params)
            size = params.page_size if params.HasField("page_size") else 50
            validate_page_size(size)
            headers = {convert.CONTEXT_HEADER: params.context_id} if params.context_id else None
            cursor, views = params.page_token or None, list[CallView]()
            for _ in range(LIST_PAGES):
                page = await self._calls.list(
                    caller,
                    limit=size - len(views),
                    cursor=cursor,
                    headers=headers,
                    with_headers=[convert.CONTEXT_HEADER],
                )
                views += [view for view in page if _matches(view, params)]
                if not (cursor := page.cursor) or len(views) == size:
                    break

            async def listed(view: CallView) -> a2a.Task:
                # Listings have no results.
                with suppress(UnknownCall):
                    wanted = params.include_artifacts and view.state == "succeeded"
                    view = await self._calls.view(caller, view.id) if wanted else view
                return await self._task(view, params) if params.history_length else await _task_of(view)

            tasks = await asyncio.gather(*map(listed, views))
            total = len(tasks) + bool(cursor)
            return a2a.ListTasksResponse(tasks=tasks, next_page_token=cursor or "", page_size=size, total_size=total)

    async def on_create_task_push_notification_config(
        self, params: a2a.TaskPushNotificationConfig, context: ServerCallContext
    ) -> a2a.TaskPushNotificationConfig:
        with _protocol_errors(params):
            await self._configs(params.task_id, context)
            config = await self._checked_config(params, _request(context))
            await push.register(self._gateway.mesh, params.task_id, config)
            return _shown(params.task_id, config)

    async def on_get_task_push_notification_config(
        self, params: a2a.GetTaskPushNotificationConfigRequest, context: ServerCallContext
    ) -> a2a.TaskPushNotificationConfig:
        with _protocol_errors(params):
            config = (await self._configs(params.task_id, context)).get(params.id)
            if config is None:
                raise errors.TaskNotFoundError(message="the task has no push notification configuration with this ID")
            return _shown(params.task_id, config)

    async def on_list_task_push_notification_configs(
        self, params: a2a.ListTaskPushNotificationConfigsRequest, context: ServerCallContext
    ) -> a2a.ListTaskPushNotificationConfigsResponse:
        with _protocol_errors(params):
            configs = (await self._configs(params.task_id, context)).values()
            return a2a.ListTaskPushNotificationConfigsResponse(
                configs=[_shown(params.task_id, config) for config in configs]
            )

    async def on_delete_task_push_notification_config(
        self, params: a2a.DeleteTaskPushNotificationConfigRequest, context: ServerCallContext
    ) -> None:
        with _protocol_errors(params):
            if params.id in await self._configs(params.task_id, context):
                await self._attachments.change(params.task_id, "remove", params.id)

    async def on_get_extended_agent_card(
        self, params: a2a.GetExtendedAgentCardRequest, context: ServerCallContext
    ) -> a2a.AgentCard:
        with _protocol_errors(params):
            return await card_for(self._gateway, _request(context), push=self._targets is not None)

    async def _accept(self, params: a2a.SendMessageRequest, request: Request) -> CallView:
        """Start a call or answer its question. Repeating a message ID repeats no work."""
        message, caller = params.message, caller_of(request)
        validate_history_length(params.configuration)
        convert.check_message(message)
        convert.check_json(params.metadata)
        config = None
        if params.configuration.HasField("task_push_notification_config"):
            config = await self._checked_config(params.configuration.task_push_notification_config, request)
        if message.task_id:
            view = await self._answer(params, request)
        else:
            offer = await self._skill(params, request)
            context = message.context_id or self._calls.call_id(caller, offer, message.message_id)
            payload, headers = convert.payload_of(message, offer), {convert.CONTEXT_HEADER: context}
            view = await self._calls.submit(caller, offer.name, payload, key=message.message_id, headers=headers)
            await self._attachments.add_turn(view.id, message.message_id, [convert.history_entry(view, message)])
        if config:
            await push.register(self._gateway.mesh, view.id, config)
        return view

    async def _skill(self, params: a2a.SendMessageRequest, request: Request) -> Exposed:
        caller = caller_of(request)
        if name := request.path_params.get("skill") or _option(params, "skill"):
            return await self._calls.offer(caller, name)
        offers = await self._calls.offers(caller)
        if len(offers) != 1:
            names = ", ".join(offer.name for offer in offers) or "(no skills are available)"
            raise InvalidInput(f"the message does not select a skill; set metadata.skill to one of: {names}")
        return offers[0]

    async def _answer(self, params: a2a.SendMessageRequest, request: Request) -> CallView:
        message, caller = params.message, caller_of(request)
        view = await self._calls.view(caller, message.task_id)
        if message.context_id not in ("", convert.context_of(view)):
            raise InvalidInput(
                "the message's contextId differs from the task's contextId; send the task's contextId, or omit "
                "contextId"
            )
        attached = await self._attachments.read(view.id)
        if attached.has_message(message.message_id):
            return view
        if view.human:
            raise errors.UnsupportedOperationError(
                message="only a person may answer this task's questions, in the application; follow it with GetTask"
            )
        questions = {question.key: question for question in view.questions}
        key = attached.question_of(message.message_id) or _question_key(view, _option(params, "question"))
        # Bind the message to its question first, or a retry after a crash could answer the next question.
        name = digest(message.message_id)
        key = (await self._attachments.change(view.id, "bind", name, key)).removeprefix("bound ")
        turn = [convert.history_entry(view, message)]
        try:
            if question := questions.get(key):
                turn.insert(0, MessageToDict(convert.question_message(view, [question])))
                await self._calls.answer(caller, view.id, key, convert.answer_of(message, question), via="a2a")
                await self._attachments.add_turn(view.id, message.message_id, turn)
        except NotAsked:
            pass  # A concurrent answer won, usually a copy of this message.
        except InvalidInput:
            await self._attachments.change(view.id, "unbind", name)
            raise
        return await self._calls.view(caller, view.id)

    async def _wait(self, request: Request, view: CallView) -> CallView:
        """Wait for the end or a question. If the client disconnects, stop waiting and leave the call running."""
        waiting = asyncio.ensure_future(self._calls.wait(caller_of(request), view.id, None))
        leaving = asyncio.ensure_future(_disconnected(request))
        try:
            await asyncio.wait((waiting, leaving), return_when=asyncio.FIRST_COMPLETED)
            return waiting.result() if waiting.done() else view
        finally:
            waiting.cancel()
            leaving.cancel()

    async def _events(
        self, request: Request, id: str, sent: a2a.SendMessageConfiguration | None
    ) -> AsyncGenerator[Event]:
        """Yield the task, then its chunks and changes. The reply to a message (``sent``) ends at a question."""
        after = request.headers.get("last-event-id", "")
        #: Step -> whether its next chunk extends the artifact.
        appending: dict[str, bool] = {}
        ids: dict[str, Any] = {}
        status = None
        stream = self._calls.stream if sent is None else self._stream_until_question
        async with aclosing(stream(caller_of(request), id, after)) as items:
            async for item in items:
                if isinstance(item, Restarted):
                    appending[item.step] = False
                elif isinstance(item, Chunk):
                    name = f"stream/{item.step}" if item.step else "stream"
                    artifact = a2a.Artifact(artifact_id=name, name="stream", parts=convert.parts_of(item.value))
                    append = appending.get(item.step, bool(after))
                    about = {"cursor": item.cursor} | ({"speaker": item.speaker} if item.speaker else {})
                    yield a2a.TaskArtifactUpdateEvent(**ids, artifact=artifact, append=append, metadata=about)
                    appending[item.step] = True
                elif isinstance(item, CallView):
                    if not ids:
                        ids = {"task_id": id, "context_id": convert.context_of(item)}
                        task = await self._task(item, sent)
                        if item.final:
                            # Clients stop reading at a final state, and the chunks are still to come.
                            task.status.Clear()
                            task.status.state = a2a.TASK_STATE_WORKING
                            task.ClearField("artifacts")
                        status = task.status
                        yield task
                    elif (latest := convert.status_of(item)) != status:
                        if item.state == "succeeded":
                            [result] = (await _task_of(item)).artifacts
                            yield a2a.TaskArtifactUpdateEvent(**ids, artifact=result, last_chunk=True)
                        status = latest
                        yield a2a.TaskStatusUpdateEvent(**ids, status=status)

    async def _stream_until_question(self, caller: Caller, id: str, after: str) -> AsyncGenerator[StreamItem]:
        """Yield the call's stream, and end it with the first view that has a question."""
        started = False
        async with aclosing(self._calls.stream(caller, id, after)) as items:
            async for item in items:
                if isinstance(item, CallView) and item.state == "asking":
                    asking = item
                    break
                started, after = True, getattr(item, "cursor", after)
                yield item
            else:
                return
        # Views and chunks are read separately, so the question can overtake the chunks that were emitted before it.
        async with aclosing(self._calls.stream(caller, id, after, follow=False)) as missed:
            async for item in missed:
                if not started:
                    started = True
                    yield replace(asking, state="working", questions=())
                yield item
        yield asking

    async def _task(self, view: CallView, config: Any) -> a2a.Task:
        return apply_history_length(await _task_of(view, (await self._attachments.read(view.id)).history()), config)

    def _require_push(self) -> PushTargets:
        if self._targets is None:
            raise errors.PushNotificationNotSupportedError(
                message="push notifications are off at this gateway; an operator can enable them with --push-to"
            )
        return self._targets

    async def _configs(self, id: str, context: ServerCallContext) -> dict[str, PushConfig]:
        self._require_push()
        await self._calls.view(caller_of(_request(context)), id)
        return (await self._attachments.read(id)).configs()

    async def _checked_config(self, given: a2a.TaskPushNotificationConfig, request: Request) -> PushConfig:
        if (request.headers.get("a2a-version") or "0.3").startswith("0."):
            raise errors.PushNotificationNotSupportedError(
                message="push notifications are sent only in the format of A2A 1.0; use a 1.0 client, or poll the task"
            )
        # An ID derived from the URL makes a repeated request replace its own configuration.
        id, authentication = given.id or digest(given.url), given.authentication
        config = PushConfig(id, given.url, given.token, authentication.scheme, authentication.credentials)
        await push.check_config(self._require_push(), config)
        has_push_agent = bool(await self._gateway.mesh.peers(PUSH_CAPABILITY))
        if self._had_push_agent and not has_push_agent:
            _log.warning(
                "no running agent delivers push notifications, so they stay queued for up to 24 hours; "
                "add agent.include(streammesh.gateway.push.push_agent(PATTERNS)) to an agent"
            )
        self._had_push_agent = has_push_agent
        return config


async def _task_of(view: CallView, history: Iterable[dict[str, Any]] = ()) -> a2a.Task:
    if isinstance(view.result, dict | list) and len(codec.encode_record(view.result)) > INLINE_RESULT_BYTES:
        return await asyncio.to_thread(convert.task_of, view, history)
    return convert.task_of(view, history)


def _request(context: ServerCallContext) -> Request:
    request: Request = context.state["request"]
    return request


async def _disconnected(request: Request) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        pass


def _option(params: a2a.SendMessageRequest, name: str) -> str:
    """Return a string from the metadata of the message or the request."""
    value = {**MessageToDict(params.metadata), **MessageToDict(params.message.metadata)}.get(name, "")
    if not isinstance(value, str):
        raise InvalidInput(f"metadata.{name} must be a string")
    return value


def _question_key(view: CallView, chosen: str) -> str:
    keys = [question.key for question in view.questions]
    if not keys:
        raise errors.UnsupportedOperationError(
            message=f"the task {'has ended' if view.final else 'needs no input'}, so it cannot accept this message"
        )
    if chosen in keys or (not chosen and len(keys) == 1):
        return chosen or keys[0]
    raise InvalidInput(
        f"the message does not select an open question; set metadata.question to one of: {', '.join(keys)}"
    )


def _matches(view: CallView, params: a2a.ListTasksRequest) -> bool:
    recent = view.changed_at.timestamp() * 1000 + 0.5 >= params.status_timestamp_after.ToMilliseconds()
    return recent and params.status in (a2a.TASK_STATE_UNSPECIFIED, convert.STATES[view.state])


def _shown(task_id: str, config: PushConfig) -> a2a.TaskPushNotificationConfig:
    """Return a configuration without its token and credentials."""
    authentication = a2a.AuthenticationInfo(scheme=config.scheme) if config.scheme else None
    return a2a.TaskPushNotificationConfig(id=config.id, task_id=task_id, url=config.url, authentication=authentication)
