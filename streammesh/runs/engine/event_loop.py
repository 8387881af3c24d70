"""A small event loop on which a workflow runs the same way every time.

It has no sockets, threads or clock of its own. Ready callbacks run first in, first out; the time is that of the last
event in the journal; timers are commands of the run. Tasks get a path from where they were created, and hashes that do
not depend on the process, so that even sets of tasks (as in `asyncio.wait`) have one order. `drive` runs until nothing
is ready, and works inside another running loop.
"""

from __future__ import annotations

import asyncio
import gc
import math
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator, MutableMapping
from functools import cache, partial
from types import CoroutineType
from typing import Any, cast
from weakref import WeakKeyDictionary, ref
from zlib import crc32

from streammesh.errors import WorkflowRunaway
from streammesh.runs.engine.async_generators import AsyncGenerators, aclose
from streammesh.runs.engine.asyncio_tasks import RunFuture, RunTask, Scope
from streammesh.runs.engine.code_location import is_ours, maker, place
from streammesh.runs.engine.cpython.coroutine_drop import drop
from streammesh.runs.engine.cpython.gil_release import begin
from streammesh.runs.engine.cpython.refused_calls import forbid, refuse, refuse_outside
from streammesh.runs.engine.cpython.thread_interrupt import WHOLE, Overdue, driving, interrupting, take_back
from streammesh.runs.engine.timers import Timers
from streammesh.runtime.protected_tasks import unlist

__all__ = [
    "RunLoop",
]


#: The most callbacks that run in one drive, between two events; no sensible workflow needs more.
TURNS = 200_000
#: Seconds after which a drive may pause: a workflow may begin thousands of things at once.
SLICE = 0.01
#: The turns of a drive after which repeated cancellations of anyio are looked for, and how many of each scope run then.
SETTLED, REPEATED = 1_000, 100
#: How often a coroutine is ended, each time in the next `finally` that awaits something. One that never ends is left.
UNWOUND = 1_000
#: Up to this many tasks, the loop removes finished ones after each drive; with more, whenever their number has doubled.
KEPT = 32
#: So many failed tasks are named at most.
NAMED = 3
#: The longest timer, in seconds.
LONGEST_TIMER = 10.0**9


def _swap_task(loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any] | None) -> asyncio.Task[Any] | None:
    """Make ``task`` the current one of the running ``loop``; returns the one that was."""
    current = asyncio.current_task(loop)
    if current is task:
        # Python 3.12 cannot exchange None for None.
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
    """The id of the scope of anyio that cancels its tasks by this handle, in each turn until they have ended; 0 for any
    other handle."""
    callback: Any = handle._callback  # type: ignore[attr-defined]
    return id(callback.__self__) if getattr(callback, "__name__", "") == "_deliver_cancellation" else 0


