"""Implements `Run.update`. An update arrives as a signal, so a replay computes the same answer."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from streammesh.declarations.declaration_checks import check_function
from streammesh.declarations.signature import Arguments
from streammesh.errors import ConfigError, PayloadError
from streammesh.runs.engine.commands import Commands
from streammesh.runs.engine.journal_records import accepted_mark, update_id, update_signal
from streammesh.runs.engine.outbox import Effect
from streammesh.runs.engine.typed_journal_values import fitted
from streammesh.runtime.guarded_call import Raised, on_loop, single_error
from streammesh.runtime.root_causes import ErrorRecord, error_record
from streammesh.runtime.task_control_exceptions import Reject
from streammesh.serialization import codec
from streammesh.wire.error_text import error_text
from streammesh.wire.text_checks import check_text

F = TypeVar("F", bound=Callable[..., Any])


def unread_updates(commands: Commands) -> dict[str, str]:
    """Return the names, by ID, of the updates that no handler has read."""
    unread = commands.signals.unread()
    return {id: name.removeprefix("update ") for name, payload in unread if (id := update_id(name, payload))}


def was_accepted(commands: Commands, name: str, id: str) -> bool:
    """Return whether the journal shows that a handler accepted an update, and this execution has not."""
    mark = accepted_mark(update_signal(name), id)
    return mark not in commands.cursor.marks and bool(commands.cursor.recorded_mark(mark))


def answered_by(commands: Commands, name: str) -> Callable[[F], F]:
    """Return a decorator that sets or replaces the handler of the updates called ``name``."""
    commands.check_inside()
    name = check_text(name, "the name of an update")
    signal, where = update_signal(name), f"update {name!r}"

    def declared(function: F) -> F:
        check_function(where, function)
        known, takes = name in commands.updates, Arguments.of(where, function)
        if takes.injected:
            raise ConfigError(
                f"{where}: the parameter {takes.injected[0][0]!r} is injected, but workflow code cannot use injected "
                "resources; remove the parameter, and inject the resource into a step function instead"
            )
        commands.updates[name] = function, takes

        async def serve() -> None:
            while True:
                match await commands.signals.next(signal):
                    case {"id": str(id), "given": dict(given)}:
                        commands.updating[name] = commands.position()
                        answer = await _answer(commands, name, given)
                        # During continue-as-new the update's effect would be lost, so the caller must not get this
                        # answer.
                        await commands.signals.released()
                        if answer[0] == "succeeded":
                            # The caller knows that the update was accepted, so changed code must not reject it.
                            commands.mark(accepted_mark(signal, id))
                        _send(commands, id, answer)
                        if not commands.lifecycle.over:
                            del commands.updating[name]
                            commands.working_updates.discard(name)
                while commands.update_waiters:
                    if not (waiter := commands.update_waiters.pop(0)).done():
                        waiter.set_result(None)

        if not known:
            commands.loop.create_beside(serve(), commands.path(signal))
        return function

    return declared


def _send(commands: Commands, id: str, answer: tuple[str | bytes, ...]) -> None:
    """Send an answer. A replay repeats an old answer only if a retry or fork has left the update's record open."""
    cursor = commands.cursor
    if id in cursor.open_updates:
        cursor.open_updates[id] -= 1
    if cursor.open_updates.get(id) == 0 and not commands.lifecycle.over:
        commands.outbox.add_effect(Effect("answer", "answer", (id, *answer), cursor.consumed))
    else:
        commands.effect("answer", "answer", (id, *answer))


async def until_answered(commands: Commands) -> None:
    """Implement `Run.updates_done`."""
    if any(start.task == commands.loop.scope.path for start in commands.updating.values()):
        raise ConfigError("run.updates_done() would wait forever in an update handler; await it in the workflow")
    while commands.updating or any(commands.signals.has(update_signal(name)) for name in commands.updates):
        commands.update_waiters.append(waiter := commands.loop.create_future())
        await waiter


def check_no_update_works(commands: Commands) -> None:
    """Raise NonDeterminism if continue-as-new would interrupt a handler's work, which its caller would then repeat.

    Waiting here would lose the handler's changes, because the workflow has already computed its next input.
    """
    task = commands.loop.scope.path
    # In a handler, the call only fails the update.
    if not commands.working_updates or any(start.covers(task) for start in commands.updating.values()):
        return
    # An earlier release may have gone past this point.
    if not commands.cursor.was_here:
        commands.mismatch(
            f"continuing as new would interrupt the handler of the update {min(commands.working_updates)!r}, which "
            "has started work that a repeated update would do again",
            "add `await run.updates_done()` before you compute the input of run.continue_as_new(…)",
        )


async def _answer(commands: Commands, name: str, given: Mapping[str, Any]) -> tuple[str | bytes, ...]:
    """Run the handler, and return the state with the JSON result or the fields of an `ErrorRecord`."""
    try:
        return "succeeded", codec.encode(await on_loop(_called, commands, name, given), what="answer")
    except Raised as raised:
        error = single_error(raised.error)
        if not isinstance(error, Reject | PayloadError | GeneratorExit):
            context = {"message": f"the update {name!r} failed: {error_text(error)}", "exception": error}
            commands.loop.call_exception_handler(context)
        return "failed", *error_record(error)
    except PayloadError as error:
        return "failed", *error_record(error)
    except asyncio.CancelledError:
        if commands.lifecycle.winding_up:
            raise
        # The handler cancelled its own task, which still has to serve later updates.
        task = asyncio.current_task()
        while task and task.cancelling():
            task.uncancel()
        return "failed", *ErrorRecord("its code cancelled itself")


async def _called(commands: Commands, name: str, given: Mapping[str, Any]) -> Any:
    function, takes = commands.updates[name]
    commands.loop.scope.next_path(name[:64], "update/")
    result = function(**fitted(commands, lambda fields: takes.bind(dict(fields), "update", name), given))
    return await result if inspect.isawaitable(result) else result
