"""Undoes finished steps in reverse order when the rest cannot be done."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from types import FunctionType, MethodType, ModuleType
from typing import Any, cast

from streammesh.declarations.declaration_checks import check_options, is_async, signature_of
from streammesh.declarations.declared import Callee, given
from streammesh.declarations.signature import injected, returned
from streammesh.errors import ConfigError, MeshError, PayloadError
from streammesh.runs.engine.asyncio_tasks import RunTask
from streammesh.runs.engine.code_location import is_ours
from streammesh.runs.engine.cpython.asyncio_waits import cancel_again, take_cancellation
from streammesh.runs.engine.effects import Effect, asked_again
from streammesh.runs.engine.event_loop import RunLoop
from streammesh.runs.engine.execution import Execution
from streammesh.runs.step_arguments.argument_copies import snapshot
from streammesh.runs.step_arguments.named_objects import attributes_of
from streammesh.runs.step_arguments.shared_objects import LASTING
from streammesh.runtime.generator_context import generator_context
from streammesh.serialization import codec
from streammesh.serialization.value_errors import Unbuildable
from streammesh.wire.error_text import error_text
from streammesh.wire.names import check_name

__all__ = [
    "Saga",
    "open_saga",
]

_CHECKED, _FITS = "undo-checked", "undo-fits"
_NOT_UNDONE = "what was done could not be undone as a whole"

_log = logging.getLogger("streammesh.agent")


class Saga:
    """The undos that run if an exception leaves the block of `Run.saga`: the last first.

    ``call`` runs a task of a capability, and ``verb`` names its options and checks them; ``step`` runs a function.
    ``mark`` and ``outlives`` are those of the execution. ``hold``, if given, waits for an operator to repair an undo
    that failed.
    """

    def __init__(
        self,
        call: Callable[..., Awaitable[Any]],
        verb: Callable[..., Any],
        step: Callable[..., Awaitable[Any]],
        mark: Callable[[str], bool],
        outlives: Callable[[Any, Any], bool],
        hold: Callable[[BaseException], Awaitable[None]] | None = None,
    ) -> None:
        self._call = call
        self._verb = verb
        self._step = step
        self._mark = mark
        self._outlives = outlives
        self._hold = hold
        self._undo: list[Callable[[], Any]] = []
        #: The task that owns the block.
        self.task = asyncio.current_task()
        #: The task that undoes it, once that has begun.
        self.undoing: asyncio.Task[Any] | None = None
        #: Whether the block has ended, and whether its undos have run; while they do, the error that is the cause.
        self.over = self.undone = False
        self.cause: BaseException | None = None
        #: The ends of tasks that were called in the block and cancelled.
        self._ending: list[asyncio.Future[Any]] = []

    def encloses(self, path: str) -> bool:
        """Whether the task at ``path`` of the run is at work in the block, or has been; its undos are not."""
        owner, undoing = (cast(RunTask, task).scope.path if task else "" for task in (self.task, self.undoing))
        return (
            not self.over
            and path.startswith(f"{owner}." if owner else "")
            and not (undoing and path.startswith(f"{undoing}."))
        )

    def await_end(self, end: asyncio.Future[Any]) -> None:
        """Let the undos wait for ``end``; nobody asks how it was."""
        end.add_done_callback(lambda end: end.cancelled() or end.exception())
        self._ending.append(end)

    def undo(self, step: str | Callable[..., Any] | Callee[..., Any], /, *args: Any, **kwargs: Any) -> None:
        """Store how to undo the step that has just been done: a capability, by its name or its declared function, or
        another function.

        ``saga.undo("refund", payment=p)`` and ``saga.undo(refund, payment=p)`` run a task of ``refund``, as `Run.call`
        does. ``saga.undo(give_back, 5)`` runs a function of a module, or a method of an object that outlives the run,
        as a step, where it is given data or such objects. These get their arguments as they are now. Any other
        function, such as a lambda, belongs to the workflow: it is called, also in each replay, and what it returns is
        awaited. Raises ConfigError or InvalidPayload at once where that could not work.

        Where another task finishes a step after the block has failed, its undo runs at once. Raises ConfigError when
        the block has ended well: then nothing is undone any more.
        """
        if self.over and not self.undone:
            raise ConfigError(
                "this saga has ended well, and undoes nothing any more: a task goes on after its block; await it inside"
            )
        if isinstance(step, str):
            name = check_name(step, "capability")
            if len(args) > 1:
                raise ConfigError(f"saga.undo({name!r}, …) takes one payload, or fields; it got {len(args)} payloads")
            self._check(name, *args, **kwargs)
            self._store(_as_now(self._mark, self._call, name, args, kwargs))
            return
        if getattr(step, "__streammesh__", ()):
            call = given("capability", step, args, dict(kwargs), self._verb)
            self._check(call.name, call.payload, **call.options)
            self._store(_as_now(self._mark, self._call, step, args, kwargs))
            return
        later: Any = step
        if inspect.iscoroutine(later):
            # The function was called now, and not passed to be called later.
            later.close()
        if not callable(later):
            raise ConfigError(
                "saga.undo(…) takes the name of a capability, or a function and its arguments, and calls it later; it "
                "got "
                f'a {type(later).__name__}. Write saga.undo("refund", payment=p), or saga.undo(give_back, 5)'
            )
        clients = _clients_of_step(later, (*args, *kwargs.values()), self._outlives)
        self._refusing(partial(_check_arguments, later, args, kwargs, as_step=clients is not None), _FITS)
        if clients is not None:
            self._store(_as_now(self._mark, partial(self._step, clients), later, args, kwargs))
            return
        self._store(partial(_in_the_workflow, later, args, kwargs))

    def _check(self, capability: str, /, *args: Any, **fields: Any) -> None:
        self._refusing(partial(self._verb, capability, *args, **fields), _CHECKED)

    def _refusing(self, check: Callable[[], object], mark: str) -> None:
        """Refuse now what the call would refuse, on the day of a failure."""
        try:
            check()
        except MeshError:
            # Runs from before have gone on with it.
            if self._mark(mark):
                raise

    def _store(self, undo: Callable[[], Any]) -> None:
        self._undo.append(undo)
        if self.over:
            self.undoing = asyncio.ensure_future(self._late(self.undoing))

    async def _late(self, before: asyncio.Task[Any] | None) -> None:
        """Run an undo that came when the others were over. Nobody waits for its error, so the log gets it."""
        if before is not None:
            await asyncio.wait({before})
        for error in await self.back():
            said = "what was done could not be undone"
            asyncio.get_running_loop().call_exception_handler({"message": said, "exception": error})

    async def back(self) -> list[BaseException]:
        """Run all undos, the last first, also where one fails; returns the errors of those that failed."""
        failures: list[BaseException] = []
        await cast(RunLoop, asyncio.get_running_loop()).rest()
        while self._undo:
            while self._ending:
                await asyncio.wait({self._ending.pop()})
            try:
                done = self._undo.pop()()
                if inspect.isawaitable(done):
                    await done
            except GeneratorExit:
                # The run is parked, not ended.
                raise
            except BaseException as error:
                if self._hold is None:
                    failures.append(error)
                else:
                    await self._hold(error)
        return failures

    async def through(self, cancelled: bool) -> list[BaseException]:
        """As `back`, though the current task is cancelled meanwhile: half an undo is worse than none.

        Such a cancellation is raised afterwards, where the task waits next, unless the task was ``cancelled`` before as
        well.
        """
        me, undoing = asyncio.current_task(), asyncio.ensure_future(self.back())
        self.undoing = undoing
        waiting = False
        while not undoing.done():
            try:
                await asyncio.shield(undoing)
            except asyncio.CancelledError:
                waiting = not undoing.done() or waiting
        if waiting and not cancelled and me is not None:
            cancel_again(me, self._mark)
        return undoing.result()


@generator_context
async def open_saga(
    execution: Execution,
    call: Callable[..., Awaitable[Any]],
    verb: Callable[..., Any],
    step: Callable[..., Awaitable[Any]],
    *,
    stuck: bool,
) -> AsyncIterator[Saga]:
    """The block of `Run.saga`."""

    async def hold(error: BaseException) -> None:
        """Wait for an operator, who answers the command by hand; the run is stuck meanwhile, and says why."""
        path, why = execution.path("undo"), error_text(error)
        execution.command("hold", "undo", {"error": why}, Effect("wait", path, ("operator",)), path)
        execution.holds[path] = why
        try:
            await execution.outcome(path)
        finally:
            del execution.holds[path]

    # It came while another saga was undone.
    await take_cancellation(execution.mark)

    def mark(id: str) -> bool:
        # An earlier execution may have stored that undo and then waited for a signal, which leaves no record.
        return execution.mark(id, passed=id == _CHECKED and execution.passed)

    saga = Saga(call, verb, partial(_as_step, execution, step), mark, execution.outlives, hold if stuck else None)
    execution.sagas.append(saga)
    try:
        yield saga
    except BaseException as cause:
        if asked_again(cause) is not None or (isinstance(cause, GeneratorExit) and not _closed_early(execution, saga)):
            raise
        saga.undone, saga.cause = True, cause
        failures = await saga.through(isinstance(cause, asyncio.CancelledError))
        if failures and isinstance(cause, asyncio.CancelledError | GeneratorExit):
            # It is raised unchanged: its sender (`asyncio.timeout`, say) recognizes it by that.
            undone = BaseExceptionGroup(_NOT_UNDONE, failures)
            execution.loop.call_exception_handler({"message": _NOT_UNDONE, "exception": undone})
            cause.add_note(error_text(undone))
            raise cause from undone
        if failures:
            raise BaseExceptionGroup(_NOT_UNDONE, [cause, *failures]) from None
        raise
    finally:
        saga.over, saga.cause = True, None
        if not saga.undone:
            # Else other tasks may still finish a step of it.
            execution.sagas.remove(saga)


async def _as_step(
    execution: Execution,
    step: Callable[..., Awaitable[Any]],
    clients: list[Any],
    function: Any,
    /,
    *args: Any,
    **kwargs: Any,
) -> None:
    """Run an undo by ``step``; it gets the ``clients`` themselves."""
    # Runs from before have called it in the workflow's own code.
    plain = _is_plain(function) and not clients
    # Only agents from before park a run without counting its signals.
    passed = not plain and execution.passed and not execution.rested.signals
    if execution.mark("undo-as-step" if plain else "undo-of-a-module-as-step", passed=passed):
        whole = plain and not (_gives_no_json(function) and execution.mark("undo-without-result"))
        typed = whole and signature_of(function).return_annotation is not inspect.Signature.empty
        await step(function if typed else _without_result(function, clients, unless_json=whole), *args, **kwargs)
    elif inspect.isawaitable(done := function(*args, **kwargs)):
        await done


def _closed_early(execution: Execution, saga: Saga) -> bool:
    """Whether a GeneratorExit closes an async generator that has the block, so that nobody does the rest of it.

    Else the run is parked, goes on as new, or has a journal from a time when nothing was undone there.
    """
    if execution.loop.is_closed() or execution.again:
        return False
    saga.task = asyncio.current_task()
    return execution.mark("undo-in-closed-generators")


async def _in_the_workflow(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Call an undo as the workflow's own code. The log names one that may have been meant as a step."""
    loop = cast(RunLoop, asyncio.get_running_loop())
    scope = loop.scope
    before = scope.last, scope.children
    if inspect.isawaitable(done := function(*args, **kwargs)):
        await done
    while isinstance(function, partial):
        function = function.func
    function = function.__func__ if isinstance(function, MethodType) else function
    named = isinstance(function, FunctionType) and "<" not in function.__qualname__
    if named and not is_ours(function.__code__) and before == (scope.last, scope.children):
        _log.warning(
            "run=%s the undo %s is no step, as its object or an argument may belong to the run, so each replay calls "
            "it again; where it acts outside of the run write saga.undo(run.step, function, …)",
            loop.run,
            function.__qualname__,
        )


