"""Exits an agent process even if handlers have left threads, child processes or asyncio tasks running.

At exit, Python waits for these indefinitely. By then the agent has settled or released its work and left the mesh, so
nothing needs their results.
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
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from concurrent.futures import thread as pool_thread
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from typing import Any, Protocol

from streammesh.runtime.attempt_threads import Submit, submit_counted
from streammesh.runtime.debugger import exempt_from_debugger, in_debugger
from streammesh.runtime.protected_tasks import agent_loop
from streammesh.runtime.resource_use import current_use
from streammesh.runtime.to_thread_executor import LoopThreads
from streammesh.wire.error_text import error_text, exc_info
from streammesh.wire.lineage import in_this_attempt
from streammesh.wire.work_key import WorkAttempt, current_work

#: How long cancelled asyncio tasks, and threads at exit, get to finish.
EXIT_WAIT_S = 1.0
#: How long the idle threads of a closed pool take to exit.
IDLE_EXIT_S = 0.1
#: How long the application's `atexit` functions get, for example to flush logs.
ATEXIT_TIMEOUT_S = 2.0
#: After the grace period, an event loop that does not respond for this long counts as blocked.
UNRESPONSIVE_S = 5.0

#: The exit code for a blocked event loop.
LOOP_BLOCKED_EXIT_CODE = 70
#: The signal that kills a process in which C code holds the GIL. None if the platform has no CPU timer.
GIL_WATCHDOG_SIGNAL: signal.Signals | None = getattr(signal, "SIGVTALRM", None)

#: The owners of async generators that must not be finalized, each with the loop that would do so at its shutdown.
open_generators: dict[object, asyncio.AbstractEventLoop] = {}

_log = logging.getLogger("streammesh.agent")


class Joinable(Protocol):
    """A thread or a `multiprocessing` child process."""

    name: str

    def join(self, timeout: float | None = None) -> None: ...
    def is_alive(self) -> bool: ...


def non_daemon_workers() -> frozenset[Joinable]:
    """Return the threads and children that Python would wait for at exit, except the current thread."""
    threads = (
        thread for thread in threading.enumerate() if not thread.daemon and thread is not threading.current_thread()
    )
    return frozenset([*threads, *_children()])


def watch_drain(
    loop: asyncio.AbstractEventLoop, grace: float, code: int, blocker: str = "handler"
) -> Callable[[], None]:
    """Exit with ``code`` if the loop is blocked after ``grace`` seconds and so cannot drain.

    Returns a function to call once the loop is closed.
    """
    stopped, responded = threading.Event(), threading.Event()

    def wait() -> None:
        stopped.wait(grace)
        while not loop.is_closed():
            responded.clear()
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(responded.set)
                if not responded.wait(UNRESPONSIVE_S) and not loop.is_closed():
                    _log.critical(
                        "a %s is blocking the event loop, so the agent cannot drain; exiting, and its leases will "
                        "expire",
                        blocker,
                    )
                    end_now(code)
            stopped.wait(0.2)

    def stop() -> None:
        # A thread that references the loop keeps the application's modules alive, so their files stay unflushed.
        stopped.set()
        responded.set()
        watchdog.join(EXIT_WAIT_S)

    watchdog = threading.Thread(target=wait, name="drain watchdog", daemon=True)
    watchdog.start()
    return stop


@contextmanager
def watch_startup(loop: asyncio.AbstractEventLoop, signals: Collection[int], grace: float) -> Iterator[None]:
    """Exit if a lifespan still blocks the running loop ``grace`` seconds after one of ``signals``.

    Python runs no signal handler while the main thread is in a C call, so a thread reads the wakeup descriptor.
    """
    reader, writer = socket.socketpair()
    reader.settimeout(None)
    writer.setblocking(False)
    previous = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)

    def watch() -> None:
        with reader:
            while number := reader.recv(1):
                with suppress(OSError):
                    os.write(previous, number)
                if number[0] in signals:
                    watch_drain(loop, grace, 128 + number[0], "lifespan")

    threading.Thread(target=watch, name="startup watchdog", daemon=True).start()
    with writer:
        try:
            yield
        finally:
            # The loop sets its descriptor again if a lifespan adds a signal handler.
            current = signal.set_wakeup_fd(-1)
            signal.set_wakeup_fd(previous if current == writer.fileno() else current, warn_on_full_buffer=False)


def gil_timeout(lease: float) -> float:
    """Return how many seconds C code may hold the GIL in an agent."""
    return max(10.0, 3 * lease)


def watch_gil(seconds: float) -> Callable[[], None]:
    """Kill the process, and dump all tracebacks to stderr, if one thread holds the GIL for ``seconds`` of CPU time.

    A C call that holds the GIL, such as a slow regular expression, also stops the heartbeat, and no Python code can
    interrupt it. The kernel therefore sends a signal. The timer counts CPU time, so a suspended process is not killed
    when it resumes. Child processes do not inherit the timer.

    Returns a function that stops the timer. Does nothing if the signal is unavailable or the application uses it.
    """
    if (
        GIL_WATCHDOG_SIGNAL is None
        or signal.getsignal(GIL_WATCHDOG_SIGNAL) is not signal.SIG_DFL
        or signal.getitimer(signal.ITIMER_VIRTUAL)[0]
    ):
        return lambda: None
    # Threads that have released the GIL also use CPU time: up to one second per core between two resets.
    limit, pid, stopped = seconds + (os.cpu_count() or 1), os.getpid(), threading.Event()
    with suppress(OSError, ValueError, RuntimeError):
        # chain=True applies the signal's default action after the dump, which kills the process.
        faulthandler.register(GIL_WATCHDOG_SIGNAL, file=2, all_threads=True, chain=True)

    def reset_timer() -> None:
        while not stopped.wait(1.0):
            signal.setitimer(signal.ITIMER_VIRTUAL, limit)

    def stop() -> None:
        stopped.set()
        if os.getpid() == pid:
            watchdog.join(UNRESPONSIVE_S)
            signal.setitimer(signal.ITIMER_VIRTUAL, 0.0)
            faulthandler.unregister(GIL_WATCHDOG_SIGNAL)

    signal.setitimer(signal.ITIMER_VIRTUAL, limit)
    watchdog = threading.Thread(target=reset_timer, name="GIL watchdog", daemon=True)
    exempt_from_debugger(watchdog)
    watchdog.start()
    return stop


def loop_timeout(lease: float) -> float:
    """Return how many seconds an agent's event loop may be blocked. Other agents give up on it after six leases."""
    return max(30.0, 12 * lease)


