"""Ends an agent's process: closes its loop, and lets nothing that handlers left running keep the process alive.

At its end Python waits for every thread, child and task, for ever if need be. By then the agent has left the mesh: its
work is settled or handed back, and nobody waits for the threads and tasks that a handler has left.
"""

from __future__ import annotations

import asyncio
import atexit
import faulthandler
import gc
import io
import logging
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Collection, Coroutine, Iterable, Sequence
from concurrent.futures import Executor
from concurrent.futures import thread as pool_thread
from contextlib import suppress
from types import FrameType
from typing import Any, Protocol

from streammesh.runtime.protected_tasks import agent_loop
from streammesh.runtime.to_thread_executor import LoopThreads
from streammesh.wire.error_text import error_text, exc_info

#: Seconds that tasks on the loop get to end when they are cancelled, and threads when the program is over.
LAST = 1.0
#: Seconds in which the idle threads of a closed pool end.
MOMENT = 0.1
#: Seconds for the functions that the application has registered with `atexit`, such as one that sends its log.
GOODBYE = 2.0
#: Seconds after which a loop that does not respond counts as blocked, once the grace is over.
SILENT = 5.0

#: The exit code of a process whose loop stands still.
STILL = 70
#: The signal that ends a process whose interpreter is blocked; None where the platform has no timer of CPU time.
HELD: signal.Signals | None = getattr(signal, "SIGVTALRM", None)

_log = logging.getLogger("streammesh.agent")


class Joinable(Protocol):
    """A thread, or a child process of `multiprocessing`."""

    name: str

    def join(self, timeout: float | None = None) -> None: ...
    def is_alive(self) -> bool: ...


def at_work() -> frozenset[Joinable]:
    """The threads and children for which Python would wait at its end, except the current thread."""
    threads = (one for one in threading.enumerate() if not one.daemon and one is not threading.current_thread())
    return frozenset([*threads, *_children()])


def watch(loop: asyncio.AbstractEventLoop, grace: float, code: int) -> Callable[[], None]:
    """End the process with ``code`` when its loop stands still after ``grace`` seconds:
    a handler blocks it, and it cannot drain. Returns a function to call when the loop is closed."""
    over, turned = threading.Event(), threading.Event()

    def wait() -> None:
        over.wait(grace)
        while not loop.is_closed():
            turned.clear()
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(turned.set)
                if not turned.wait(SILENT) and not loop.is_closed():
                    _log.critical(
                        "a handler holds the event loop, which cannot drain: the process ends, leases run out by "
                        "themselves"
                    )
                    end_now(code)
            over.wait(0.2)

    def stop() -> None:
        # A thread that holds the loop holds the application's modules: Python would not close their files.
        over.set()
        turned.set()
        watching.join(LAST)

    watching = threading.Thread(target=wait, name="watch the end", daemon=True)
    watching.start()
    return stop


def held_for(lease: float) -> float:
    """How long, in seconds, code in C may hold the interpreter of an agent: three leases, 10 s at least."""
    return max(10.0, 3 * lease)


def end_when_held(seconds: float) -> Callable[[], None]:
    """End the process, with the tracebacks of all threads on stderr,
    when it computes for ``seconds`` and no Python thread gets a turn.

    A call in C that keeps the interpreter, such as a regular expression, stops the heartbeat too, and no
    Python code could end it. So the kernel does, by a signal that needs no Python. Its timer counts CPU time,
    not time that passes: a process that was stopped or suspended does not end when it goes on. Children have
    no timer. Returns a function that stops the timer. Does nothing where the application uses that signal, or
    the platform does not have it.
    """
    if HELD is None or signal.getsignal(HELD) is not signal.SIG_DFL or signal.getitimer(signal.ITIMER_VIRTUAL)[0]:
        return lambda: None
    # Threads that compute in C without the interpreter count as well:
    # they use up to a second of each core between two turns.
    limit, here, over = seconds + (os.cpu_count() or 1), os.getpid(), threading.Event()
    with suppress(OSError, ValueError, RuntimeError):
        # After the tracebacks the signal has its default effect: it ends the process.
        faulthandler.register(HELD, file=2, all_threads=True, chain=True)

    def beat() -> None:
        while not over.wait(1.0):
            signal.setitimer(signal.ITIMER_VIRTUAL, limit)

    def stop() -> None:
        over.set()
        if os.getpid() == here:
            beating.join(SILENT)
            signal.setitimer(signal.ITIMER_VIRTUAL, 0.0)
            faulthandler.unregister(HELD)

    signal.setitimer(signal.ITIMER_VIRTUAL, limit)
    beating = threading.Thread(target=beat, name="interpreter", daemon=True)
    beating.start()
    return stop