def _gives_no_json(function: Callable[..., Any]) -> bool:
    """Whether `Run.step` refuses the annotation of its result, such as ``httpx.Response``."""
    try:
        returned(function)
    except Unbuildable:
        return True
    return False


def _as_now(
    mark: Callable[[str], bool], verb: Callable[..., Any], step: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Callable[[], Any]:
    """``verb(step, …)`` for later, with the arguments as they are now: a loop may use one dict for all its steps."""
    placed: dict[Any, Any] = dict([*enumerate(args), *kwargs.items()])
    # The others are clients, or the call refuses them.
    data = {place: one for place, one in placed.items() if _is_data(one)}
    text, kept = _text_of(data), placed | snapshot(data)

    def undo() -> Any:
        # Runs from before have undone it with the last ones.
        if _text_of(data) == text or not mark("undo-as-stored"):
            return verb(step, *args, **kwargs)
        _log.warning(
            "run=%s the arguments of the undo %s have changed since saga.undo(…), and it gets them as they were then; "
            "for the last ones write saga.undo(lambda: run.call(…))",
            cast(RunLoop, asyncio.get_running_loop()).run,
            step if isinstance(step, str) else getattr(step, "__name__", "of a capability"),
        )
        return verb(step, *(kept[place] for place in range(len(args))), **{name: kept[name] for name in kwargs})

    return undo


def _text_of(data: dict[Any, Any]) -> bytes | str:
    """A text of its values that is another one when they have changed."""
    try:
        return codec.encode([*data.values()])
    except PayloadError:
        return repr(data)


def _check_arguments(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any], *, as_step: bool) -> None:
    """Raise ConfigError where the function does not take them."""
    options = kwargs.keys() & {"at_most_once", "retries"} if as_step else set()
    check_options("saga.undo", function, args, options)
    try:
        # A decorator may give arguments of its own.
        signature = inspect.signature(function, follow_wrapped=False)
    except Exception:
        return
    try:
        signature.bind(*args, **{name: one for name, one in kwargs.items() if name not in options})
    except TypeError as error:
        name = getattr(function, "__name__", "its function")
        raise ConfigError(f"saga.undo(…) could not call {name} with these arguments: {error}") from None