def watch_loop(loop: asyncio.AbstractEventLoop, seconds: float, pause: float = 1.0) -> Callable[[], None]:
    """Log and exit if the loop is blocked for ``seconds``, so that a supervisor restarts the process.

    Call it on the loop's thread. Time during which the process is suspended, or a debugger has stopped that thread,
    does not count. Returns a function that stops the watchdog.
    """
    stopped, responded, pid, thread = threading.Event(), threading.Event(), os.getpid(), threading.get_ident()

    def respond() -> None:
        # The loop cannot work while another loop is set as the running one.
        if asyncio._get_running_loop() is loop:
            responded.set()

    def check() -> None:
        blocked_s = 0.0
        while not stopped.wait(pause):
            blocked_s = 0.0 if responded.is_set() or in_debugger(thread) else blocked_s + pause
            if blocked_s >= seconds and os.getpid() == pid:
                _log.critical(
                    "the event loop has been blocked for %.0f s; exiting, so that other agents take over", blocked_s
                )
                end_now(LOOP_BLOCKED_EXIT_CODE)
            if blocked_s == 0.0:
                responded.clear()
                with suppress(RuntimeError):
                    loop.call_soon_threadsafe(respond)

    responded.set()
    threading.Thread(target=check, name="loop watchdog", daemon=True).start()
    return stopped.set


def run_until_done(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any]) -> Any:
    """Run ``work`` on ``loop`` until it completes, restarting the loop if something else stops it.

    A SystemExit or KeyboardInterrupt in any task or callback propagates out of an asyncio loop. Here it ends only the
    task that raised it. Signals are handled separately and never arrive as KeyboardInterrupt.
    """
    task = loop.create_task(work)
    while True:
        try:
            return loop.run_until_complete(task)
        except BaseException as error:
            if task.done() or loop.is_closed():
                raise
            _log.error(
                "a task or callback started by a handler stopped the event loop; restarting the loop: %s",
                error_text(error),
                exc_info=exc_info(error),
            )


