"""Parking runs no workflow code and frees its memory. A run that ends executes its `finally` blocks once."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import weakref
from collections.abc import AsyncGenerator, Generator
from typing import Any

import anyio
import pytest

from streammesh.runs.engine.cpython import coroutine_drop
from streammesh.runs.run import Run
from tests.runs.shapes import SHAPES, Shape
from tests.runs.world import World, collect_what_others_left, execute


@pytest.fixture(autouse=True)
def nothing_of_others() -> None:
    collect_what_others_left()


class Local:
    """Something in a frame."""


class Block:
    def __init__(self, ran: list[str]) -> None:
        self.ran = ran

    def __enter__(self) -> None:
        return None

    def __exit__(self, *_: Any) -> None:
        self.ran.append("block")

    async def __aenter__(self) -> None:
        return None

    async def __aexit__(self, *_: Any) -> None:
        self.ran.append("async block")


class Deep:
    """A workflow that waits in all sorts of `finally`; what ran is in ``ran``, what it holds in ``held``."""

    def __init__(self) -> None:
        self.ran: list[str] = []
        self.held: list[weakref.ref[Local]] = []

    async def __call__(self, run: Run) -> str:
        ran = self.ran

        @contextlib.contextmanager
        def managed() -> Generator[None]:
            try:
                yield
            finally:
                ran.append("context manager")

        @contextlib.asynccontextmanager
        async def managed_async() -> AsyncGenerator[None]:
            try:
                yield
            finally:
                ran.append("async context manager")

        def numbers() -> Generator[int]:
            try:
                yield 1
                yield 2
            finally:
                ran.append("generator")

        async def items() -> AsyncGenerator[int]:
            try:
                yield 1
                await waits()
                yield 2
            finally:
                ran.append("async generator")

        async def waits() -> None:
            local = Local()
            self.held.append(weakref.ref(local))
            try:
                await run.signal("go")
            finally:
                ran.append("finally")

        async def iterates() -> None:
            kept, also = numbers(), [numbers()]
            next(kept)
            next(also[0])
            async for _ in items():
                pass

        async def blocks() -> None:
            with managed(), Block(ran), contextlib.ExitStack() as stack:
                stack.enter_context(managed())
                async with managed_async(), Block(ran), asyncio.timeout(100), asyncio.Lock():
                    await waits()

        async def groups() -> None:
            async with asyncio.TaskGroup() as group:
                group.create_task(waits())
                group.create_task(blocks())
                await asyncio.shield(asyncio.gather(waits(), iterates()))

        try:
            tasks = [asyncio.create_task(groups()), asyncio.ensure_future(blocks())]
            await asyncio.wait(tasks)
        except BaseException as error:
            ran.append(type(error).__name__)
            raise
        finally:
            ran.append("root")
        return "ended"


def begun(function: Any) -> list[dict[str, Any]]:
    world = World(Shape("deep", function))
    return world.journal


def test_parking_frees_locals_without_running_finally_blocks() -> None:
    deep = Deep()
    gc.collect()
    gc.disable()
    try:
        execution = execute(deep, begun(deep))
        assert len(deep.held) == 5
        assert all(local() is not None for local in deep.held)
        execution.close()
        assert [local() for local in deep.held] == [None] * 5
        assert deep.ran == []
    finally:
        gc.enable()
    gc.collect()
    assert deep.ran == []


def test_each_cleanup_block_executes_once_when_the_run_finishes() -> None:
    deep = Deep()
    journal = [*begun(deep), *({"what": "signal", "name": "go", "payload": n} for n in range(20))]
    for length in range(1, len(journal)):
        execute(deep, journal[:length]).close()
    deep.ran.clear()
    execution = execute(deep, journal)
    assert execution.ending()[0] == "succeeded"
    execution.close()
    gc.collect()
    assert deep.ran.count("root") == 1
    assert deep.ran.count("finally") == 5
    assert deep.ran.count("context manager") == 4
    assert deep.ran.count("async context manager") == 2
    assert deep.ran.count("generator") == 2
    assert deep.ran.count("async generator") == 1


def test_sample_workflows_unload_without_errors_at_any_point_in_their_journals() -> None:
    for shape in SHAPES.values():
        world = World(shape, 3)
        world.run()
        for journal in (*world.generations, world.journal):
            for length in range(1, len(journal)):
                execute(shape.function, journal[:length]).close()
    gc.collect()


def test_finally_blocks_execute_on_parking_if_discarding_coroutines_is_unsupported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert coroutine_drop._works()
    monkeypatch.setattr(coroutine_drop, "_works", lambda: False)
    deep = Deep()
    execute(deep, begun(deep)).close()
    assert deep.ran.count("finally") == 5
    assert deep.ran.count("root") == 1


def test_parked_run_does_not_keep_unread_signals_in_memory() -> None:
    """They are large, and come again with the journal."""

    async def waits(run: Run) -> None:
        await run.signal("go")

    journal = World(Shape("waits", waits, first=(("other", "x" * 1000),))).journal
    execution = execute(waits, journal)
    assert [name for name, _ in execution.signals.unread()] == ["other"]
    execution.close()
    assert [*execution.signals.unread()] == []


def test_run_parked_in_an_anyio_scope_is_freed() -> None:
    held = []

    async def scoped(run: Run) -> None:
        local = Local()
        held.append(weakref.ref(local))
        with anyio.move_on_after(86_400):
            async with anyio.create_task_group() as group:
                group.start_soon(run.signal, "never")

    execute(scoped, [{"what": "start", "workflow": "scoped", "version": 1, "input": {}}]).close()
    collect_what_others_left()
    assert held[0]() is None


def test_parking_inside_an_opentelemetry_span_logs_no_error(caplog: pytest.LogCaptureFixture) -> None:
    tracer = pytest.importorskip("opentelemetry.sdk.trace").TracerProvider().get_tracer("orders")

    async def waits(run: Run) -> None:
        with tracer.start_as_current_span("cool off"):
            await run.signal("never")

    execute(waits, World(Shape("waits", waits)).journal).close()
    gc.collect()
    assert caplog.messages == []