def _clients_of_step(function: Any, given: tuple[Any, ...], outlives: Callable[[Any, Any], bool]) -> list[Any] | None:
    """The objects that an undo uses besides data, where all of them outlive the run: then it cannot ask anything of the
    run, and each replay would do its work anew. None where it belongs to the workflow."""
    while isinstance(function, partial):
        function, given = function.func, (*given, *function.args, *function.keywords.values())
    owner, clients = getattr(function, "__self__", function), []
    # `Order.cancel` and `setattr` change the objects that they get, and those are the run's.
    if isinstance(owner, FunctionType | type):
        if "<" in owner.__qualname__ or (isinstance(owner, FunctionType) and "." in owner.__qualname__):
            return None
    elif isinstance(owner, ModuleType):
        if owner.__name__ in ("builtins", "_operator", "_heapq", "_bisect"):
            return None
    elif not isinstance(owner, PurePath):
        # A path cannot be changed: its methods act on files.
        clients.append(owner)
    clients += [one for one in given if not _is_data(one)]
    for one in clients:
        # A cache may keep an object for each run, which has that run.
        known = [one, *attributes_of(one).values()]
        if isinstance(one, FunctionType) or any(map(_is_of_a_run, known)) or not outlives(function, one):
            return None
    return clients


def _is_data(value: Any) -> bool:
    """Whether it is JSON or bytes, or a collection of those."""
    parts = value.values() if type(value) is dict else value if type(value) in (list, tuple) else (value,)
    return codec.is_json(value) or all(isinstance(one, bytes) or codec.is_json(one) for one in parts)