def keep_threads(loop: asyncio.AbstractEventLoop) -> None:
    """Prevent handlers from shutting down the loop's default executor and async generators.

    Many programs end with `loop.shutdown_asyncgens()` and `loop.shutdown_default_executor()`. In a handler, they would
    break `asyncio.to_thread` and the agent's own generators, so there they do nothing. If a handler sets a default
    executor and shuts it down, it is replaced. The threads of `asyncio.to_thread` count as uses of its resources.
    """
    if getattr(loop.shutdown_default_executor, "__name__", "") == "unless_in_handler":
        return

    def guard(shutdown: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., Coroutine[Any, Any, None]]:
        async def unless_in_handler(*args: Any, **options: Any) -> None:
            if agent_loop.get() is not loop and loop not in open_generators.values():
                await shutdown(*args, **options)

        return unless_in_handler

    original = loop.run_in_executor

    def run(executor: Executor | None, function: Any, *args: Any) -> Any:
        use, attempt = current_use.get(), current_work.get()
        if not ((use or attempt) and isinstance(executor, ThreadPoolExecutor | None)):
            return original(executor, function, *args)
        submit: Submit = partial(original, executor)
        if use is not None:
            submit = partial(submit_counted, use.threads, use.thread_ended, submit)
        if isinstance(attempt, WorkAttempt):
            submit = partial(submit_counted, attempt.threads, attempt.threads.discard, submit)
        return submit(in_this_attempt(partial(function, *args)))

    def run_in_executor(executor: Executor | None, function: Any, *args: Any) -> Any:
        try:
            return run(executor, function, *args)
        except RuntimeError as error:
            if executor is not None or "after shutdown" not in str(error) or agent_loop.get() is not loop:
                raise
            _log.error("a handler shut down the executor that it passed to set_default_executor(); replacing it")
            loop.set_default_executor(LoopThreads())
            return run(executor, function, *args)

    with suppress(AttributeError):
        # Third-party loops may not allow new attributes.
        loop.shutdown_default_executor = guard(loop.shutdown_default_executor)  # type: ignore[method-assign]
        loop.shutdown_asyncgens = guard(loop.shutdown_asyncgens)  # type: ignore[method-assign]
        loop.run_in_executor = run_in_executor  # type: ignore[method-assign, assignment]


def close_loop(loop: asyncio.AbstractEventLoop) -> list[asyncio.Task[Any]]:
    """Close a stopped loop without waiting for its threads. Return the tasks that ignored cancellation."""

    async def cancel_all() -> set[asyncio.Task[Any]]:
        pending = asyncio.all_tasks() - {asyncio.current_task()}
        deadline = loop.time() + EXIT_WAIT_S
        while pending and loop.time() < deadline:
            for task in pending:
                task.cancel()
            _, pending = await asyncio.wait(pending, timeout=0.1)
        return pending

    async def shut_down() -> set[asyncio.Task[Any]]:
        if pending := await cancel_all():
            return pending
        await asyncio.wait({loop.create_task(loop.shutdown_asyncgens())}, timeout=EXIT_WAIT_S)
        return await cancel_all()

    try:
        return list(run_until_done(loop, shut_down()))
    finally:
        loop.close()


def end_with(
    code: int, grace: float, before: Collection[Joinable] = (), tasks: Iterable[asyncio.Task[Any]] = ()
) -> None:
    """Arrange that the threads and children running now, except ``before``, do not delay the program's exit.

    Those that start later are waited for as usual, except the threads and process pools that these threads start.
    A forced exit uses the code of the program's SystemExit, or else ``code``. The `atexit` functions get ``grace``
    seconds, and at least ATEXIT_TIMEOUT_S.

    ``tasks`` have ignored cancellation. They stay referenced, because garbage collection would resume their ``except``
    blocks.
    """
    earlier_pools = _process_pools()
    pid, stuck_tasks, leftovers = os.getpid(), list(tasks), _leftovers(before)
    pools = [pool for pool in _idle_process_pools() if pool not in before]
    exit_code = _track_exit_code(code) if leftovers or stuck_tasks else lambda: code

    def limit_atexit() -> None:
        _atexit_started.wait()
        _exit_after_timeout(max(grace, ATEXIT_TIMEOUT_S), exit_code)

    others: list[Joinable] = []
    abandoned = partial(_abandoned, leftovers, earlier_pools)

    def exit_after_others() -> None:
        for worker in others:
            # A pool's first child starts before its manager thread, so it may be recognized only later.
            while worker.is_alive() and worker not in abandoned():
                worker.join(IDLE_EXIT_S)
        # Idle executor threads exit by themselves during this time.
        time.sleep(EXIT_WAIT_S)
        _exit(exit_code(), [worker.name for worker in abandoned()])

    start_watchdog = _exit_thread(limit_atexit, "atexit watchdog")
    start_pool_watchers = [_exit_thread(partial(_terminate_when_idle, pool), "pool watcher") for pool in pools]
    start_forced_exit = _exit_thread(exit_after_others, "forced exit") if leftovers else None

    def on_exit() -> None:
        # Runs in the main thread, before Python starts to join threads.
        if os.getpid() != pid:
            return
        running = [worker.name for worker in abandoned()]
        # Register now, so that it runs before all other atexit functions.
        atexit.register(_start_atexit)
        # Threads cannot be started once the atexit functions are running.
        start_watchdog()
        if stuck_tasks:
            _exit(exit_code(), [*running, *(task.get_name() for task in stuck_tasks)])
        for start in start_pool_watchers:
            start()
        if running and start_forced_exit:
            others.extend(non_daemon_workers() - leftovers)
            start_forced_exit()

    # The same hook that concurrent.futures uses.
    threading._register_atexit(on_exit)  # type: ignore[attr-defined]
    # When it collects the application's modules, Python may close a raw file before flushing its buffer.
    atexit.unregister(flush_files)
    atexit.register(flush_files)
    atexit.register(_limit_finalizers, max(grace, ATEXIT_TIMEOUT_S) + UNRESPONSIVE_S)


