"""Generator handlers, whose yielded chunks are streamed and then combined into the result."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing, closing, suppress
from typing import Any

from streammesh.declarations.signature import returned, written
from streammesh.errors import PayloadError
from streammesh.handlers.context import TaskContext
from streammesh.handlers.handler import Handler
from streammesh.runtime.argument_copies import snapshot
from streammesh.runtime.give_way import give_way
from streammesh.serialization import codec
from streammesh.serialization.pydantic_builder import has_serializer
from streammesh.serialization.value_errors import Unbuildable, ValueMismatch

#: The maximum total bytes of chunks that a worker process sends to its agent for ``result=``.
PARTS = 64 * 1024 * 1024


def generate(handler: Handler, context: TaskContext, arguments: dict[str, Any]) -> Any:
    """Run a generator handler and return its combined result."""
    return made_of(handler, collect(handler, context, arguments), built=_has_custom_serializer(handler))


async def generate_async(handler: Handler, context: TaskContext, arguments: dict[str, Any]) -> Any:
    """Run an async generator handler and return its combined result."""
    return made_of(handler, await collect_async(handler, context, arguments), built=_has_custom_serializer(handler))


def made_of(handler: Handler, parts: list[Any], *, built: bool = False) -> Any:
    """Apply ``result=`` to the chunks, converted to their annotated type. Unless ``built``, the chunks are JSON."""
    if handler.result is None:
        return parts
    with suppress(ValueMismatch, Unbuildable, PayloadError):
        if shape := returned(handler.function):
            parts = shape.build(codec.decode(written(handler.function, parts), limit=PARTS) if built else parts)
    return handler.result(parts)


def for_the_agent(handler: Handler, result: Any) -> bytes:
    """Serialize a worker process's reply. Chunks that the agent will combine may exceed the result size limit."""
    if handler.result is None or _has_custom_serializer(handler):
        return written(handler.function, result)
    return codec.encode(result, limit=PARTS, what="list of the parts")


def collect(handler: Handler, context: TaskContext, arguments: dict[str, Any]) -> list[Any]:
    """Exhaust a generator and return its chunks after a JSON round trip. Check for cancellation between chunks."""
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
                    f"{handler.capability} is a generator, so its result is built from the yielded chunks, but it also "
                    f"returned a {type(end.value).__name__}; yield that value or remove it"
                ) from None
            parts.append(_emit(handler, context, part, kinds))
    raise asyncio.CancelledError


async def collect_async(handler: Handler, context: TaskContext, arguments: dict[str, Any]) -> list[Any]:
    """Work like `collect` for an async generator, applying backpressure and yielding to the event loop."""
    parts: list[Any] = []
    kinds: set[type] = set()
    since = time.monotonic()
    async with aclosing(handler.function(**arguments)) as yielded:
        async for part in yielded:
            parts.append(_emit(handler, context, part, kinds))
            await context.drain()
            since = await give_way(since)
    return parts


def _emit(handler: Handler, context: TaskContext, part: Any, kinds: set[type]) -> Any:
    """Emit a chunk and return a copy, because the generator may mutate the original.

    The copy is a JSON round trip, unless the annotation has a custom serializer. The first chunk of each class is
    validated like a result. ``kinds`` holds the classes already seen.
    """
    text = codec.encode(part, what="chunk", limit=codec.CHUNK_BYTES)
    if type(part) not in kinds:
        if _has_custom_serializer(handler):
            context.chunks.give(context, text)
            return snapshot(part)
        kinds.add(type(part))
        with suppress(PayloadError):
            written(handler.function, [part])
    context.chunks.give(context, text)
    return codec.decode(text)


def _has_custom_serializer(handler: Handler) -> bool:
    with suppress(Unbuildable):
        shape = returned(handler.function)
        return shape is not None and any(map(has_serializer, shape.pydantic))
    return False
