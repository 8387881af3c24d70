"""A connection outside the application's pool, which an event loop can use and can close even if it hangs."""

from __future__ import annotations

import asyncio
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

from streammesh.runtime.protected_tasks import background_task
from streammesh.runtime.trace_context import suppress_instrumentation
from streammesh.sql_drivers.driver import Driver, SqlResult, Unpooled

#: A statement and its values.
Statement = tuple[str, Mapping[str, Any]]

#: The time for an orderly rollback and disconnection.
CLOSE_S = 1.0


class _Closing(Exception):
    """Rolls back the open transaction."""


def dedicated_connection(driver: Driver) -> DedicatedConnection:
    """Return a connection that is not open yet. The caller must close it."""
    return _InThread(driver) if driver.supports_blocking else _OnLoop(driver)


class DedicatedConnection(ABC):
    """Runs one operation at a time. To stop one, call `close`: after a cancellation, libraries wait for the server."""

    _unpooled: Unpooled

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        #: The library's connection while a transaction is open.
        self._connection: Any = None
        self._operation: asyncio.Future[Any] | None = None
        #: Closing this stack makes a waiting operation fail.
        self._cut = ExitStack()
        self._socket: socket.socket | None = None

    def open(self) -> asyncio.Future[None]:
        """Connect."""
        self._operation = self._submit(self._open)
        return self._operation

    def run(self, statements: Sequence[Statement], *, commit: bool = False) -> asyncio.Future[list[SqlResult]]:
        """Run statements in the open transaction, or in a new one."""
        self._operation = self._submit(partial(self._run, statements, commit))
        return self._operation

    async def close(self) -> None:
        """Roll back and disconnect. Takes at most `CLOSE_S`, and ignores errors."""
        if self._operation is None:
            return
        if not self._operation.done():
            self._cut.close()
        closing = self._submit(self._close)
        self._operation.add_done_callback(_ignore_error)
        closing.add_done_callback(_ignore_error)
        closing.add_done_callback(lambda _: self._socket.close() if self._socket else None)
        try:
            await asyncio.wait([closing], timeout=CLOSE_S)
        finally:
            # After an orderly close, the connection may be back in a pool from which the engine's `creator` took it.
            if not closing.done():
                self._cut.close()
                self._operation.cancel()

    def _opened(self, unpooled: Unpooled) -> None:
        self._unpooled, raw = unpooled, unpooled.raw
        if hasattr(raw, "terminate"):
            self._cut.callback(raw.terminate)
        elif hasattr(raw, "fileno"):
            # The library may close its descriptor at any time, and another file could then get that number.
            self._socket = socket.socket(fileno=socket.dup(raw.fileno()))
            self._cut.callback(_shut_down, self._socket)

    @abstractmethod
    def _submit(self, operation: Callable[[], Any]) -> asyncio.Future[Any]: ...
    @abstractmethod
    def _open(self) -> Any: ...
    @abstractmethod
    def _run(self, statements: Sequence[Statement], commit: bool) -> Any: ...
    @abstractmethod
    def _close(self) -> Any: ...


class _InThread(DedicatedConnection):
    """Connections of Django and SQLite must stay in one thread. It is a daemon, because connecting may hang."""

    def __init__(self, driver: Driver) -> None:
        super().__init__(driver)
        self._lifetime, self._transaction = ExitStack(), ExitStack()
        self._jobs = SimpleQueue[tuple[Callable[[], Any], Future[Any]]]()
        self._closed = False

    def open(self) -> asyncio.Future[None]:
        threading.Thread(target=self._serve, name="streammesh-sql", daemon=True).start()
        return super().open()

    def _submit(self, operation: Callable[[], Any]) -> asyncio.Future[Any]:
        future = Future[Any]()
        future.set_running_or_notify_cancel()
        self._jobs.put((operation, future))
        return asyncio.wrap_future(future)

    def _serve(self) -> None:
        suppress_instrumentation()
        while not self._closed:
            operation, future = self._jobs.get()
            try:
                future.set_result(operation())
            except BaseException as error:
                future.set_exception(error)

    def _open(self) -> None:
        self._opened(self._lifetime.enter_context(self._driver.unpooled()))

    def _run(self, statements: Sequence[Statement], commit: bool) -> list[SqlResult]:
        if self._connection is None:
            self._connection = self._transaction.enter_context(self._unpooled.begin())
        # A failure rolls back now. Otherwise SQLite would stay locked for as long as the event loop is blocked.
        with self._transaction:
            results = [self._driver.execute(self._connection, text, **values) for text, values in statements]
            if commit:
                self._connection = None
            else:
                self._transaction = self._transaction.pop_all()
        return results

    def _close(self) -> None:
        self._closed = True
        with self._lifetime, self._transaction:
            raise _Closing


class _OnLoop(DedicatedConnection):
    def __init__(self, driver: Driver) -> None:
        super().__init__(driver)
        self._lifetime, self._transaction = AsyncExitStack(), AsyncExitStack()

    def _submit(self, operation: Callable[[], Any]) -> asyncio.Future[Any]:
        return background_task(operation())

    async def _open(self) -> None:
        self._opened(await self._lifetime.enter_async_context(self._driver.unpooled_async()))

    async def _run(self, statements: Sequence[Statement], commit: bool) -> list[SqlResult]:
        if self._connection is None:
            self._connection = await self._transaction.enter_async_context(self._unpooled.begin())
        results = [await self._driver.execute(self._connection, text, **values) for text, values in statements]
        if commit:
            self._connection = None
            await self._transaction.aclose()
        return results

    async def _close(self) -> None:
        assert self._operation is not None
        async with self._lifetime, self._transaction:
            await asyncio.wait([self._operation])
            raise _Closing


def _ignore_error(done: asyncio.Future[Any]) -> None:
    if not done.cancelled():
        done.exception()


def _shut_down(duplicate: socket.socket) -> None:
    with duplicate, suppress(OSError):
        duplicate.shutdown(socket.SHUT_RDWR)