def _exit_thread(target: Callable[[], None], name: str) -> Callable[[], None]:
    """Return a function that runs ``target`` in a daemon thread, even if the main thread has ended."""
    if not (3, 12) <= sys.version_info < (3, 12, 3):
        return lambda: threading.Thread(target=target, name=name, daemon=True).start()
    # These Python versions start no thread after the main thread has ended, so start it now and let it wait.
    released = threading.Event()

    def run_when_released() -> None:
        released.wait()
        target()

    threading.Thread(target=run_when_released, name=name, daemon=True).start()
    return released.set


def _limit_finalizers(seconds: float) -> None:
    """Exit with code 1 and a traceback dump if a `__del__` or `finally` hangs during module teardown.

    No Python thread runs at that stage, so this uses faulthandler's C thread.
    """
    with suppress(Exception):
        faulthandler.dump_traceback_later(seconds, exit=True, file=2)


def _leftovers(before: Collection[Joinable]) -> frozenset[Joinable]:
    """Return the threads and children, except ``before``, that are busy and do not exit within a moment."""
    leftovers, deadline = set[Joinable](), time.monotonic() + IDLE_EXIT_S
    # Repeat, because a thread may start another one meanwhile.
    for _ in range(3):
        found = non_daemon_workers().difference(before, leftovers, _idle())
        leftovers |= found
        for worker in found:
            if isinstance(worker, threading.Thread):
                # Its child threads, such as a timer that reschedules itself, then inherit the daemon flag.
                worker._daemonic = True  # type: ignore[attr-defined]
        for worker in found:
            # A thread that is still starting is listed, but cannot be joined yet.
            while isinstance(worker, threading.Thread) and not worker.is_alive() and worker in threading.enumerate():
                time.sleep(0.001)
            worker.join(max(0.0, deadline - time.monotonic()))
    return frozenset(worker for worker in leftovers if worker.is_alive())


def _abandoned(leftovers: Collection[Joinable], earlier_pools: Collection[Any]) -> set[Joinable]:
    """Return the ``leftovers`` that still run, and the process pools that they have started since."""
    running = {worker for worker in leftovers if worker.is_alive()}
    # Such a pool's manager thread has inherited the daemon flag, but Python joins it regardless.
    late = (pool for pool in _process_pools() if pool.daemon and pool not in earlier_pools)
    return running.union(*([pool, *pool.processes.values()] for pool in late))


def _idle() -> set[Joinable]:
    """Return idle pool threads and processes. They exit with the program, which may still submit work to them."""
    frames = sys._current_frames()
    waiting = {ident for ident, frame in frames.items() if frame.f_code is pool_thread._worker.__code__}
    idle: set[Joinable] = {thread for thread in threading.enumerate() if thread.ident in waiting}
    return idle.union(*([pool, *pool.processes.values()] for pool in _idle_process_pools()))


def _process_pools() -> list[Any]:
    """Return the manager thread of each running ProcessPoolExecutor."""
    pools = [*getattr(sys.modules.get("concurrent.futures.process"), "_threads_wakeups", ())]
    return [pool for pool in pools if pool.is_alive()]