def still_for(lease: float) -> float:
    """How long, in seconds, the loop of an agent may stand still: twelve leases, 30 s at least.
    After six the others no longer rely on it."""
    return max(30.0, 12 * lease)


def end_when_still(loop: asyncio.AbstractEventLoop, seconds: float, pause: float = 1.0) -> Callable[[], None]:
    """End the process, with a line in the log, when its loop has stood still for ``seconds``:
    its supervisor starts it again.

    Seconds in which the process was stopped do not count. Returns a function that ends this check.
    """
    over, turned, here = threading.Event(), threading.Event(), os.getpid()

    def turn() -> None:
        # While another loop is set as the running one, this loop cannot work either.
        if asyncio._get_running_loop() is loop:
            turned.set()

    def look() -> None:
        still = 0.0
        while not over.wait(pause):
            still = 0.0 if turned.is_set() else still + pause
            if still >= seconds and os.getpid() == here:
                _log.critical(
                    "the event loop has stood still for %.0f s: the process ends, and its work goes to others", still
                )
                end_now(STILL)
            if still == 0.0:
                turned.clear()
                with suppress(RuntimeError):
                    loop.call_soon_threadsafe(turn)

    turned.set()
    threading.Thread(target=look, name="loop", daemon=True).start()
    return over.set


def through(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any]) -> Any:
    """Run ``work`` on ``loop`` to its end, even if something else stops the loop meanwhile.

    A SystemExit or KeyboardInterrupt in any task or callback, also in those that a handler made itself, leaves
    asyncio's loop. It ends only the task that raised it; the agent goes on. Signals to the process do not
    arrive as a KeyboardInterrupt.
    """
    task = loop.create_task(work)
    while True:
        try:
            return loop.run_until_complete(task)
        except BaseException as error:
            if task.done() or loop.is_closed():
                raise
            _log.error(
                "what a handler began on the loop stopped the loop, which goes on: %s",
                error_text(error),
                exc_info=exc_info(error),
            )


def keep_threads(loop: asyncio.AbstractEventLoop) -> None:
    """Keep code that runs in an agent from ending the threads and async generators of ``loop``:
    `asyncio.to_thread` would fail for all from then on, and so would the agent's own generators.

    Many programs end with `loop.shutdown_asyncgens()` and `loop.shutdown_default_executor()`; in a handler these do
    nothing. The code that runs the loop ends them. A pool that a handler gives to the loop and closes is replaced.
    """
    if getattr(loop.shutdown_default_executor, "__name__", "") == "unless_at_work":
        return

    def outside(end: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., Coroutine[Any, Any, None]]:
        async def unless_at_work(*args: Any, **options: Any) -> None:
            if agent_loop.get() is not loop:
                await end(*args, **options)

        return unless_at_work

    run = loop.run_in_executor

    def with_threads(executor: Executor | None, function: Any, *args: Any) -> Any:
        try:
            return run(executor, function, *args)
        except RuntimeError as error:
            if executor is not None or "after shutdown" not in str(error) or agent_loop.get() is not loop:
                raise
            _log.error("a handler ended the threads that it gave to the loop (set_default_executor): it gets others")
            loop.set_default_executor(LoopThreads())
            return run(executor, function, *args)

    with suppress(AttributeError):
        # A loop of another library may allow no new attributes.
        loop.shutdown_default_executor = outside(loop.shutdown_default_executor)  # type: ignore[method-assign]
        loop.shutdown_asyncgens = outside(loop.shutdown_asyncgens)  # type: ignore[method-assign]
        loop.run_in_executor = with_threads  # type: ignore[method-assign, assignment]


def closed(loop: asyncio.AbstractEventLoop) -> list[asyncio.Task[Any]]:
    """Close a loop that has ended, without waiting for its threads; returns the tasks that swallowed their
    cancellation.
    """

    async def cancel_all() -> set[asyncio.Task[Any]]:
        left = asyncio.all_tasks() - {asyncio.current_task()}
        end = loop.time() + LAST
        while left and loop.time() < end:
            for task in left:
                task.cancel()
            _, left = await asyncio.wait(left, timeout=0.1)
        return left

    async def last() -> set[asyncio.Task[Any]]:
        if left := await cancel_all():
            return left
        await asyncio.wait({loop.create_task(loop.shutdown_asyncgens())}, timeout=LAST)
        return await cancel_all()

    try:
        return list(through(loop, last()))
    finally:
        loop.close()


