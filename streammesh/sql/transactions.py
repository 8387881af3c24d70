"""Exactly-once transactions. A marker row commits together with the function's writes and holds its result.

The marker is inserted first. A concurrent attempt therefore waits at its insert, and never runs the function.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import random
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator
from concurrent import futures
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from streammesh.declarations.declaration_checks import signature_of
from streammesh.declarations.signature import returned_by_call, written
from streammesh.declarations.step_name import recorded_qualname
from streammesh.errors import ConfigError, InvalidPayload
from streammesh.runtime.host_exit import hosts_an_agent
from streammesh.runtime.protected_tasks import running_loop
from streammesh.serialization import codec
from streammesh.serialization.value_errors import Unbuildable, ValueMismatch
from streammesh.sql.arguments import check_equal, digests_of
from streammesh.sql.statements import Statements
from streammesh.sql.tables import Table
from streammesh.sql_drivers.database_errors import (
    AFTER_COMMIT,
    describe,
    explain_missing_table,
    is_conflict,
    is_disconnect,
    is_pool_timeout,
    is_read_only,
)
from streammesh.sql_drivers.driver import Driver, SqlResult
from streammesh.sql_drivers.outside_writes import WriteWatch, watching
from streammesh.text.printable import logger
from streammesh.wire.work_key import ENDED, WorkAttempt, current_attempt

_log = logger("streammesh.sql")

MAX_RETRIES = 10
#: The delays between reconnections double up to this value, and add up to about 30 seconds.
MAX_RECONNECT_DELAY_S = 5.0
#: Each try on a read-only server removes one connection from the pool, so 30 seconds must have many tries.
READ_ONLY_RETRIES, READ_ONLY_DELAY_S = 60, 0.5
MAX_CONFLICT_DELAY_S = 2.0
#: A call logs a warning after this many conflicts, which take about a minute.
MANY_CONFLICTS = 60

_running: ContextVar[_Declared | None] = ContextVar("streammesh_transaction", default=None)


@dataclass(frozen=True, slots=True)
class _Declared:
    given_name: str | None
    function: Callable[..., Any]
    #: The parameters that callers pass, and those that may differ between attempts.
    signature: inspect.Signature
    ignored: frozenset[str]
    driver: Driver
    sql: Statements
    markers: Table
    _warned: threading.Lock = field(default_factory=threading.Lock)

    @property
    def name(self) -> str:
        """Read for each call, because a `step_name` above the transaction's decorator applies later."""
        return self.given_name or recorded_qualname(self.function)

    def warn_of_outside_write(self) -> None:
        """Warn once. An error would break deliberate writes, such as those to an audit log."""
        if self._warned.acquire(blocking=False):
            _log.warning(
                "transaction %s writes through another session or connection, so that write can be lost or repeated; "
                "unless this is deliberate, %s",
                self.name,
                self.driver.outside_write_fix,
            )


def exactly_once(
    function: Any, name: str | None, ignore: Collection[str], driver: Driver, statements: Statements, markers: Table
) -> Callable[..., Any]:
    """Wrap a transaction function. Raises ConfigError if the driver cannot run it."""
    _check_function(function, driver)
    signature = signature_of(function)
    if driver.passes_connection:
        signature = signature.replace(parameters=[*signature.parameters.values()][1:])
    ignored = frozenset([ignore] if isinstance(ignore, str) else ignore)
    if unknown := ignored - signature.parameters.keys():
        raise ConfigError(
            f"@db.transaction on {function.__name__}: ignore= has the unknown parameter {min(unknown)!r}; choose "
            f"from {[*signature.parameters]}"
        )
    declared = _Declared(name, function, signature, ignored, driver, statements, markers)

    def blocking(*args: Any, **kwargs: Any) -> Any:
        call = _TransactionCall(declared, args, kwargs)
        with call.reserved():
            while True:
                try:
                    return call.run()
                except Exception as error:
                    time.sleep(call.delay_or_raise(error))

    async def asynchronous(*args: Any, **kwargs: Any) -> Any:
        call = _TransactionCall(declared, args, kwargs)
        with call.reserved():
            while True:
                try:
                    return await call.run_async()
                except Exception as error:
                    await asyncio.sleep(call.delay_or_raise(error))

    wrapper: Any = functools.wraps(function)(asynchronous if inspect.iscoroutinefunction(function) else blocking)
    wrapper.__signature__ = signature
    # A run leaves these arguments out of the task's ID. Decorators that use `functools.wraps` copy the attribute.
    wrapper.__streammesh_ignored__ = ignored
    return wrapper  # type: ignore[no-any-return]