class RunLoop(asyncio.AbstractEventLoop):
    """The loop of one execution of the run ``run``. ``timers`` are durable; ``tell`` gets the errors that nobody waits
    for, as `loop.call_exception_handler` does."""

    #: For `in_workflow`.
    of_a_run = True

    def __init__(
        self,
        run: str,
        timers: Timers,
        tell: Callable[[dict[str, Any]], None],
    ) -> None:
        _watch_the_collector()
        self.run = run
        self.now = 0.0
        #: Whether an earlier execution has run the same lines.
        self.replays = False
        self._timers = timers
        self._tell = tell
        self._ready: deque[asyncio.Handle] = deque()
        #: Tasks that go on when no other one is ready.
        self._resting: deque[asyncio.Future[None]] = deque()
        self._numbers = 0
        self.number_from(run)
        self._closed = False
        #: How often it was driven.
        self.drives = 0
        #: Why its drive has to end; set by the code that interrupts it.
        self.overdue = ""
        #: File and line where its code has asked to go on as new.
        self.anew_at: str | None = None
        #: asyncio itself could not step a task.
        self._failure: BaseException | None = None
        #: The scope of callbacks: its path is no task's path.
        self.loose = Scope("c")
        #: Scopes of tasks that were made without this loop, by asyncio.Task(…).
        self._others: MutableMapping[asyncio.Task[Any], Scope] = {}
        #: Tasks that were made in the order of a list, for coroutines that asyncio will bring in the order of a set.
        self._ahead: dict[Any, RunTask] = {}
        #: Unfinished tasks: the collector must not end a task that nobody else refers to.
        self._tasks: list[RunTask] = []
        self._most = KEPT
        #: Tasks that have failed; one that nobody refers to reports its error itself.
        self._failed: list[ref[RunTask]] = []
        self.generators = AsyncGenerators()

    def number_from(self, seed: str) -> None:
        """Restart the hashes at a number that the run ``seed`` decides; tasks of many runs share a weak set in
        asyncio."""
        self._numbers = crc32(seed.encode()) << 16

    # -- driving

    def drive(self, first: Callable[[], object]) -> None:
        """Call ``first``, then run callbacks until none is ready. Raises WorkflowRunaway when the callbacks do not end,
        or when it was interrupted. In `within` it is cheaper."""
        for _ in self.driving(first):
            pass

    def driving(self, first: Callable[[], object]) -> Iterator[None]:
        """The same in pieces of SLICE seconds, for callers that have other work to do in between."""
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
            raise RuntimeError(f"asyncio could not step a task of the run: {failure}") from failure

    def _turns(self, first: Callable[[], object]) -> Iterator[None]:
        """Yields after each SLICE seconds."""
        # For the watchdog: the loop came this far.
        self.drives += 1
        until = time.monotonic() + SLICE
        first()
        turns, ready = 0, self._ready
        put_off: list[asyncio.Handle] = []
        repeated: dict[int, int] = {}
        while (ready or (self._resting and self._at_rest())) and not self.overdue:
            handle = ready.popleft()
            turns += 1
            if turns > SETTLED and (scope := _anyio_scope(handle)):
                # Its tasks wait for something all the same, such as the undos of a saga. That comes only when nothing
                # else is ready.
                repeated[scope] = repeated.get(scope, 0) + 1
                if repeated[scope] > REPEATED:
                    put_off.append(handle)
                    continue
            if turns > TURNS:
                task = _task_of(handle)
                at = place(cast(Any, task.get_coro()), False) if task is not None else "?"
                raise WorkflowRunaway(
                    f"it went on for {TURNS} turns without waiting for a step, a timer or a signal; a loop with "
                    f"asyncio.sleep(0) does [{at}]"
                )
            if not handle.cancelled():
                try:
                    handle._run()
                except (SystemExit, KeyboardInterrupt) as error:
                    # It ends a run, not the agent. Raised in a task, it is the task's result.
                    if _task_of(handle) is None:
                        self.call_exception_handler({"message": "Exception in a callback", "exception": error})
                # Tracebacks refer to the frame that stepped the task: the task would hold itself, and its error would
                # be logged at a random time.
                handle._callback = None  # type: ignore[attr-defined]
            if time.monotonic() > until:
                self._check()
                yield
                self.drives += 1
                until = time.monotonic() + SLICE
        ready += put_off
        if len(self._tasks) <= KEPT or len(self._tasks) > self._most:
            if any(map(RunTask.done, self._tasks)):
                self._failed += [ref(task) for task in self._tasks if task.unawaited is not None]
                self._tasks = [task for task in self._tasks if not task.done()]
            self._most = max(KEPT, 2 * len(self._tasks))
        self._check()

    def _at_rest(self) -> bool:
        """Nothing is ready: wake the next task that has waited for that."""
        while self._resting and not self._ready:
            future = self._resting.popleft()
            if not future.done():
                future.set_result(None)
        return bool(self._ready)

    async def rest(self) -> None:
        """Wait until every other task waits for an answer: by then it has received its cancellation, however many tasks
        have passed it on."""
        # It takes no number of the loop: the sets of older journals keep their order.
        future: asyncio.Future[None] = asyncio.Future(loop=self)
        self._resting.append(future)
        await future

    def within(self, work: Callable[[], Any]) -> Any:
        """Return ``work()``, done as the running loop of this thread, outside of the loop and the task that run."""
        self.drives += 1
        thread, outer, hooks = threading.get_ident(), asyncio._get_running_loop(), sys.get_asyncgen_hooks()
        # A thread has one current task (from Python 3.14 on no second one can be entered): ours run outside of the task
        # that drives them.
        task = _swap_task(outer, None) if outer is not None else None
        asyncio._set_running_loop(self)
        # Otherwise the outer loop would finish our unfinished generators, on itself.
        sys.set_asyncgen_hooks(self.generators.begun, self._dropped)
        before, result = driving.get(thread), None
        driving[thread] = self
        try:
            try:
                begin(thread)
                result = work()
            finally:
                # From here on nobody interrupts; an interrupt that was already sent is taken back.
                if before is None:
                    del driving[thread]
                else:
                    driving[thread] = before
                if self.overdue:
                    with interrupting:
                        take_back(thread)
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

    def fire(self, handle: asyncio.TimerHandle) -> None:
        """The timer is due."""
        if not handle.cancelled():
            self._ready.append(handle)

    def next_number(self) -> int:
        """A hash for a task or future: with such hashes, sets have the same order in every process."""
        self._numbers += 1
        return self._numbers

    # -- what asyncio needs

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        if not self._closed:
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
        if when != math.inf and not when - self.now <= LONGEST_TIMER:
            raise ValueError(
                f"a timer of {when - self.now!r} s is too long for a run: {LONGEST_TIMER:.0f} s are allowed"
            )
        when = max(when, 0.0)
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        handle._scheduled = True  # type: ignore[attr-defined]
        # Some wait without an end, as by anyio.sleep_forever(): that needs no timer.
        if not self._closed and when != math.inf:
            self._timers.set(handle, self.now)
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        self._timers.cancel(handle)

    def time(self) -> float:
        return self.now

    def create_future(self) -> asyncio.Future[Any]:
        return RunFuture(self, self.next_number())

    def create_task(
        self, work: Any, *, name: str | None = None, context: Any = None, eager_start: bool | None = None
    ) -> RunTask:
        if eager_start:
            raise TypeError("in a workflow, tasks begin in their turn: eager_start=True is not possible")
        if work in self._ahead:
            return self._ahead.pop(work)
        by, awaitables = maker()
        if by == "as_completed":
            # It iterates over a set of its arguments, and coroutines have addresses for hashes.
            if not isinstance(awaitables, (list, tuple)):
                raise TypeError(
                    "in a workflow, asyncio.as_completed takes a list of coroutines, or tasks: their order counts"
                )
            made = {one: self._make(one, None, None) for one in dict.fromkeys(awaitables) if asyncio.iscoroutine(one)}
            if work in made:
                self._ahead.update(made)
                return self._ahead.pop(work)
        # Before Python 3.12 wait_for made a task of its argument. The paths must be those of later Pythons.
        return self._make(work, name, context, alias=by == "wait_for")

    def create_beside(self, work: Any, path: str) -> RunTask:
        """A task with a path of its own: where code gets one more of them, the paths of other tasks stay. A workflow
        that cancels all of its tasks does not meet it."""
        task = RunTask(work, self, Scope(path), self.next_number(), f"{self.run}/{path}", None)
        unlist(task)
        self._tasks.append(task)
        return task

    def _make(self, work: Any, name: str | None, context: Any, alias: bool = False) -> RunTask:
        current = asyncio.current_task(self) if self._driving() else None
        if current is None:
            # Made by a callback, or the first of all.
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
        if self._closed:
            task._log_destroy_pending = False  # type: ignore[attr-defined]
        return task

    @property
    def scope(self) -> Scope:
        """The scope of the code that runs now. Raises RuntimeError outside of the code that this loop drives."""
        if asyncio._get_running_loop() is not self:
            refuse_outside()
        current = asyncio.current_task(self)
        if type(current) is RunTask:
            return current.scope
        return self.loose if current is None else self._scope_of(current)

    def _scope_of(self, task: asyncio.Task[Any]) -> Scope:
        if isinstance(task, RunTask):
            return task.scope
        scope = self._others.get(task)
        if scope is None:
            # Most runs have none, and weak collections take long to make.
            self._others = self._others or WeakKeyDictionary()
            scope = self._others[task] = Scope(f"c{self.loose.children}")
            self.loose.children += 1
        return scope

    def _driving(self) -> bool:
        return asyncio._get_running_loop() is self

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        handle, error = context.get("handle"), context.get("exception")
        if isinstance(error, Overdue):
            return
        if handle is not None and _task_of(handle) is not None:
            self._failure = error
        self._tell(context)

    def get_exception_handler(self) -> None:
        return None

    def get_task_factory(self) -> None:
        """None: tasks are made by `create_task`."""

    def get_debug(self) -> bool:
        return False

    def set_debug(self, enabled: bool) -> None:
        return None

    def is_running(self) -> bool:
        return self._driving()

    def is_closed(self) -> bool:
        return self._closed

    # -- the end

    def _close(self) -> None:
        self._closed = True
        self._ready.clear()
        self._resting.clear()

    def report_to(self, tell: Callable[[dict[str, Any]], None]) -> None:
        """Give later errors to ``tell``: a future of a closed loop reports its error when it is freed."""
        self._tell = tell

    def let_go(self) -> None:
        """Close it, and free everything that is left without running any of it: the run has not ended. Where that
        cannot be done, unwind."""
        self._close()
        self.within(self._let_go)

    def _let_go(self) -> None:
        tasks = self.unfinished()
        # A task in a scope of anyio stands in a table of that library until it leaves the scope, which these never do.
        states = getattr(sys.modules.get("anyio._backends._asyncio"), "_task_states", None)
        for task in tasks if states else ():
            cast(Any, states).pop(task, None)
        if not drop(tasks, self.generators.all()):
            self._unwind()
        self._tasks = []
        self.generators.clear()
        self._ahead.clear()

    def waits_at(self) -> str:
        """File and line where its first unfinished task waits; '' when there is none. From any thread."""
        task = next((one for one in [*self._tasks] if not one.done()), None)
        return place(cast(Any, task.get_coro()), False) if task is not None else ""

    def unfinished(self) -> list[asyncio.Task[Any]]:
        """Its tasks that have not ended, in the order in which they were made."""
        return [task for task in (*self._tasks, *self._others) if not task.done()]

    def unawaited(self) -> list[tuple[str, BaseException]]:
        """Name and error of the first tasks that have failed, and that the workflow keeps and has not awaited."""
        tasks = (*(one() for one in self._failed), *self._tasks)
        return [(one.get_name(), one.unawaited) for one in tasks if one and one.unawaited is not None][:NAMED]

    def in_hand(self) -> list[Any]:
        """The coroutines of the workflow's code that have not ended, each in a task, and its async generators."""
        begun = [task.get_coro() for task in self.unfinished()]
        own = [one for one in begun if isinstance(one, CoroutineType) and not is_ours(one.cr_code)]
        return [*own, *self.generators.held()]

    def unwind(self) -> None:
        """Close it, and end every coroutine and async generator that is left, on this loop; commands that they give
        meanwhile are ignored.

        Otherwise the garbage collector would end them later, on whichever loop runs then.
        """
        self._close()
        if self.generators or self.unfinished():
            self.within(self._unwind)
        self._tasks = []

    def _unwind(self) -> None:
        # Several rounds: coroutines that end may make new tasks.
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
        """End a coroutine where it waits. One that awaits something in a `finally` is ended there again, and so on to
        its end.
        """
        _swap_task(self, task)
        try:
            if task is None:
                coroutine.send(None)
            for _ in range(UNWOUND):
                coroutine.throw(GeneratorExit())
            # Else the collector would close it, in any other work, and there it would go round for ever.
            drop((), [coroutine])
            at = place(cast(Any, coroutine), False)
            said = "a task swallows its end in a loop, and is dropped; write `except Exception`, not a bare `except:`"
            self.call_exception_handler({"message": f"{said} [{at}]"})
        except (GeneratorExit, StopIteration, asyncio.CancelledError):
            return
        except BaseException as error:
            self.call_exception_handler({"message": "What an ended run left behind failed", "exception": error})
        finally:
            _swap_task(self, None)

    # -- async generators

    def _dropped(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Nobody refers to an unfinished generator: close it as asyncio does, in a task."""
        if self._closed:
            return
        if self._driving():
            self.call_soon(self.generators.close, generator)
        else:
            self.generators.found(generator)

    async def shutdown_asyncgens(self) -> None:
        return None

    # -- calls that a workflow may not make

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.Handle:
        refuse("be called from a thread")


def _task_of(handle: Any) -> asyncio.Task[Any] | None:
    """The task that a handle steps."""
    task = getattr(handle._callback, "__self__", None)
    return task if isinstance(task, asyncio.Task) else None


#: The loop and the task that are set aside while the collector runs on their thread (there is one collection at a
#: time).
_aside: list[tuple[RunLoop, asyncio.Task[Any] | None]] = []


def _collecting(phase: str, info: object) -> None:
    """Objects that the collector finalizes in the middle of a workflow do not belong to it: no loop is running
    meanwhile.

    A second call does only the remaining work.
    """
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


@cache
def _watch_the_collector() -> None:
    """Only in a process that executes workflows: Python drops what a signal handler raises inside such a callback, so a
    script would lose its Ctrl-C."""
    # Twice: an interrupt that was sent while the collector was at work arrives in the first call, and ends there.
    gc.callbacks += [_collecting, _collecting]


WHOLE.update(one.__code__ for one in (_collecting, _swap_task, RunLoop.within))

forbid(RunLoop, inside=RunLoop.within.__code__)