def end_with(
    code: int, grace: float, before: Collection[Joinable] = (), tasks: Iterable[asyncio.Task[Any]] = ()
) -> None:
    """When the program is over, let no thread or child that is at work now keep its process alive, but for those of
    ``before``; those that the program begins later do. It ends with the code of the program's own SystemExit then, else
    with ``code``. The functions that are registered with `atexit` have ``grace`` seconds, GOODBYE at least.

    ``tasks`` swallow their cancellation. They are kept: if Python collected them, they would
    go on in their own ``except``.
    """
    here, swallowing, left = os.getpid(), list(tasks), _left_behind(before)
    pools = [one for one in _idle_process_pools() if one not in before]
    exit_code = _followed(code) if left or swallowing else lambda: code

    def hurry() -> None:
        _begun.wait()
        _cut_off(max(grace, GOODBYE), exit_code)

    def end_the_rest(own: Iterable[Joinable]) -> None:
        for one in own:
            one.join()
        # Idle threads end by themselves now, as those of an executor do.
        time.sleep(LAST)
        _leave(exit_code(), [one.name for one in left if one.is_alive()])

    def over() -> None:
        # In the main thread, before Python begins to wait.
        if os.getpid() != here:
            return
        going = [one.name for one in left if one.is_alive()]
        # Now, to be the first of those functions.
        atexit.register(_begin_goodbyes)
        # Begun here, since a thread cannot begin any more when they run.
        threading.Thread(target=hurry, name="goodbye", daemon=True).start()
        if swallowing:
            _leave(exit_code(), [*going, *(task.get_name() for task in swallowing)])
        for pool in pools:
            threading.Thread(target=_end_after_its_work, args=(pool,), daemon=True).start()
        if going:
            threading.Thread(target=end_the_rest, args=(at_work() - left,), daemon=True).start()

    # As concurrent.futures does for its threads.
    threading._register_atexit(over)  # type: ignore[attr-defined]
    # Python may close a file before its buffer, where the collector frees the application's module.
    atexit.unregister(flush_files)
    atexit.register(flush_files)
    atexit.register(_bound_finalizers, max(grace, GOODBYE) + SILENT)


def _bound_finalizers(seconds: float) -> None:
    """When Python frees the modules, no thread of ours runs any more, and a `__del__` or a `finally` may wait for ever.
    A thread in C ends the process then, with the code 1 and the tracebacks."""
    with suppress(Exception):
        faulthandler.dump_traceback_later(seconds, exit=True, file=2)


def _left_behind(before: Collection[Joinable]) -> frozenset[Joinable]:
    """All that is `at_work` but for ``before``, and does not end in a moment, as the threads of a closed pool do."""
    left, until = set[Joinable](), time.monotonic() + MOMENT
    # Several looks: a thread may begin another one meanwhile.
    for _ in range(3):
        found = at_work().difference(before, left, _idle())
        left |= found
        for one in found:
            if isinstance(one, threading.Thread):
                # Threads that it begins, as a timer that sets the next one, are daemons then.
                one._daemonic = True  # type: ignore[attr-defined]
        for one in found:
            one.join(max(0.0, until - time.monotonic()))
    return frozenset(one for one in left if one.is_alive())


def _idle() -> set[Joinable]:
    """The threads and children of pools that wait for work: they end with the program, and until then it may give them
    its own."""
    frames = sys._current_frames()
    waiting = {ident for ident, frame in frames.items() if frame.f_code is pool_thread._worker.__code__}
    idle: set[Joinable] = {one for one in threading.enumerate() if one.ident in waiting}
    return idle.union(*([pool, *pool.processes.values()] for pool in _idle_process_pools()))


def _idle_process_pools() -> list[Any]:
    """Of each ProcessPoolExecutor that has no work the thread that manages it."""
    pools = [*getattr(sys.modules.get("concurrent.futures.process"), "_threads_wakeups", ())]
    return [one for one in pools if one.is_alive() and not one.pending_work_items and not one.is_shutting_down()]