def _is_of_a_run(value: object) -> bool:
    return str(type(value).__module__).startswith("streammesh.runs")


def _is_plain(function: Any) -> bool:
    """Whether it is a plain ``def`` at the top of a module."""
    return type(function) is FunctionType and "." not in function.__qualname__ and not is_async(function)


def _without_result(function: Callable[..., Any], clients: list[Any], *, unless_json: bool) -> Callable[..., Any]:
    """``function`` as a step whose result nobody needs: that of a client's method is often no JSON. With
    ``unless_json`` the journal gets one that is."""

    async def awaited(*args: Any, **kwargs: Any):  # type: ignore[no-untyped-def]
        await function(*args, **kwargs)

    def called(*args: Any, **kwargs: Any):  # type: ignore[no-untyped-def]
        result = function(*args, **kwargs)
        if inspect.isawaitable(result):
            return _nothing(result)
        # A generator has done nothing: the step fails, and says so.
        return result if inspect.isgenerator(result) or (unless_json and codec.is_json(result)) else None

    step = awaited if is_async(function) else called
    inner = getattr(function, "func", function)
    step.__name__ = getattr(inner, "__name__", "undo")
    with suppress(TypeError, ValueError):
        signature = signature_of(function)
        if any(one.default is injected for one in signature.parameters.values()):
            # The agent reads there what to give it.
            vars(step).update(__wrapped__=inner, __signature__=signature.replace(return_annotation=signature.empty))
    # The code that has named them may have returned by now.
    setattr(step, LASTING, tuple(clients))
    return step


async def _nothing(result: Awaitable[Any]) -> None:
    await result
