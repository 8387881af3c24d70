"""The HTTP API: JSON requests, server-sent events and inbound webhooks."""

from __future__ import annotations

import hmac
import re
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress
from hashlib import sha256
from typing import Any

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from streammesh.errors import ConfigError, PayloadError
from streammesh.gateway.application import Adapter, Gateway
from streammesh.gateway.callers import Caller, caller_of
from streammesh.gateway.calls import StreamItem
from streammesh.gateway.guard import BadRequest
from streammesh.gateway.openapi import MAX_PAGE, MAX_WAIT_S, openapi_document
from streammesh.gateway.problems import CallError, InvalidInput, UnknownName
from streammesh.gateway.views import CallView, ChunksLost
from streammesh.serialization import codec
from streammesh.tasks.result_stream import Chunk, Restarted
from streammesh.wire.gateway_calls import HOOK_OWNER
from streammesh.wire.names import check_name

KEEP_ALIVE_S = 15.0
_SHOWN = ("id", "name", "state", "result", "error", "progress", "status", "questions", "created_at", "changed_at")


def adapter(gateway: Gateway) -> Adapter:
    api = HttpApi(gateway)
    routes = [
        Route("/openapi.json", api.openapi),
        Route("/v1/start/{name}", api.start, methods=["POST"]),
        Route("/v1/hooks/{name}", api.hook, methods=["POST"]),
        Route("/v1/calls", api.list),
        Route("/v1/calls/{id}", api.get),
        Route("/v1/calls/{id}/stream", api.stream),
        Route("/v1/calls/{id}/cancel", api.cancel, methods=["POST"]),
        Route("/v1/calls/{id}/answers/{key}", api.answer, methods=["POST"]),
        Route("/v1/calls/{id}/answers/{key}/decline", api.decline, methods=["POST"]),
        Route("/v1/calls/{id}/signals/{name}", api.signal, methods=["POST"]),
    ]
    return Adapter(routes, public=lambda method, path: method == "POST" and path.startswith("/v1/hooks/"))