def _check_function(function: Any, driver: Driver) -> None:
    if not (inspect.isfunction(function) or inspect.ismethod(function)) or hasattr(function, "__streammesh__"):
        raise ConfigError(
            "@db.transaction needs a plain function; put it directly above the def, below decorators such as "
            "@agent.capability(…) or @task"
        )
    where = f"@db.transaction on {function.__name__}"
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigError(f"{where}: a generator would run after the commit; return a list instead")
    if inspect.iscoroutinefunction(function):
        if not driver.supports_async:
            raise ConfigError(f"{where}: this Database has synchronous connections; use def instead of async def")
    elif not driver.supports_blocking:
        raise ConfigError(f"{where}: this Database has async connections; use async def instead of def")
    first = next(iter(signature_of(function).parameters.values()), None)
    if driver.passes_connection and (not first or first.kind > first.POSITIONAL_OR_KEYWORD or first.name == "self"):
        raise ConfigError(
            f"{where}: the first parameter must receive the session or connection, as in "
            f"def {function.__name__}(session, …)"
        )


@functools.cache
def _warn_without_marker(name: str) -> None:
    _log.warning(
        "transaction %s runs in a thread that belongs to no task or step, so every call commits. If a handler started "
        "the thread, a retry repeats the write; use asyncio.to_thread or contextvars.copy_context().run",
        name,
    )


def _knows_of_stop(attempt: WorkAttempt) -> bool:
    """Return whether the code of a stopped attempt has been told, so that a new call is deliberate cleanup."""
    # A coroutine always gets the cancellation, but a thread or task that it starts cannot see that exception.
    return (
        attempt.saw_stop
        or inspect.iscoroutinefunction(attempt.function)
        or isinstance(sys.exception(), asyncio.CancelledError | futures.CancelledError)
    )


