"""Writes tasks, run starts and signals to the outbox table, in the application's transaction."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, ParamSpec, TypeVar, cast, overload

from streammesh.declarations.declared import Callee, WithOptions, given, options_or_fields
from streammesh.errors import ConfigError
from streammesh.runtime.protected_tasks import in_workflow
from streammesh.serialization import codec
from streammesh.sql.messages import KEYWORDS, OPTIONS, OutboxMessage, prefixes_of
from streammesh.sql.statements import Statements
from streammesh.sql.tables import Table
from streammesh.sql_drivers.database_errors import explain_missing_table
from streammesh.sql_drivers.driver import SqlResult
from streammesh.sql_drivers.selection import execute_for
from streammesh.wire.task_options import take_options

P = ParamSpec("P")
#: ``str`` on a synchronous connection, and a coroutine that returns it on an async connection.
Id_co = TypeVar("Id_co", covariant=True)

#: The other options of `Mesh`. They must not silently become payload fields.
_UNSUPPORTED = {
    "enqueue": {
        "unique": "use id= to deduplicate",
        "debounce": "enqueue a task that makes the debounced call",
        **dict.fromkeys(("to", "strategy", "affinity"), "let any agent claim the task"),
        "durability": "set it in the Redis URL of the agents",
    },
    "start": {
        "on_conflict": "it always attaches to an existing run",
        "signals": "call outbox.signal(…) after the start",
        "durability": "set it in the Redis URL of the agents",
    },
}


@dataclass(frozen=True, slots=True)
class PendingMessage:
    """A task or run start that is still in the outbox.

    - ``name``: The name of the capability or workflow.
    - ``payload``: The payload or input, as plain JSON.
    - ``error``: Why the relay cannot deliver the message, or None if the message is only waiting.
    """

    name: str
    payload: Any
    error: str | None


class TransactionalOutbox(Generic[Id_co]):
    """Sends work if and only if a SQL transaction commits. Get it from `Database.outbox`.

    Each method runs in that transaction, and never commits or contacts Redis. If the session or
    connection is async, await the methods. An invalid argument raises the same error as in `Mesh`, and writes nothing.
    """

    def __init__(self, connection: object, statements: Statements, table: Table) -> None:
        self._execute = partial(table.query, partial(execute_for(connection), connection))
        self._statements = statements

    @overload
    def enqueue(self, capability: Callee[P, Any], /, *args: P.args, **fields: P.kwargs) -> Id_co: ...
    @overload
    def enqueue(self, capability: str, payload: Mapping[str, Any] | None = None, /, **fields: Any) -> Id_co: ...
    def enqueue(self, capability: Any, /, *args: Any, **fields: Any) -> Id_co:
        """Enqueue a task after the commit, and return its ID. Takes a name or a declared function, as `Mesh.enqueue`.

        The options are ``id``, ``delay``, ``at``, ``deadline``, ``headers``, ``key``, ``priority``, ``cost``,
        ``attempt_timeout`` and ``retry_limit``. Relative times count from this call. The other options of
        `Mesh.enqueue` raise `ConfigError`.
        """
        return self._insert(_message("enqueue", capability, args, fields))

    @overload
    def start(self, workflow: Callee[P, Any], /, *args: P.args, **fields: P.kwargs) -> Id_co: ...
    @overload
    def start(self, workflow: str, input: Mapping[str, Any] | None = None, /, **fields: Any) -> Id_co: ...
    def start(self, workflow: Any, /, *args: Any, **fields: Any) -> Id_co:
        """Start a run after the commit, and return its ID. Takes a name or a declared function, as `Mesh.start`.

        The options are ``id``, ``delay``, ``at``, ``deadline``, ``headers``, ``key``, ``version`` and ``retention``.
        Relative times count from this call. The other options of `Mesh.start` raise `ConfigError`.
        """
        return self._insert(_message("start", workflow, args, fields))

    def signal(self, run_id: str, name: str, payload: Any = None, *, id: str = "") -> Id_co:
        """Send a signal to a run after the commit, and return the signal's ID. See `RunHandle.signal`.

        Signals to a failed run wait in order for its retry. The row is undeliverable if the run does not exist, has
        succeeded or was cancelled.
        """
        return self._insert(OutboxMessage.for_signal(run_id, name, payload, id))

    @overload
    def pending(self: TransactionalOutbox[str], id: str) -> PendingMessage | None: ...
    @overload
    def pending(self: TransactionalOutbox[Awaitable[str]], id: str) -> Coroutine[Any, Any, PendingMessage | None]: ...
    def pending(self, id: str) -> Any:
        """Return the task or run with this ID if it is still in the outbox, or else None. Scans the outbox table.

        The mesh does not know a task or run until the relay has sent it. To report a status, call this method first,
        and ask the mesh if it returns None.
        """
        # A signal's ID is unique only within its run, so it could match the signal of another run.
        task, run = prefixes_of(id)
        return self._query(self._statements.find_message, _pending_message, task=task, run=run, length=len(task))

    def _insert(self, message: OutboxMessage) -> Id_co:
        return cast(Id_co, self._query(self._statements.insert_message, lambda _: message.id, message=message.encode()))

    def _query(self, statement: str, convert: Callable[[SqlResult], Any], **values: Any) -> Any:
        if in_workflow():
            raise ConfigError(
                "workflow code cannot use the outbox, because every replay would repeat the call; use it in a "
                "@db.transaction function, and pass that function to run.step(…)"
            )
        with explain_missing_table():
            result = self._execute(statement, **values)
        return _outbox_call(result, convert) if inspect.isawaitable(result) else convert(result)


async def _outbox_call(result: Awaitable[SqlResult], convert: Callable[[SqlResult], Any]) -> Any:
    with explain_missing_table():
        return convert(await result)


def _pending_message(found: SqlResult) -> PendingMessage | None:
    if not found.rows:
        return None
    text, error = found.rows[0]
    message = OutboxMessage.decode(text)
    return PendingMessage(message.name, message.payload, error)


def _message(verb: str, callee: Any, args: tuple[Any, ...], fields: dict[str, Any]) -> OutboxMessage:
    if isinstance(callee, str):
        if len(args) > 1:
            raise TypeError(f"{verb}() takes a name and one payload, but got {len(args) + 1} positional arguments")
        return _message_by_name(verb, callee, args[0] if args else None, fields)
    _reject_unsupported(verb, callee.options if isinstance(callee, WithOptions) else {})
    call = given("capability" if verb == "enqueue" else "workflow", callee, args, fields, OPTIONS[verb])
    version = {"version": call.version} if verb == "start" else {}
    return OutboxMessage.for_call(verb, call.name, call.payload, call.options | version)


def _message_by_name(verb: str, name: str, payload: Mapping[str, Any] | None, fields: dict[str, Any]) -> OutboxMessage:
    _reject_unsupported(verb, fields, ". To send a payload field with that name, pass the payload as a dict")
    # As in `Mesh.start`, key= among keyword inputs is an input field.
    names = [option for option in KEYWORDS[verb] if option != "key" or verb == "enqueue" or payload is not None]
    options = take_options(fields, names, payload if verb == "enqueue" else None)
    if payload is not None:
        options.pop("keywords", None)
    with options_or_fields(options, payload):
        return OutboxMessage.for_call(verb, name, codec.either(payload, fields), options)


def _reject_unsupported(verb: str, options: Mapping[str, Any], hint: str = "") -> None:
    for name, fix in _UNSUPPORTED[verb].items():
        if name in options:
            raise ConfigError(
                f"the outbox does not support the option {name}=, because the relay sends a row later and possibly "
                f"twice; {fix}{hint}"
            )