class HttpApi:
    """The endpoints of one gateway."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._calls = gateway.calls
        self._signals = sorted(gateway.options.get("signals") or ())
        self._hooks: Mapping[str, str] = gateway.options.get("hooks") or {}
        for name, secret in self._hooks.items():
            if len(secret) < 16:
                raise ConfigError(
                    f"the secret of the webhook {check_name(name)} is too short; it needs at least 16 characters"
                )

    async def openapi(self, request: Request) -> Response:
        offers = await self._calls.offers(caller_of(request))
        return _json(openapi_document(offers, self._signals, self._gateway.base_url(request)))

    async def start(self, request: Request) -> Response:
        caller, wait, payload = caller_of(request), _wait(request), await _body(request, {})
        key = request.headers.get("idempotency-key") or None
        view = await self._calls.submit(caller, request.path_params["name"], payload, key=key)
        if wait and not view.final:
            view = await self._calls.wait(caller, view.id, wait)
        location = f"{self._gateway.base_url(request)}/v1/calls/{view.id}"
        return _json(_shown(view), 200 if view.final else 202, {"location": location})

    async def hook(self, request: Request) -> Response:
        name, body = request.path_params["name"], await request.body()
        signature = request.headers.get("x-hub-signature-256") or request.headers.get("x-signature-256", "")
        expected = hmac.new(self._hooks.get(name, "").encode(), body, sha256).hexdigest()
        valid = hmac.compare_digest(signature.removeprefix("sha256=").lower().encode(), expected.encode())
        if not valid or name not in self._hooks:
            raise BadRequest(
                403,
                "the webhook is unknown, or its signature is missing or wrong; send the body's HMAC-SHA256 in the "
                "header X-Signature-256: sha256=HEX",
            )
        # A delivery ID in a header is not signed, so a replay could change it.
        key = sha256(body).hexdigest()
        view = await self._calls.submit(Caller(HOOK_OWNER + name), name, {"event": await _body(request, None)}, key=key)
        return _json({"id": view.id}, 202)

    async def list(self, request: Request) -> Response:
        limit = request.query_params.get("limit", "50")
        if not re.fullmatch(r"[0-9]{1,3}", limit) or not 1 <= int(limit) <= MAX_PAGE:
            raise InvalidInput(f"the query parameter 'limit' must be an integer from 1 to {MAX_PAGE}")
        cursor = request.query_params.get("cursor") or None
        page = await self._calls.list(caller_of(request), limit=int(limit), cursor=cursor)
        return _json({"calls": [_shown(view) for view in page], "cursor": page.cursor})

    async def get(self, request: Request) -> Response:
        return _json(_shown(await self._calls.wait(*_target(request), _wait(request))))

    async def stream(self, request: Request) -> Response:
        after = request.headers.get("last-event-id") or request.query_params.get("after", "")
        items = self._calls.stream(*_target(request), after, idle=KEEP_ALIVE_S)
        return _EventStream(await anext(items), items)

    async def cancel(self, request: Request) -> Response:
        return _json(_shown(await self._calls.cancel(*_target(request))))

    async def answer(self, request: Request) -> Response:
        if not await request.body():
            raise BadRequest(400, 'the request body is empty; send the answer as a JSON value, such as "yes"')
        await self._calls.answer(*_target(request), request.path_params["key"], await _body(request, None))
        return Response(status_code=204)

    async def decline(self, request: Request) -> Response:
        await self._calls.decline(*_target(request), request.path_params["key"])
        return Response(status_code=204)

    async def signal(self, request: Request) -> Response:
        name, key = request.path_params["name"], request.headers.get("idempotency-key", "")
        if name not in self._signals:
            raise UnknownName("no signal of this name is exposed; an operator can add it with --signal")
        await self._calls.signal(*_target(request), name, await _body(request, None), key=key)
        return Response(status_code=204)


def _target(request: Request) -> tuple[Caller, str]:
    return caller_of(request), request.path_params["id"]


def _wait(request: Request) -> float:
    with suppress(ValueError):
        if 0 <= (wait := float(request.query_params.get("wait", 0))) <= MAX_WAIT_S:
            return wait
    raise InvalidInput(f"the query parameter 'wait' must be a number of seconds from 0 to {MAX_WAIT_S}")


async def _body(request: Request, default: Any) -> Any:
    body = await request.body()
    try:
        return codec.decode(body, what="body") if body else default
    except PayloadError as error:
        raise BadRequest(400, str(error)) from None


def _shown(view: CallView) -> dict[str, Any]:
    return {name: getattr(view, name) for name in _SHOWN}


def _encode(value: Any) -> bytes:
    return codec.encode(value, limit=2 * codec.MAX_RECORD, depth=2 * codec.MAX_DEPTH)


def _json(value: Any, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    return Response(_encode(value), status, {"cache-control": "no-store", **(headers or {})}, "application/json")


def _event(item: StreamItem) -> bytes:
    data: dict[str, Any]
    match item:
        case CallView():
            return b"event: call\ndata: %s\n\n" % _encode(_shown(item))
        case Chunk():
            kind, data = b"chunk", {"value": item.value, "step": item.step}
        case Restarted():
            kind, data = b"restarted", {"step": item.step}
        case ChunksLost():
            kind, data = b"gap", {}
        case _:
            return b": keep-alive\n\n"
    return b"event: %s\nid: %s\ndata: %s\n\n" % (kind, item.cursor.encode(), _encode(data))


class _EventStream(StreamingResponse):
    """Sends stream items as server-sent events. Only a complete stream has the event ``end``."""

    def __init__(self, first: StreamItem, items: AsyncGenerator[StreamItem]) -> None:
        self._items = items
        headers = {"cache-control": "no-store", "x-accel-buffering": "no"}
        super().__init__(self._events(first), headers=headers, media_type="text/event-stream")

    async def _events(self, first: StreamItem) -> AsyncGenerator[bytes]:
        yield _event(first)
        # The status line has been sent, so an error can only end the stream. The client then reconnects.
        with suppress(CallError):
            async for item in self._items:
                yield _event(item)
                if isinstance(item, CallView) and item.final:
                    yield b"event: end\ndata: {}\n\n"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with aclosing(self._items):
            await super().__call__(scope, receive, send)