class _TransactionCall:
    """One call of a transaction function, with its retries."""

    def __init__(self, declared: _Declared, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._declared, self._args, self._kwargs = declared, args, kwargs
        self._name, self._driver, self._sql = declared.name, declared.driver, declared.sql
        self._attempt = current_attempt()
        if self._attempt is None and hosts_an_agent() and threading.current_thread() is not threading.main_thread():
            _warn_without_marker(self._name)
        #: None outside a task or step.
        self._marker = None if self._attempt is None else f"{self._attempt.key} {self._name}"
        #: None if the function is the handler or step itself, whose key already stands for its arguments.
        self._digests: dict[str, str] | None = None
        self._is_cleanup = False
        if self._attempt is not None and getattr(self._attempt.function, "__wrapped__", None) is not declared.function:
            arguments = declared.signature.bind(*args, **kwargs).arguments
            self._digests = digests_of(self._name, arguments, declared.ignored, salt=self._attempt.key)
            self._is_cleanup = self._attempt.stopped and _knows_of_stop(self._attempt)
        self._conflicts = self._reconnects = self._read_only_tries = 0
        self._connected = self._committing = self._in_doubt = False
        try:
            self._shape = returned_by_call(declared.function, self._arguments(None), kwargs)
        except Unbuildable as error:
            raise ConfigError(
                f"transaction {self._name} has an unsupported return annotation: {error}. Its result is stored as "
                "JSON, so return an ID, a dataclass or a Pydantic model"
            ) from None

    @contextmanager
    def reserved(self) -> Iterator[None]:
        """Reject a second call in this attempt, which would find the marker of the first call and do nothing."""
        if (outer := _running.get()) is not None and outer.driver is self._driver:
            raise ConfigError(
                f"transaction {outer.name} called transaction {self._name}, but transactions cannot be nested; move "
                "the shared code to a function without @db.transaction"
            )
        called = set() if self._attempt is None else self._attempt.transactions
        if self._name in called:
            raise ConfigError(
                f"transaction {self._name} was already called in this task or step, and commits only once for each; "
                "loop inside the function, or make each call a separate step or task. If two functions share this "
                "name, use @db.transaction(name=…)"
            )
        called.add(self._name)
        try:
            # A transaction of another database may be running, but this call has its own marker.
            with explain_missing_table(), watching(None):
                yield
        except BaseException as error:
            if self._in_doubt:
                error.add_note(f"transaction {self._name} may have committed, because its commit was not answered")
            called.discard(self._name)
            raise

    def run(self) -> Any:
        """Run one transaction on a blocking connection."""
        self._raise_if_stopped()
        with self._driver.begin() as connection:
            self._connected, execute = True, functools.partial(self._driver.execute, connection)
            bound = self._declared.markers.bind(execute) if self._marker else execute
            query = functools.partial(bound, id=self._marker)
            if self._marker and not query(self._sql.insert_marker).changed:
                return self._stored(query(self._sql.read_result))
            with self._watching(connection), self._driver.session(connection) as session, self._running():
                value = self._declared.function(*self._arguments(session), **self._kwargs)
            text, result = self._serialized(value)
            if self._marker:
                query(self._sql.save_result, result=text)
            self._raise_if_stopped()
            self._committing = True
            return result

    async def run_async(self) -> Any:
        """Run one transaction on an async connection."""
        self._raise_if_stopped()
        async with self._driver.begin_async() as connection:
            self._connected, execute = True, functools.partial(self._driver.execute, connection)
            bound = await self._declared.markers.bind_async(execute) if self._marker else execute
            query = functools.partial(bound, id=self._marker)
            if self._marker and not (await query(self._sql.insert_marker)).changed:
                return self._stored(await query(self._sql.read_result))
            # SQLAlchemy's events name the synchronous connection.
            with self._watching(getattr(connection, "sync_connection", connection)):
                async with self._driver.session_async(connection) as session:
                    with self._running():
                        value = await self._declared.function(*self._arguments(session), **self._kwargs)
            text, result = self._serialized(value)
            if self._marker:
                await query(self._sql.save_result, result=text)
            self._raise_if_stopped()
            self._committing = True
            return result

    def delay_or_raise(self, error: Exception) -> float:
        """Return the seconds to wait before the next try. Raise ``error`` if a retry is useless or unsafe."""
        if AFTER_COMMIT in getattr(error, "__notes__", ()):
            raise error
        # asyncpg raises a plain OSError if it cannot connect.
        cannot_connect = not self._connected and (isinstance(error, OSError) or is_pool_timeout(error))
        disconnected = cannot_connect or is_disconnect(error)
        self._in_doubt |= disconnected and self._committing
        self._connected = self._committing = False
        if self._driver.in_transaction():
            raise error
        if is_conflict(error):
            return self._conflict_delay(error)
        # Only the marker can tell whether an unanswered commit took effect.
        if disconnected and self._marker:
            return self._reconnect_delay(error)
        raise error

    def _conflict_delay(self, error: Exception) -> float:
        self._conflicts += 1
        self._reconnects = self._read_only_tries = 0
        # Nothing can stop an attempt that blocks the event loop. On SQLite, a function may wait for its own lock.
        blocks_loop = running_loop() is not None and not inspect.iscoroutinefunction(self._declared.function)
        bounded = self._attempt is None or self._is_cleanup or blocks_loop or not self._sql.postgres
        if bounded and self._conflicts > MAX_RETRIES:
            raise error
        if self._conflicts == MANY_CONFLICTS:
            _log.warning(
                "transaction %s keeps trying after %d conflicts: %s", self._name, MANY_CONFLICTS, describe(error)
            )
        return random.uniform(0, min(MAX_CONFLICT_DELAY_S, 0.005 * 2 ** min(self._conflicts, MAX_RETRIES)))

    def _reconnect_delay(self, error: Exception) -> float:
        if not (self._reconnects or self._read_only_tries):
            _log.warning("transaction %s waits for a database connection: %s", self._name, describe(error))
        if read_only := is_read_only(error):
            self._read_only_tries += 1
        else:
            self._reconnects += 1
        if self._reconnects > MAX_RETRIES or self._read_only_tries > READ_ONLY_RETRIES:
            raise error
        return READ_ONLY_DELAY_S if read_only else min(MAX_RECONNECT_DELAY_S, 0.1 * 2.0**self._reconnects)

    def _raise_if_stopped(self) -> None:
        """A cancellation does not reach a thread, whose commit could then follow a compensation or an erasure."""
        if (attempt := self._attempt) and (attempt.problem == ENDED if self._is_cleanup else attempt.stopped):
            outcome = "may have committed, and is not retried" if self._in_doubt else "does not commit"
            message = f"transaction {self._name} {outcome}, because its attempt was stopped or has ended"
            _log.warning("%s", message)
            raise asyncio.CancelledError(message)

    def _watching(self, connection: Any) -> AbstractContextManager[None]:
        return watching(WriteWatch(connection, self._declared.warn_of_outside_write, self._report_unsaved))

    def _report_unsaved(self) -> None:
        # Outside a task or step, a view may commit its own session afterwards.
        if self._marker is None:
            self._declared.warn_of_outside_write()
            return
        raise ConfigError(
            f"transaction {self._name} was rolled back, because it left changes in another session, which would lose "
            f"them; {self._driver.outside_write_fix}"
        )

    def _arguments(self, session: Any) -> tuple[Any, ...]:
        return (session, *self._args) if self._driver.passes_connection else self._args

    @contextmanager
    def _running(self) -> Iterator[None]:
        # There was no marker, so no earlier try has committed.
        self._in_doubt = False
        # The wait for the connection or the marker may have been long.
        self._raise_if_stopped()
        token = _running.set(self._declared)
        try:
            yield
        finally:
            _running.reset(token)

    def _serialized(self, value: Any) -> tuple[str, Any]:
        """Return the JSON for the marker, and the rebuilt result. An invalid result prevents the commit."""
        what = f"result of transaction {self._name}"
        plain = codec.decode_own(written(self._declared.function, value, what, strict=True, shape=self._shape))
        text = codec.encode_checked({"value": plain, "arguments": self._digests or {}}).decode()
        return text, self._built(plain, "was rolled back, because its result")

    def _stored(self, found: SqlResult) -> Any:
        if not found.rows or found.rows[0][0] is None:
            raise ConfigError(
                f"an earlier attempt of transaction {self._name} committed without a result, so its writes may be "
                "incomplete. The function must not commit the underlying connection. Check the data, then delete the "
                f"row {self._marker!r} from streammesh_done to run the function again"
            )
        stored = codec.decode_own(found.rows[0][0])
        if self._digests is not None:
            check_equal(self._name, stored["arguments"], self._digests, self._declared.ignored)
        return self._built(stored["value"], "has committed in an earlier attempt, but its stored result")

    def _built(self, value: Any, situation: str) -> Any:
        try:
            return value if self._shape is None else self._shape.build(value)
        except ValueMismatch as error:
            raise InvalidPayload(
                f"transaction {self._name} {situation} does not match the return annotation: {error}; make the "
                "annotation accept the result"
            ) from None
