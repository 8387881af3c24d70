"""Sagas: run compensations in reverse order when a block of a workflow fails.

The ``mark`` calls guard behavior that older journals do not have. Mark names and the texts of errors raised here are
stored in journals, so they must not change.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple, cast

from streammesh.declarations.declaration_checks import check_options, is_async, signature_of
from streammesh.declarations.declared import Callee, given
from streammesh.declarations.signature import injected, returned
from streammesh.errors import ConfigError, MeshError, PayloadError
from streammesh.runs.engine.code_location import is_ours
from streammesh.runs.engine.commands import Commands
from streammesh.runs.engine.cpython.asyncio_tasks import RunTask, cancel_again, take_cancellation
from streammesh.runs.engine.input_digest import sketched
from streammesh.runs.engine.lifecycle import asked_again, compensating
from streammesh.runs.engine.outbox import Effect
from streammesh.runs.engine.saga_blocks import Block
from streammesh.runs.engine.saga_waits import wait_for_block
from streammesh.runs.step_arguments.named_objects import attributes_of
from streammesh.runs.step_arguments.shared_objects import LASTING, Lifetime, lifetime_of
from streammesh.runtime.argument_copies import snapshot
from streammesh.runtime.generator_context import generator_context
from streammesh.runtime.value_kinds import has_json_form
from streammesh.serialization import codec
from streammesh.serialization.value_errors import Unbuildable
from streammesh.wire.error_text import error_text
from streammesh.wire.names import check_name
from streammesh.wire.task_options import RUN_CALL_OPTIONS
from streammesh.wire.text_checks import truncated

_METHOD_AS_STEP = "undo-of-a-module-as-step"
_STEP_OPTIONS = frozenset(("at_most_once", "retries"))
#: Open runs may have passed this text to a step, so do not reword it.
_COMPENSATION_FAILED = "what was done could not be undone as a whole"

_log = logging.getLogger("streammesh.agent")


class _Compensation(NamedTuple):
    """The two ways to run a compensation. If it has both, the journal and its objects' lifetime decide."""

    journaled: Callable[[], Any] | None = None
    inline: Callable[[], Any] | None = None
    lifetime: Lifetime = Lifetime.PROCESS
    #: The name and argument digest of its step record, if it can run as a step.
    step: tuple[str, str | None] | None = None