def _idle_process_pools() -> list[Any]:
    return [pool for pool in _process_pools() if not pool.pending_work_items and not pool.is_shutting_down()]


def _terminate_when_idle(pool: Any) -> None:
    """Terminate a pool's children once its work is done, even if a job has left a thread running in one."""
    while pool.is_alive() and pool.pending_work_items:
        pool.join(IDLE_EXIT_S)
    pool.join(EXIT_WAIT_S)
    for child in [*pool.processes.values()] if pool.is_alive() else ():
        warn_abandoned_at_exit([child.name])
        child.terminate()


def warn_abandoned_at_exit(names: Iterable[str]) -> None:
    """Log the threads, processes or asyncio tasks that the process does not wait for."""
    _log.warning("still running at exit and abandoned: %s", ", ".join(names))


def _track_exit_code(code: int) -> Callable[[], int]:
    """Return a function that gives the code of the last SystemExit to reach the top-level frame, or ``code``.

    Python does not pass the exit code to exit hooks, so this traces the outermost frame unless a debugger is active.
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
    """Return the exit code of a program that ends with ``error``, or ``code`` if there is no error."""
    if isinstance(error, SystemExit):
        return error.code if isinstance(error.code, int) else int(error.code is not None)
    return code if error is None else 1


def _children() -> list[Any]:
    """Return the `multiprocessing` children that Python would wait for, without importing that package."""
    module: Any = sys.modules.get("multiprocessing.process")
    return [child for child in module.active_children() if not child.daemon] if module else []


#: The first thread to run the atexit functions sets the event and never releases the lock.
_atexit_started, _atexit_lock = threading.Event(), threading.RLock()


def _start_atexit() -> None:
    """Block any second thread forever, because it would rerun or interrupt the atexit functions."""
    _atexit_lock.acquire()
    _atexit_started.set()


def _exit_after_timeout(seconds: float, code: Callable[[], int]) -> None:
    time.sleep(seconds)
    # Log from another thread, because the hanging function may hold a logging lock.
    message = "an atexit function is still running after %.0f s; exiting without waiting for it or running the rest"
    log_thread = threading.Thread(target=_log.warning, args=(message, seconds), daemon=True)
    try:
        log_thread.start()
        log_thread.join(EXIT_WAIT_S)
    except RuntimeError:
        # Since Python 3.12, threads cannot start during interpreter shutdown.
        _log.warning(message, seconds)
    os._exit(code())


def flush_files() -> None:
    """Flush all open files, as a normal exit would. Tasks that have succeeded may have buffered output."""
    gc.unfreeze()
    for obj in gc.get_objects():
        if issubclass(type(obj), (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)):
            with suppress(Exception):
                # Skip pipes and sockets, whose reader may never read.
                if obj.writable() and obj.seekable():
                    obj.flush()


def finish_files() -> None:
    """Flush files before `os._exit`, and close compressed files, which are unreadable unless closed."""
    flush_files()
    known = (("gzip", "GzipFile"), ("bz2", "BZ2File"), ("lzma", "LZMAFile"), ("zipfile", "ZipFile"))
    kinds = tuple(kind for module, name in known if (kind := getattr(sys.modules.get(module), name, None)))
    if found := [obj for obj in gc.get_objects() if issubclass(type(obj), kinds)]:
        texts = (obj for obj in gc.get_objects() if issubclass(type(obj), io.TextIOWrapper))
        for obj in texts:
            with suppress(Exception):
                if isinstance(obj.buffer, kinds):
                    obj.flush()
        for obj in found:
            with suppress(Exception):
                obj.close()
        flush_files()


def end_now(code: int) -> None:
    """Exit immediately, after giving the `atexit` functions up to ATEXIT_TIMEOUT_S."""
    threading.Thread(
        target=_exit_after_timeout, args=(ATEXIT_TIMEOUT_S, lambda: code), name="atexit watchdog", daemon=True
    ).start()
    _exit(code, ())


def _exit(code: int, abandoned: Sequence[str]) -> None:
    """Run the `atexit` functions and exit without waiting for the ``abandoned`` threads, children and tasks."""
    if abandoned:
        warn_abandoned_at_exit(abandoned)
    for child in _children():
        child.terminate()
    _start_atexit()
    with suppress(Exception):
        atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()
    finish_files()
    # An uncaught exception takes precedence over the agent's exit code.
    os._exit(1 if getattr(sys, "last_value", None) is not None else code)
