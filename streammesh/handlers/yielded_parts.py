"""Handlers that yield: each part is given out as it comes, and the result is made of all of them."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing, closing, suppress
from typing import Any

from streammesh.declarations.signature import returned, written
from streammesh.errors import PayloadError
from streammesh.handlers.context import TaskContext
from streammesh.handlers.handler import Handler
from streammesh.runs.step_arguments.argument_copies import snapshot
from streammesh.runtime.give_way import give_way
from streammesh.serialization import codec
from streammesh.serialization.pydantic_builder import has_serializer
from streammesh.serialization.value_errors import Unbuildable, ValueMismatch

#: The most bytes of all parts that a worker process sends to its agent for ``result=``.
PARTS = 64 * 1024 * 1024


def generate(handler: Handler, context: TaskContext, arguments: dict[str, Any]) -> Any:
    """Run a plain generator, and make the result of its parts."""
    return made_of(handler, collect(handler, context, arguments), built=_has_own_form(handler))


async def generate_async(handler: Handler, context: TaskContext, arguments: dict[str, Any]) -> Any:
    """Run an async generator, and make the result of its parts."""
    return made_of(handler, await collect_async(handler, context, arguments), built=_has_own_form(handler))


def made_of(handler: Handler, parts: list[Any], *, built: bool = False) -> Any:
    """The result that the handler makes of its parts, which it gets as its annotation says; they are JSON, unless they
    are ``built``."""
    if handler.result is None:
        return parts
    with suppress(ValueMismatch, Unbuildable, PayloadError):
        if shape := returned(handler.function):
            parts = shape.build(codec.decode(written(handler.function, parts)) if built else parts)
    return handler.result(parts)


def for_the_agent(handler: Handler, result: Any) -> bytes:
    """The JSON that a worker process sends. Parts of which the agent makes the result may be larger than a result."""
    if handler.result is None or _has_own_form(handler):
        return written(handler.function, result)
    return codec.encode(result, limit=PARTS, what="list of the parts")


def collect(handler: Handler, context: TaskContext, arguments: dict[str, Any]) -> list[Any]:
    """Run a plain generator to its end, and return its parts as they are after JSON. It ends between two parts where
    the task was asked to stop."""
    parts: list[Any] = []
    kinds: set[type] = set()
    with closing(handler.function(**arguments)) as yielded:
        while not context.cancel_requested:
            try:
                part = next(yielded)
            except StopIteration as end:
                if end.value is None:
                    return parts
                raise TypeError(
                    f"{handler.capability} yields, so its result is made of the parts, and it returned a "
                    f"{type(end.value).__name__} as well; yield that, or leave it out"
                ) from None
            parts.append(_give(handler, context, part, kinds))
    raise asyncio.CancelledError


async def collect_async(handler: Handler, context: TaskContext, arguments: dict[str, Any]) -> list[Any]:
    """The same for an async generator; it waits at a ``yield`` while too much is unwritten, and lets others work on its
    loop where it has everything at hand."""
    parts: list[Any] = []
    kinds: set[type] = set()
    since = time.monotonic()
    async with aclosing(handler.function(**arguments)) as yielded:
        async for part in yielded:
            parts.append(_give(handler, context, part, kinds))
            await context.drain()
            since = await give_way(since)
    return parts


def _give(handler: Handler, context: TaskContext, part: Any, kinds: set[type]) -> Any:
    """Give out a part, and return it as its readers get it: the generator may change the object afterwards. The first
    part of each class is checked as a result is; ``kinds`` are those that came before. Where a serializer of the
    annotation is to write the result, it returns a copy."""
    text = codec.encode(part, what="chunk", limit=codec.CHUNK_BYTES)
    if type(part) not in kinds:
        if _has_own_form(handler):
            context.chunks.give(context, text)
            return snapshot(part)
        kinds.add(type(part))
        with suppress(PayloadError):
            written(handler.function, [part])
    context.chunks.give(context, text)
    return codec.decode(text)


def _has_own_form(handler: Handler) -> bool:
    with suppress(Unbuildable):
        shape = returned(handler.function)
        return shape is not None and any(map(has_serializer, shape.pydantic))
    return False
