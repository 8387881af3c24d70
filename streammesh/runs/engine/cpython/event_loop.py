"""A deterministic event loop for workflows.

The loop has no sockets, threads or clock. Callbacks run first in, first out, the time is that of the last journal
event, and timers are commands of the run. Tasks get a path from where they were created, and a hash that does not
depend on the process, so even sets of tasks have a fixed order. A *drive* runs callbacks until none is ready, and works
inside another running loop.
"""

from __future__ import annotations

import asyncio
import math
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator, MutableMapping
from functools import partial
from types import CoroutineType, FunctionType
from typing import Any, cast
from weakref import WeakKeyDictionary, ref
from zlib import crc32

from streammesh.errors import WorkflowRunaway, note_error_text
from streammesh.runs.engine.async_generators import AsyncGenerators, aclose
from streammesh.runs.engine.code_location import is_ours, maker, place
from streammesh.runs.engine.cpython.asyncio_tasks import RunFuture, RunTask, Scope
from streammesh.runs.engine.cpython.coroutine_drop import drop
from streammesh.runs.engine.cpython.refused_calls import forbid_methods, refuse, refuse_outside
from streammesh.runs.engine.cpython.thread_interrupt import UNINTERRUPTIBLE, Overdue, raise_overdue, raise_pending
from streammesh.runs.engine.sections import current_section
from streammesh.runtime.protected_tasks import unlist

#: The most callbacks that may run between two events.
MAX_TURNS = 200_000
#: A drive yields to its caller after this long, because a workflow may start thousands of commands at once.
SLICE_S = 0.01
#: After this many turns, each anyio cancel scope may redeliver its cancellation only ANYIO_MAX_REPEATS more times.
ANYIO_CHECK_AFTER, ANYIO_MAX_REPEATS = 1_000, 100
#: How often GeneratorExit is thrown into a coroutine before the coroutine is abandoned.
MAX_UNWIND_ATTEMPTS = 1_000
#: Up to this many tasks, finished ones are removed after each drive. Beyond it, whenever the number has doubled.
PRUNE_THRESHOLD = 32
MAX_REPORTED_TASKS = 3
MAX_TIMER_S = 10.0**9

#: The loop that each thread is driving.
driving: dict[int, RunLoop] = {}
#: Held while an interrupt is sent or taken back.
_interrupting = threading.Lock()
#: The callback of the timer in `asyncio.sleep`.
_end_sleep = getattr(asyncio.futures, "_set_result_unless_cancelled", None)


def _ignore(*args: Any) -> None:
    pass


def _end_sleep_until(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _swap_task(loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any] | None) -> asyncio.Task[Any] | None:
    """Make ``task`` the current task of ``loop``, and return the previous one."""
    current = asyncio.current_task(loop)
    if current is task:
        # Python 3.12 cannot swap None for None.
        return current
    if sys.version_info >= (3, 12):
        asyncio.tasks._swap_current_task(loop, task)  # type: ignore[attr-defined]
        return current
    if current is not None:
        asyncio.tasks._leave_task(loop, current)
    if task is not None:
        asyncio.tasks._enter_task(loop, task)
    return current


def _anyio_scope(handle: asyncio.Handle) -> int:
    """Return the ID of the anyio cancel scope whose cancellation this handle redelivers, or 0."""
    callback: Any = handle._callback  # type: ignore[attr-defined]
    return id(callback.__self__) if getattr(callback, "__name__", "") == "_deliver_cancellation" else 0