def _end_after_its_work(pool: Any) -> None:
    """The children of a pool end when their work is done, also where a handler's job has left a thread there."""
    while pool.is_alive() and pool.pending_work_items:
        pool.join(MOMENT)
    pool.join(LAST)
    for child in [*pool.processes.values()] if pool.is_alive() else ():
        _log.warning("still at work, and ended with the process: %s", child.name)
        child.terminate()


def _followed(code: int) -> Callable[[], int]:
    """Tells the code of the last SystemExit that has reached the top of the program, else ``code``.

    Python tells that to no function that runs at its end, so the outermost frame is traced, unless a debugger does.
    """
    codes = [code]

    def trace(frame: FrameType, event: str, raised: Any) -> Any:
        if event == "exception" and issubclass(raised[0], SystemExit):
            codes.append(code_of(raised[1], code))
        return trace

    if sys.gettrace() is None:
        *_, (top, _) = traceback.walk_stack(None)
        top.f_trace, top.f_trace_lines = trace, False
        sys.settrace(lambda *_: None)
    return lambda: codes[-1]


def code_of(error: BaseException | None, code: int) -> int:
    """The code with which Python ends a program that ``error`` leaves; ``code`` where there is none."""
    if isinstance(error, SystemExit):
        return error.code if isinstance(error.code, int) else int(error.code is not None)
    return code if error is None else 1


def _children() -> list[Any]:
    """Child processes of `multiprocessing`, where it is in use, for which Python would wait."""
    made: Any = sys.modules.get("multiprocessing.process")
    return [child for child in made.active_children() if not child.daemon] if made else []


#: Set when a thread begins to call the functions that are registered with `atexit`; it keeps the lock.
_begun, _goodbyes = threading.Event(), threading.RLock()


def _begin_goodbyes() -> None:
    """A second thread waits here until the process ends: it would call them again, or end them in the middle."""
    _goodbyes.acquire()
    _begun.set()


def _cut_off(seconds: float, code: Callable[[], int]) -> None:
    time.sleep(seconds)
    # Not in this thread: that function may hold a lock of the log.
    said = "a function that is registered with atexit goes on after %.0f s: the process ends without it and the rest"
    teller = threading.Thread(target=_log.warning, args=(said, seconds), daemon=True)
    try:
        teller.start()
        teller.join(LAST)
    except RuntimeError:
        # From Python 3.12 on no thread begins while the interpreter ends.
        _log.warning(said, seconds)
    os._exit(code())


def flush_files() -> None:
    """Write what open files hold back, as the usual end of a program does: tasks that have succeeded wrote it."""
    gc.unfreeze()
    for one in gc.get_objects():
        if issubclass(type(one), (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)):
            with suppress(Exception):
                # No pipe or socket: its reader may never read.
                if one.writable() and one.seekable():
                    one.flush()


def finish_files() -> None:
    """The last act of a process that ends by `os._exit`: a compressed file cannot be read unless it was closed."""
    flush_files()
    known = (("gzip", "GzipFile"), ("bz2", "BZ2File"), ("lzma", "LZMAFile"), ("zipfile", "ZipFile"))
    kinds = tuple(kind for module, name in known if (kind := getattr(sys.modules.get(module), name, None)))
    if found := [one for one in gc.get_objects() if issubclass(type(one), kinds)]:
        texts = (one for one in gc.get_objects() if issubclass(type(one), io.TextIOWrapper))
        for one in texts:
            with suppress(Exception):
                if isinstance(one.buffer, kinds):
                    one.flush()
        for one in found:
            with suppress(Exception):
                one.close()
        flush_files()


def end_now(code: int) -> None:
    """End the process now; the functions that the application registered with `atexit` have GOODBYE seconds."""
    threading.Thread(target=_cut_off, args=(GOODBYE, lambda: code), name="goodbye", daemon=True).start()
    _leave(code, ())


def _leave(code: int, left: Sequence[str]) -> None:
    """End the process without the threads, children and tasks ``left``, after the functions of `atexit`."""
    if left:
        _log.warning("still at work, and ended with the process: %s", ", ".join(left))
    for child in _children():
        child.terminate()
    _begin_goodbyes()
    with suppress(Exception):
        atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()
    finish_files()
    # If an error ended the program, exit code 1 says more than the agent's own.
    os._exit(1 if getattr(sys, "last_value", None) is not None else code)