class Saga:
    """The compensations of a `Run.saga` block. If an exception leaves the block, they run in reverse order.

    Call `undo` after each step that may have to be reversed.
    """

    def __init__(
        self,
        commands: Commands,
        call: Callable[..., Awaitable[Any]],
        check_call: Callable[..., Any],
        step: Callable[..., Awaitable[Any]],
        stuck: bool,
    ) -> None:
        self._commands = commands
        self._call = call
        self._check_call = check_call
        self._step = step
        self._stuck = stuck
        self._compensations: list[_Compensation] = []
        #: The task that owns the block, and the task that runs the compensations once they have started.
        self.task = asyncio.current_task()
        self.undoing: asyncio.Task[Any] | None = None
        #: Whether the block has ended, and whether it failed.
        self.over = self.undone = False
        #: The error that is being compensated.
        self.cause: BaseException | None = None
        #: Resolved when the block's cancelled calls have ended.
        self._cancelled_calls: list[asyncio.Future[Any]] = []
        self._block = Block(commands.position())

    def encloses(self, path: str) -> bool:
        """Return whether the task at ``path`` belongs to the block. The tasks of its compensations do not."""
        owner, undoing = (cast(RunTask, task).scope.path if task else "" for task in (self.task, self.undoing))
        return (
            not self.over
            and path.startswith(f"{owner}." if owner else "")
            and not (undoing and path.startswith(f"{undoing}."))
        )

    def await_end(self, end: asyncio.Future[Any]) -> None:
        """Make the compensations wait for ``end``, whatever its outcome."""
        end.add_done_callback(lambda end: end.cancelled() or end.exception())
        self._cancelled_calls.append(end)

    def undo(self, step: str | Callable[..., Any] | Callee[..., Any], /, *args: Any, **kwargs: Any) -> None:
        """Register a compensation for the step that has just finished.

        - ``saga.undo("refund", payment=p)`` runs a task, as `Run.call` does. You can also pass a declared function.
        - ``saga.undo(run.step, gateway.refund, p)`` runs a local step. You can omit ``run.step`` for a module-level
          function or a method of an object that outlives the run, if the arguments are data or such objects.
        - Any other function, such as a lambda, is workflow code. It is called and awaited in every replay.

        A compensation receives its arguments as they were when you called `undo`, but workflow code and the
        ``run.step`` form use the latest values. If the block has already failed, the compensation runs immediately.

        Raises ConfigError if the block has already succeeded, and ConfigError or InvalidPayload for invalid arguments.
        """
        if self.over and not self.undone:
            raise ConfigError(
                "saga.undo(…) was called too late: the `async with run.saga()` block has already ended successfully; "
                "inside the block, await every asyncio task that calls saga.undo(…)"
            )
        if isinstance(step, str):
            step = check_name(step, "capability")
            if len(args) > 1:
                raise ConfigError(
                    f"saga.undo({step!r}, …) got {len(args)} positional arguments after the capability name; pass the "
                    "payload as one dict or as keyword arguments"
                )
            self._check(step, *args, **kwargs)
            compensation = _Compensation(self._with_current_arguments(self._call, step, args, kwargs))
        elif getattr(step, "__streammesh__", ()):
            call = given("capability", step, args, dict(kwargs), RUN_CALL_OPTIONS)
            self._check(call.name, call.payload, **call.options)
            compensation = _Compensation(self._with_current_arguments(self._call, step, args, kwargs))
        else:
            compensation = self._from_function(step, args, kwargs)
        self._compensations.append(compensation)
        if self.over:
            self.undoing = asyncio.ensure_future(self._compensate_late(self.undoing))

    def _from_function(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> _Compensation:
        if inspect.iscoroutine(function):
            function.close()  # Avoids a "never awaited" warning in addition to the error below.
        if not callable(function):
            raise ConfigError(
                "saga.undo(…) takes a capability name, or a function followed by its arguments, but got a "
                f'{type(function).__name__}; write saga.undo("refund", payment=p) or saga.undo(release_seat, 5)'
            )
        clients = _clients_of(function, (*args, *kwargs.values()))
        lifetime = (
            Lifetime.RUN
            if clients is None
            else lifetime_of(clients, self._commands.lifecycle.root, self._commands.loop, function)
        )
        try:
            _check_arguments(function, args, kwargs, as_step=lifetime is not Lifetime.RUN)
        except MeshError:
            if self._commands.mark("undo-fits"):
                raise
        inline = partial(self._run_inline, function, args, kwargs)
        if clients is None:
            return _Compensation(None, inline, lifetime)
        journaled = self._with_current_arguments(partial(self._run_as_step, clients), function, args, kwargs)
        passed_on = {name: value for name, value in kwargs.items() if name not in _STEP_OPTIONS}
        step = truncated(_name_of(function), 64), sketched(len, args, passed_on).get("digest")
        return _Compensation(journaled, inline if clients else None, lifetime, step)

    def _check(self, capability: str, /, *args: Any, **fields: Any) -> None:
        """Reject an invalid call now, instead of on the day the compensation is needed."""
        try:
            self._check_call(capability, *args, **fields)
        except MeshError:
            if self._commands.mark("undo-checked", passed=self._commands.cursor.passed):
                raise

    def _with_current_arguments(
        self, call: Callable[..., Any], step: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Callable[[], Any]:
        """Bind ``call(step, …)`` to a snapshot of the arguments, because a loop may reuse one dict for every step."""
        arguments: dict[Any, Any] = dict([*enumerate(args), *kwargs.items()])
        data = {key: value for key, value in arguments.items() if has_json_form(value, or_bytes=True)}
        if call is self._call:
            data |= {
                key: value for key, value in arguments.items() if key not in data and codec.is_json(value, numpy=True)
            }
        before, kept = _serialized(data), arguments | snapshot(data)

        def compensate() -> Any:
            if _serialized(data) == before or not self._commands.mark("undo-as-stored"):
                return call(step, *args, **kwargs)
            _log.warning(
                "run=%s the arguments of compensation %s have changed since saga.undo(…), and it receives the earlier "
                "values; to use the latest values, write saga.undo(lambda: run.call(…))",
                self._commands.cursor.id,
                step if isinstance(step, str) else _name_of(step),
            )
            return call(step, *(kept[index] for index in range(len(args))), **{name: kept[name] for name in kwargs})

        return compensate

    async def back(self) -> list[BaseException]:
        """Run the registered compensations now, in reverse order, and return the errors of those that failed."""
        failures = await self._run_all()
        if failures and not self._commands.cursor.start.typed:
            raise failures[0]
        return failures

    async def through(self, cancelled: bool) -> list[BaseException]:
        """Run all compensations, even if the current task is cancelled meanwhile, and return their errors.

        Such a cancellation is raised at the task's next ``await``, unless the task was already ``cancelled``.
        """
        task = asyncio.current_task()
        undoing = asyncio.ensure_future(self._run_all())
        self.undoing = undoing
        deferred = False
        while not undoing.done():
            try:
                await asyncio.shield(undoing)
            except asyncio.CancelledError:
                deferred = not undoing.done() or deferred
        if deferred and not cancelled and task is not None:
            cancel_again(task, self._commands.mark)
        return undoing.result()

    async def _compensate_late(self, previous: asyncio.Task[Any] | None) -> None:
        """Run a compensation that was registered after the block failed. Nothing awaits it, so log its error."""
        if previous is not None:
            await asyncio.wait({previous})
        for error in await self._run_all():
            self._commands.loop.call_exception_handler({"message": "a compensation failed", "exception": error})

    async def _run_all(self) -> list[BaseException]:
        failures: list[BaseException] = []
        await self._commands.loop.rest()
        if not self.over:
            await wait_for_block(self._commands, self, self._block.start, compensates=bool(self._compensations))
        while self._compensations:
            self._commands.lifecycle.compensated = True
            while self._cancelled_calls:
                await asyncio.wait({self._cancelled_calls.pop()})
            token = compensating.set(True)
            try:
                await self._run_next()
            except GeneratorExit:
                raise  # The run is being parked.
            except BaseException as error:
                self._block.failed = True
                if self._stuck:
                    await self._wait_for_operator(error)
                else:
                    failures.append(error)
                    if not self._commands.cursor.start.typed:
                        break  # A run that began under layout 1 stops at the first failure, and raises it.
            finally:
                # The coroutines of a parked run may be closed in another context.
                with suppress(ValueError):
                    compensating.reset(token)
        return failures

    async def _run_next(self) -> None:
        """Run the last compensation, and note which commands it issues."""
        block, start = self._block, self._commands.position()
        try:
            if run := self._choose(self._compensations.pop()):
                await run()
        finally:
            if not block.compensations:
                self._commands.lifecycle.blocks.append(block)
            block.end = len(self._commands.cursor.issued)
            block.compensations.append((start, block.end))

    def _choose(self, compensation: _Compensation) -> Callable[[], Any] | None:
        """Decide how to run a compensation: as the journal recorded it or, the first time, by its objects' lifetime."""
        journaled, inline, lifetime, _ = compensation
        if journaled is None or inline is None:
            return journaled or inline
        commands = self._commands
        mark = f"undo {commands.loop.scope.path}/{len(self._compensations)}"
        if commands.cursor.recorded_mark(mark) is None:
            if self._is_recorded_as_step(compensation):
                return journaled
            if lifetime is Lifetime.RUN:
                return inline
            parked_later = commands.cursor.passed and commands.cursor.idle_point.signals and not commands.cursor.behind
            if lifetime is Lifetime.PROCESS and (
                not parked_later or commands.cursor.recorded_mark(_METHOD_AS_STEP) is False
            ):
                return journaled
        # Earlier releases ran a method of an object in a large collection inline and recorded nothing, so the new
        # behavior needs a mark. If the collection is small by now, the call is not repeated.
        if commands.mark(mark, passed=commands.cursor.passed):
            return journaled
        return None if lifetime is Lifetime.PROCESS else inline

    def _is_recorded_as_step(self, compensation: _Compensation) -> bool:
        """Return whether the journal's next step in this task is this compensation, and not a similar later one."""
        commands = self._commands
        assert compensation.step is not None
        name, digest = compensation.step
        record = commands.cursor.known.get(commands.loop.path_scope.peek_path(name))
        if not commands.cursor.recorded_mark(_METHOD_AS_STEP):
            return False
        rivals = [later for later in self._compensations if later.lifetime > compensation.lifetime and later.step]
        if compensation.lifetime is Lifetime.RUN and not all(later.journaled for later in self._compensations):
            return False  # Workflow code, such as a lambda, may run any step.
        if record is None:
            # A step that was running during a crash has no record, but the first one leaves its mark.
            return (
                not rivals
                and compensation.lifetime is not Lifetime.RUN
                and commands.cursor.is_mark_due(_METHOD_AS_STEP)
            )
        return (
            record["what"] in ("step", "begin")
            and (record["after"], record.get("digest")) == (commands.cursor.consumed, digest)
            and all(later.step != compensation.step for later in rivals)
        )

    async def _run_as_step(self, clients: list[Any], function: Any, /, *args: Any, **kwargs: Any) -> None:
        """Run a compensation as a local step, which receives the ``clients`` by reference."""
        commands = self._commands
        plain = _is_plain_function(function) and not clients
        # Only earlier releases park a run without counting the signals that it waits for.
        passed = not plain and commands.cursor.passed and not commands.cursor.idle_point.signals
        if commands.mark("undo-as-step" if plain else _METHOD_AS_STEP, passed=passed):
            keep_result = plain and not (_returns_no_json(function) and commands.mark("undo-without-result"))
            if not keep_result or signature_of(function).return_annotation is inspect.Signature.empty:
                function = _without_result(function, clients, unless_json=keep_result)
            await self._step(function, *args, **kwargs)
        elif inspect.isawaitable(result := function(*args, **kwargs)):
            await result

    async def _run_inline(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Run a compensation as workflow code, and warn if it was probably meant to be a step."""
        scope = self._commands.loop.scope
        before = scope.last, scope.children
        if inspect.isawaitable(result := function(*args, **kwargs)):
            await result
        while isinstance(function, partial):
            function = function.func
        function = function.__func__ if isinstance(function, MethodType) else function
        named = isinstance(function, FunctionType) and "<" not in function.__qualname__
        if named and not is_ours(function.__code__) and before == (scope.last, scope.children):
            _log.warning(
                "run=%s compensation %s is not journaled and runs again in every replay, because its object or an "
                "argument may belong to the run; if it has outside effects, write saga.undo(run.step, function, …)",
                self._commands.cursor.id,
                function.__qualname__,
            )

    async def _wait_for_operator(self, error: BaseException) -> None:
        """Keep the run stuck until an operator skips the failed compensation."""
        commands = self._commands
        path, reason = commands.path("undo"), error_text(error)
        commands.issue("hold", "undo", {"error": reason}, Effect("wait", path, ("operator",)), path)
        commands.holds[path] = reason
        try:
            await commands.outcome(path)
        finally:
            del commands.holds[path]


@generator_context
async def open_saga(
    commands: Commands,
    call: Callable[..., Awaitable[Any]],
    check_call: Callable[..., Any],
    step: Callable[..., Awaitable[Any]],
    *,
    stuck: bool,
) -> AsyncIterator[Saga]:
    """Implement the block of `Run.saga`."""
    # A cancellation may have been deferred while another saga was compensated.
    await take_cancellation(commands.mark)
    saga = Saga(commands, call, check_call, step, stuck)
    commands.lifecycle.sagas.append(saga)
    try:
        yield saga
    except BaseException as cause:
        if asked_again(cause) is not None or (isinstance(cause, GeneratorExit) and not _closed_early(commands, saga)):
            raise
        saga.undone, saga.cause = True, cause
        failures = await saga.through(isinstance(cause, asyncio.CancelledError))
        if failures and not commands.cursor.start.typed:
            raise failures[0] from cause
        if failures and isinstance(cause, asyncio.CancelledError | GeneratorExit):
            # Re-raise the same exception, which is how `asyncio.timeout` recognizes its own cancellation.
            group = BaseExceptionGroup(_COMPENSATION_FAILED, failures)
            commands.loop.call_exception_handler({"message": group.message, "exception": group})
            cause.add_note(error_text(group))
            raise cause from group
        if failures:
            raise BaseExceptionGroup(_COMPENSATION_FAILED, [cause, *failures]) from None
        raise
    finally:
        saga.over, saga.cause = True, None
        # After a failure, other tasks may still register compensations.
        if not saga.undone:
            commands.lifecycle.sagas.remove(saga)
            if not saga._block.compensations and any(not outer.over for outer in commands.lifecycle.sagas):
                saga._block.end = len(commands.cursor.issued)
                commands.lifecycle.blocks.append(saga._block)


def _closed_early(commands: Commands, saga: Saga) -> bool:
    """Return whether a GeneratorExit closes an async generator around the block, instead of parking the run."""
    if commands.loop.is_closed() or commands.lifecycle.again:
        return False
    saga.task = asyncio.current_task()
    return commands.mark("undo-in-closed-generators")


def _returns_no_json(function: Callable[..., Any]) -> bool:
    """Return whether `Run.step` rejects the return annotation, such as ``httpx.Response``."""
    try:
        returned(function)
    except Unbuildable:
        return True
    return False


def _serialized(data: dict[Any, Any]) -> bytes | str:
    try:
        return codec.encode([*data.values()])
    except PayloadError:
        return repr(data)


def _check_arguments(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any], *, as_step: bool) -> None:
    """Raise ConfigError if the function does not accept the arguments."""
    options = kwargs.keys() & _STEP_OPTIONS if as_step else set()
    check_options("saga.undo", function, args, options)
    try:
        # A decorator may supply arguments of its own.
        signature = inspect.signature(function, follow_wrapped=False)
    except Exception:
        return
    try:
        signature.bind(*args, **{name: value for name, value in kwargs.items() if name not in options})
    except TypeError as error:
        name = getattr(function, "__name__", "its function")
        raise ConfigError(f"saga.undo(…) could not call {name} with these arguments: {error}") from None


def _clients_of(function: Any, arguments: tuple[Any, ...]) -> list[Any] | None:
    """Return the objects other than data that a compensation uses, or None if it is certainly workflow code."""
    while isinstance(function, partial):
        function, arguments = function.func, (*arguments, *function.args, *function.keywords.values())
    owner, clients = getattr(function, "__self__", function), []
    # Functions such as `Order.cancel` and `setattr` mutate their arguments, which belong to the run.
    if isinstance(owner, FunctionType | type):
        if "<" in owner.__qualname__ or (isinstance(owner, FunctionType) and "." in owner.__qualname__):
            return None
    elif isinstance(owner, ModuleType):
        if owner.__name__ in ("builtins", "_operator", "_heapq", "_bisect"):
            return None
    elif not isinstance(owner, PurePath):  # A path is immutable: its methods act on files.
        clients.append(owner)
    clients += [argument for argument in arguments if not has_json_form(argument, or_bytes=True)]
    for client in clients:
        # A cache may hold one object for each run, with a reference to that run.
        if isinstance(client, FunctionType) or any(map(_is_engine_object, (client, *attributes_of(client).values()))):
            return None
    return clients


def _is_engine_object(value: object) -> bool:
    return str(type(value).__module__).startswith("streammesh.runs")


def _is_plain_function(function: Any) -> bool:
    """Return whether the function is a module-level ``def``."""
    return type(function) is FunctionType and "." not in function.__qualname__ and not is_async(function)


def _name_of(function: Any) -> str:
    return str(getattr(getattr(function, "func", function), "__name__", "undo"))


def _without_result(function: Callable[..., Any], clients: list[Any], *, unless_json: bool) -> Callable[..., Any]:
    """Wrap a function as a step that discards its result, because client methods rarely return JSON."""

    async def awaited(*args: Any, **kwargs: Any):  # type: ignore[no-untyped-def]
        await function(*args, **kwargs)

    def called(*args: Any, **kwargs: Any):  # type: ignore[no-untyped-def]
        result = function(*args, **kwargs)
        if inspect.isawaitable(result):
            return _discard(result)
        # A generator has done no work yet. Returning it makes the step fail with an explanation.
        return result if inspect.isgenerator(result) or (unless_json and codec.is_json(result)) else None

    step = awaited if is_async(function) else called
    step.__name__ = _name_of(function)
    with suppress(TypeError, ValueError):
        signature = signature_of(function)
        if any(parameter.default is injected for parameter in signature.parameters.values()):
            # The agent reads these attributes to inject dependencies.
            vars(step).update(
                __wrapped__=getattr(function, "func", function),
                __signature__=signature.replace(return_annotation=signature.empty),
            )
    # The frames through which the clients were found may have returned by now.
    setattr(step, LASTING, tuple(clients))
    return step


async def _discard(result: Awaitable[Any]) -> None:
    await result