class RunLoop(asyncio.AbstractEventLoop):
    """The loop of one execution of ``run``. ``report`` is its exception handler."""

    #: For `in_workflow`.
    of_a_run = True

    def __init__(self, run: str, report: Callable[[dict[str, Any]], None]) -> None:
        self.run = run
        self.now = 0.0
        #: Whether an earlier execution has already run the current code.
        self.replays = False
        #: Set by `errors.note_error_text`.
        self.knows_error_text = False
        #: Called with a new timer and its kind: 'sleep', 'until' or 'timeout'.
        self.on_timer_set: Callable[[asyncio.TimerHandle, str], None] = _ignore
        self.on_timer_cancelled: Callable[[asyncio.TimerHandle], None] = _ignore
        self._report = report
        self._ready: deque[asyncio.Handle] = deque()
        #: Futures that are resolved when no callback is ready.
        self._resting: deque[asyncio.Future[None]] = deque()
        self._numbers = 0
        self.number_from(run)
        #: Whether hashes are assigned as under layout 1. They decide the order of the sets from `asyncio.wait`.
        self.layout_1_numbers = False
        self.closed = False
        #: Counts drives, so that the watchdog can see progress.
        self.drives = 0
        #: The reason why the current drive was interrupted.
        self.overdue = ""
        #: An error with which asyncio failed to step a task.
        self._failure: BaseException | None = None
        #: The scope of callbacks that run outside any task.
        self.loose = Scope("c")
        #: The scopes of sections, by name.
        self._sections: dict[str, Scope] = {}
        #: The workflow's `Run`, for `current_run`.
        self.api: Any = None
        #: The scopes of tasks that were created directly with asyncio.Task(…).
        self._others: MutableMapping[asyncio.Task[Any], Scope] = {}
        #: Tasks created in list order, for coroutines that `as_completed` will pass in set order.
        self._ahead: dict[Any, RunTask] = {}
        #: Strong references, so that the garbage collector does not end an unreferenced task.
        self._tasks: list[RunTask] = []
        self._prune_at = PRUNE_THRESHOLD
        #: Failed tasks. An unreferenced task reports its own error.
        self._failed: list[ref[RunTask]] = []
        self.generators = AsyncGenerators()

    def number_from(self, seed: str) -> None:
        """Derive the hashes from the run's seed, because asyncio keeps the tasks of all runs in one set."""
        self._numbers = crc32(seed.encode()) << 16

    # -- driving

    def drive(self, first: Callable[[], object]) -> None:
        """Call ``first``, then run callbacks until none is ready.

        Raises WorkflowRunaway if the callbacks never end or the drive is interrupted.
        """
        for _ in self.driving(first):
            pass

    def driving(self, first: Callable[[], object]) -> Iterator[None]:
        """Do the work of `drive`, yielding every SLICE_S seconds."""
        turns = self._turns(first)
        return turns if asyncio._get_running_loop() is self else self._entering(turns)

    def _entering(self, turns: Iterator[None]) -> Iterator[None]:
        while self.within(partial(next, turns, False)) is None:
            yield

    def _check(self) -> None:
        if self.overdue:
            raise WorkflowRunaway(self.overdue)
        if self._failure is not None:
            failure, self._failure = self._failure, None
            raise RuntimeError(f"asyncio failed to resume one of the workflow's asyncio tasks: {failure}") from failure

    def _turns(self, first: Callable[[], object]) -> Iterator[None]:
        self.drives += 1
        until = time.monotonic() + SLICE_S
        first()
        turns, ready = 0, self._ready
        put_off: list[asyncio.Handle] = []
        repeated: dict[int, int] = {}
        while (ready or (self._resting and self._at_rest())) and not self.overdue:
            handle = ready.popleft()
            turns += 1
            if turns > ANYIO_CHECK_AFTER and (scope := _anyio_scope(handle)):
                # The scope's tasks are waiting for something else, such as compensations that start only when the loop
                # is idle.
                repeated[scope] = repeated.get(scope, 0) + 1
                if repeated[scope] > ANYIO_MAX_REPEATS:
                    put_off.append(handle)
                    continue
            if turns > MAX_TURNS:
                task = _task_of(handle)
                at = place(cast(Any, task.get_coro()), False) if task is not None else "?"
                raise WorkflowRunaway(
                    f"the workflow ran for {MAX_TURNS} turns of its event loop without waiting for a step, a timer or "
                    f"a signal; look for a loop around asyncio.sleep(0) [{at}]"
                )
            if not handle.cancelled():
                try:
                    handle._run()
                except (SystemExit, KeyboardInterrupt) as error:
                    # These end the run, not the agent. In a task, the exception is the task's result.
                    if _task_of(handle) is None:
                        self.call_exception_handler({"message": "Exception in a callback", "exception": error})
                # Break the cycle through the traceback, which would delay logging the task's error.
                handle._callback = None  # type: ignore[attr-defined]
            if time.monotonic() > until:
                self._check()
                yield
                self.drives += 1
                until = time.monotonic() + SLICE_S
        ready += put_off
        if len(self._tasks) <= PRUNE_THRESHOLD or len(self._tasks) > self._prune_at:
            if any(map(RunTask.done, self._tasks)):
                self._failed += [ref(task) for task in self._tasks if task.unawaited is not None]
                self._tasks = [task for task in self._tasks if not task.done()]
            self._prune_at = max(PRUNE_THRESHOLD, 2 * len(self._tasks))
        self._check()

    def _at_rest(self) -> bool:
        """Wake the next task that waits for the loop to be idle."""
        while self._resting and not self._ready:
            future = self._resting.popleft()
            if not future.done():
                future.set_result(None)
        return bool(self._ready)

    async def rest(self) -> None:
        """Wait until all other tasks are blocked, and have therefore received any pending cancellation."""
        # Not `create_future`: taking a number would reorder the sets of existing runs.
        future: asyncio.Future[None] = asyncio.Future(loop=self)
        self._resting.append(future)
        await future

    def within(self, work: Callable[[], Any]) -> Any:
        """Call ``work`` with this loop as the thread's running loop. `code_location` finds this frame by its name."""
        self.drives += 1
        thread, outer, hooks = threading.get_ident(), asyncio._get_running_loop(), sys.get_asyncgen_hooks()
        # From Python 3.14, a thread cannot enter a second task.
        task = _swap_task(outer, None) if outer is not None else None
        asyncio._set_running_loop(self)
        # Otherwise the outer loop would finalize the workflow's generators.
        sys.set_asyncgen_hooks(self.generators.begun, self._dropped)
        before, result = driving.get(thread), None
        driving[thread] = self
        try:
            try:
                result = work()
            finally:
                # No interrupt is sent after this point. One that is pending is caught below.
                if before is None:
                    del driving[thread]
                else:
                    driving[thread] = before
                if self.overdue:
                    with _interrupting:
                        raise_pending()
        except Overdue:
            pass
        finally:
            if _aside and _aside[0][0] is self:
                _aside.clear()
            sys.set_asyncgen_hooks(*hooks)
            asyncio._set_running_loop(outer)
            if outer is not None:
                _swap_task(outer, task)
        self._check()
        return result

    def interrupt(self, thread: int, reason: str) -> None:
        """From another thread, make the current drive of ``thread`` raise WorkflowRunaway."""
        with _interrupting:
            self.overdue = self.overdue or reason
            if driving.get(thread) is self:
                raise_overdue(thread)

    async def sleep_until(self, when: float) -> None:
        """Sleep until the Unix time ``when``."""
        future = self.create_future()
        handle = self.call_at(when, _end_sleep_until, future)
        try:
            await future
        finally:
            handle.cancel()

    def fire(self, handle: asyncio.TimerHandle) -> None:
        """Run a timer's callback."""
        if not handle.cancelled():
            self._ready.append(handle)

    def next_number(self, step: int = 1) -> int:
        """Advance the deterministic hash for tasks and futures by ``step``, and return it."""
        self._numbers += step
        return self._numbers

    # -- what asyncio needs

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        if not self.closed:
            if asyncio._get_running_loop() is not self:
                refuse_outside()
            self._ready.append(handle)
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.now + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        if when != math.inf and not when - self.now <= MAX_TIMER_S:
            note_error_text()
            raise ValueError(
                f"cannot set a timer for {when - self.now!r} seconds, because the limit in a workflow is "
                f"{MAX_TIMER_S:.0f} seconds; use a shorter sleep or timeout"
            )
        when = max(when, 0.0)
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        handle._scheduled = True  # type: ignore[attr-defined]
        # An infinite wait, such as anyio.sleep_forever(), needs no timer.
        if not self.closed and when != math.inf:
            kind = "sleep" if callback is _end_sleep else "until" if callback is _end_sleep_until else "timeout"
            self.on_timer_set(handle, kind)
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        self.on_timer_cancelled(handle)

    def time(self) -> float:
        return self.now

    def create_future(self) -> asyncio.Future[Any]:
        return RunFuture(self, self.next_number())

    def create_task(
        self, work: Any, *, name: str | None = None, context: Any = None, eager_start: bool | None = None
    ) -> RunTask:
        if eager_start:
            note_error_text()
            raise TypeError("a workflow cannot create a task with eager_start=True; omit eager_start")
        if work in self._ahead:
            return self._ahead.pop(work)
        by, awaitables = maker()
        if by == "as_completed":
            # `as_completed` iterates over a set, and coroutines are hashed by address.
            if not isinstance(awaitables, (list, tuple)):
                note_error_text()
                raise TypeError(
                    "in a workflow, asyncio.as_completed cannot take coroutines from a set or an iterator, because "
                    "their order could differ in a replay; pass a list of coroutines, or pass tasks"
                )
            made = {
                coro: self._make(coro, None, None) for coro in filter(asyncio.iscoroutine, dict.fromkeys(awaitables))
            }
            if work in made:
                self._ahead.update(made)
                return self._ahead.pop(work)
        # The task that `wait_for` creates before Python 3.12 must not change any path.
        return self._make(work, name, context, alias=by == "wait_for")

    def create_beside(self, work: Any, path: str) -> RunTask:
        """Create a task with an explicit path, which shifts no other paths and is hidden from `all_tasks`."""
        task = RunTask(work, self, Scope(path), self.next_number(), f"{self.run}/{path}", None)
        unlist(task)
        self._tasks.append(task)
        return task

    def _make(self, work: Any, name: str | None, context: Any, alias: bool = False) -> RunTask:
        current = asyncio.current_task(self) if self.is_running() else None
        if current is None:
            # The main task, or a task that a callback creates.
            scope = Scope(f"c{self.loose.children}" if self.loose.children else "")
            self.loose.children += 1
        else:
            scope = self._scope_of(current)
            if not alias:
                path = f"{scope.path}.{scope.children}" if scope.path else str(scope.children)
                scope.children += 1
                scope = Scope(path)
        task = RunTask(work, self, scope, self.next_number(), name or f"{self.run}/{scope.path}", context)
        self._tasks.append(task)
        if self.closed:
            task._log_destroy_pending = False  # type: ignore[attr-defined]
        return task

    @property
    def scope(self) -> Scope:
        """The scope of the running code. Raises RuntimeError outside workflow code."""
        if asyncio._get_running_loop() is not self:
            refuse_outside()
        current = asyncio.current_task(self)
        if type(current) is RunTask:
            return current.scope
        return self.loose if current is None else self._scope_of(current)

    @property
    def path_scope(self) -> Scope:
        """The scope that numbers the running code's commands: that of its section, or else that of its task."""
        scope, section = self.scope, current_section.get()
        return scope if section is None else self._sections.setdefault(section.name, Scope(section.name))

    def next_path(self, name: str, kind: str = "") -> str:
        """Allocate a path in `path_scope`, and note it as the current task's last path."""
        if current_section.get() is None:
            return self.scope.next_path(name, kind)
        path = self.scope.last = self.path_scope.next_path(name, kind)
        return path

    def adopt(self, tasks: list[asyncio.Task[Any]]) -> list[asyncio.Task[Any]]:
        """Track tasks that were created without `create_task`, and return them in an order that a replay repeats.

        Tasks that have issued a command come first, in the order of their first commands. The rest go by name.
        """
        for task in sorted(tasks, key=lambda task: (len(task.get_name()), task.get_name())):
            self._scope_of(task)
        return sorted(tasks, key=lambda task: int(self._others[task].path[1:]))

    def _scope_of(self, task: asyncio.Task[Any]) -> Scope:
        if isinstance(task, RunTask):
            return task.scope
        scope = self._others.get(task)
        if scope is None:
            # Created lazily, because weak dictionaries are slow to create.
            self._others = self._others or WeakKeyDictionary()
            scope = self._others[task] = Scope(f"c{self.loose.children}")
            self.loose.children += 1
        return scope

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        handle, error = context.get("handle"), context.get("exception")
        if isinstance(error, Overdue):
            return
        if handle is not None and _task_of(handle) is not None:
            self._failure = error
        self._report(context)

    def get_exception_handler(self) -> None:
        return None

    def get_task_factory(self) -> None:
        """Return None, because `create_task` does not use a factory."""

    def get_debug(self) -> bool:
        return False

    def set_debug(self, enabled: bool) -> None:
        return None

    def is_running(self) -> bool:
        return asyncio._get_running_loop() is self

    def is_closed(self) -> bool:
        return self.closed

    # -- the end

    def _close(self) -> None:
        self.closed = True
        self._ready.clear()
        self._resting.clear()

    def detach(self, report: Callable[[dict[str, Any]], None]) -> None:
        """Drop the callbacks into the execution. Futures that are freed later send their errors to ``report``."""
        self._report = report
        self.on_timer_set = self.on_timer_cancelled = _ignore
        self.api = None

    def let_go(self) -> None:
        """Close the loop of a parked run, and free its coroutines without running them if possible."""
        self._close()
        self.within(self._let_go)

    def _let_go(self) -> None:
        tasks = self.unfinished()
        # anyio tracks each task until it leaves its cancel scope, which these tasks never do.
        states = getattr(sys.modules.get("anyio._backends._asyncio"), "_task_states", None)
        for task in tasks if states else ():
            cast(Any, states).pop(task, None)
        if not drop(tasks, self.generators.all()):
            self._unwind()
        self._tasks = []
        self.generators.clear()
        self._ahead.clear()

    def waits_at(self) -> str:
        """Return the file and line at which the first unfinished task waits, or ''. Safe to call from any thread."""
        task = next((task for task in [*self._tasks] if not task.done()), None)
        return place(cast(Any, task.get_coro()), False) if task is not None else ""

    @property
    def task_count(self) -> int:
        """The number of tasks in memory, some of which may have finished. Unlike `unfinished`, this needs no scan."""
        return len(self._tasks)

    def unfinished(self) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks in order of creation."""
        return [task for task in (*self._tasks, *self._others) if not task.done()]

    def unawaited(self) -> list[tuple[str, BaseException]]:
        """Return the name and error of the first failed tasks that the workflow holds and has not awaited."""
        tasks = (*(reference() for reference in self._failed), *self._tasks)
        failed = [(task.get_name(), task.unawaited) for task in tasks if task and task.unawaited is not None]
        return failed[:MAX_REPORTED_TASKS]

    def in_hand(self) -> list[Any]:
        """Return the workflow's unfinished coroutines and async generators."""
        begun = [task.get_coro() for task in self.unfinished()]
        own = [coro for coro in begun if isinstance(coro, CoroutineType) and not is_ours(coro.cr_code)]
        return [*own, *self.generators.held()]

    def unwind(self) -> None:
        """Close the loop and finalize the remaining coroutines and async generators, ignoring their commands.

        Otherwise the garbage collector would finalize them later, on another loop.
        """
        self._close()
        if self.generators or self.unfinished():
            self.within(self._unwind)
        self._tasks = []

    def _unwind(self) -> None:
        # Cleanup code may create new tasks.
        for _ in range(10):
            tasks = self.unfinished()
            generators = self.generators.all()
            self._tasks = []
            self.generators.clear()
            if not tasks and not generators:
                break
            for task in sorted(tasks, key=hash):
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                self._end(cast(Any, task.get_coro()), task)
            for generator in generators:
                self._end(aclose(generator), None)

    def _end(self, coroutine: Coroutine[Any, Any, Any], task: asyncio.Task[Any] | None) -> None:
        """Throw GeneratorExit into a coroutine, and again at each ``await`` in its ``finally`` blocks."""
        _swap_task(self, task)
        try:
            if task is None:
                coroutine.send(None)
            for _ in range(MAX_UNWIND_ATTEMPTS):
                coroutine.throw(GeneratorExit())
            # Otherwise the garbage collector would close it later, and loop forever.
            drop((), [coroutine])
            at = place(cast(Any, coroutine), False)
            message = (
                "a task keeps catching GeneratorExit and was abandoned; write `except Exception`, not a bare `except:`"
            )
            self.call_exception_handler({"message": f"{message} [{at}]"})
        except (GeneratorExit, StopIteration, asyncio.CancelledError):
            return
        except BaseException as error:
            self.call_exception_handler({"message": "a task failed during the run's cleanup", "exception": error})
        finally:
            _swap_task(self, None)

    # -- async generators

    def _dropped(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Close an unreferenced async generator in a task, as asyncio does."""
        if self.closed:
            return
        if self.is_running():
            self.call_soon(self.generators.close, generator)
        else:
            self.generators.found(generator)

    async def shutdown_asyncgens(self) -> None:
        return None

    # -- calls that a workflow may not make

    def run_in_executor(  # type: ignore[override]
        self, executor: object, function: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        """In a section with ``inline_threads``, call the function now. Otherwise raise RuntimeError."""
        section = current_section.get()
        if section is None or not section.inline_threads:
            refuse("use threads or executors")
        future = self.create_future()
        try:
            future.set_result(function(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.Handle:
        refuse("be called from a thread")


def _task_of(handle: Any) -> asyncio.Task[Any] | None:
    """Return the task that a handle steps, if any."""
    task = getattr(handle._callback, "__self__", None)
    return task if isinstance(task, asyncio.Task) else None


#: The loop and task that are hidden during the current garbage collection.
_aside: list[tuple[RunLoop, asyncio.Task[Any] | None]] = []


def on_garbage_collection(phase: str, info: object) -> None:
    """Hide the workflow's loop during a collection, because the finalizers that run do not belong to the workflow."""
    if phase == "start":
        loop = asyncio._get_running_loop()
        if isinstance(loop, RunLoop):
            if not _aside:
                _aside.append((loop, asyncio.current_task(loop)))
            _swap_task(loop, None)
            asyncio._set_running_loop(None)
    elif _aside:
        loop, task = _aside[0]
        asyncio._set_running_loop(loop)
        _swap_task(loop, task)
        _aside.clear()


UNINTERRUPTIBLE.update(function.__code__ for function in (on_garbage_collection, _swap_task, RunLoop.within))
if isinstance(asyncio.current_task, FunctionType):
    # Those functions call this one, which is Python code before 3.12.
    UNINTERRUPTIBLE.add(asyncio.current_task.__code__)
forbid_methods(RunLoop)
