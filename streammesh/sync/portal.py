"""Runs the sync client's calls on an event loop in a background thread."""

from __future__ import annotations

import _thread
import asyncio
import os
import selectors
import socket
import sys
import threading
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import Context
from functools import partial
from importlib import resources
from operator import length_hint
from typing import Any, TypeVar

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, MeshError, Unconfirmed
from streammesh.posix_features import register_at_fork
from streammesh.runtime.callers_thread import wait_here
from streammesh.runtime.protected_tasks import agent_loop, in_workflow, running_loop
from streammesh.store.outages import known_outages
from streammesh.store.patience import KnownOutage, for_agent, in_agent
from streammesh.store.thread_link import ImpatientLink
from streammesh.sync.log_relay import relay_log
from streammesh.wire.durability import PRIMARY

_Result = TypeVar("_Result")

#: How long to wait for an unclosed client at interpreter exit, and for pending imports before a fork.
EXIT_TIMEOUT_S = 2.0
#: How long a script may take on the calling thread before the loop thread repeats it.
DIRECT_TIMEOUT_S = 1.0
#: On a slow link, a larger payload would miss that timeout and be sent twice.
DIRECT_MAX_BYTES = 64 * 1024
#: Opening the connection of `Portal.run_script` pays only for a client that keeps enqueueing.
CALLS_BEFORE_LINK = 20
#: How long a call may block an event loop that runs an agent.
MAX_AGENT_BLOCK_S = 3.0
_BLOCKED_AGENT = (
    f"a streammesh.sync call blocked the agent's event loop for {MAX_AGENT_BLOCK_S:.0f} s and was abandoned; it may "
    "still have taken effect. In a coroutine, use the async client or await asyncio.to_thread(…)"
)
_CLOSED = "the mesh was closed during this call; the call may still have taken effect"
#: Detects late patching by gevent or eventlet. The locks and queues imported before it would block all greenlets.
_GET_IDENT = _thread.get_ident
_PATCHED = (
    "gevent or eventlet patched threading after streammesh.sync was imported, as happens with gunicorn --preload; "
    "call gevent.monkey.patch_all() on the first line of the application, or remove --preload"
)
_INTERPRETER_EXITING = (
    "the client was closed at interpreter shutdown, so nothing was sent; do not use it in __del__ or in an atexit "
    "function that was registered before streammesh.sync was imported"
)


#: ``portal`` is the id of a loop thread's portal. ``holds_lock`` is whether a forking thread has `_start_lock`.
_thread_state = threading.local()
#: Held while a loop starts, so that concurrent first calls share one loop.
_start_lock = threading.Lock()


def _reset_start_lock() -> None:
    """Replace the lock in a forked child, where no thread would release it."""
    global _start_lock
    _start_lock = threading.Lock()


def _before_fork() -> None:
    """Wait for loop startup and lazy imports to finish. The child would deadlock on an inherited import lock."""
    until = time.monotonic() + EXIT_TIMEOUT_S
    _thread_state.holds_lock = _start_lock.acquire(timeout=EXIT_TIMEOUT_S)
    importing = getattr(sys.modules.get("_frozen_importlib"), "_module_locks", ())
    while any(name.startswith("streammesh.") for name in [*importing]) and time.monotonic() < until:
        time.sleep(0.001)


def _after_fork_in_parent() -> None:
    if _thread_state.holds_lock:
        _start_lock.release()


register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_reset_start_lock)


def _selector() -> selectors.BaseSelector:
    """Return a selector that a forked child cannot modify.

    The child shares the kernel's selector with its parent, or has reused its file descriptor, so connections that are
    garbage-collected there must not touch it. The class is looked up late because gevent may have replaced it.
    """
    selector, process = selectors.DefaultSelector(), os.getpid()

    def unless_forked(change: Callable[..., object], file: Any, *args: Any) -> object:
        return change(file, *args) if os.getpid() == process else selector.get_key(file)

    for name in ("unregister", "modify"):
        setattr(selector, name, partial(unless_forked, getattr(selector, name)))
    return selector


class _Loop:
    """An event loop in a daemon thread. ``opening`` completes when the client has connected."""

    opening: Future[Any]
    loop: asyncio.AbstractEventLoop

    def __init__(self, portal: Portal) -> None:
        self._owner = id(portal)
        self.process = os.getpid()
        #: Whether the client was closed by garbage collection or at interpreter exit.
        self.finalized = False
        #: Whether ``opening`` succeeded. Cached because querying the future takes its lock; see `wait_here`.
        self.open = False
        #: The connection for `Portal.run_script`, unless a thread is using it. A list, because `pop` needs no lock.
        self.idle_link: list[ImpatientLink] = []
        self.calls_before_link = CALLS_BEFORE_LINK
        self.stopping = asyncio.Event()
        started: Future[None] = Future()

        async def serve() -> None:
            self.loop = asyncio.get_running_loop()
            started.set_result(None)
            await self.stopping.wait()

        self.thread = threading.Thread(
            target=Context().run, args=(self._run, serve, started), name="streammesh", daemon=True
        )
        self.thread.start()
        started.result()

    def _run(self, serve: Callable[[], Coroutine[Any, Any, None]], started: Future[None]) -> None:
        _thread_state.portal = self._owner
        relay_log()
        try:
            with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(_selector())) as runner:
                runner.run(serve())
        except BaseException as error:
            if started.done():
                raise
            started.set_exception(error)

    def close_link(self) -> None:
        """Call this before closing the client. An embedded server keeps running while it has a connection."""
        with suppress(IndexError):
            self.idle_link.pop().close()

    def stop(self) -> None:
        """Cancel all calls on the loop and join its thread."""
        self.loop.call_soon_threadsafe(self.stopping.set)
        self.thread.join()


def _runs_agent(loop: asyncio.AbstractEventLoop) -> bool:
    # Imported lazily, because plain scripts never need it.
    from streammesh.runtime.host_exit import serves

    return serves(loop)


def _is_stopped(loop: _Loop) -> bool:
    """Return True if the loop can run no more calls. Daemon threads freeze during interpreter shutdown."""
    return loop.finalized or sys.is_finalizing()


def _timeout_behind(error: BaseException | None, older: BaseException | None) -> TimeoutError | None:
    """Return the TimeoutError that caused ``error``, unless it came from the kernel or led to ``older``."""
    while error is not None and error is not older:
        if isinstance(error, TimeoutError) and error.errno is None:
            return error
        error = error.__cause__ or error.__context__
    return None


def _end(loop: _Loop, mesh: Mesh) -> None:
    """Close an unclosed client at garbage collection or interpreter exit, with a timeout. Skipped in a forked child."""
    loop.finalized = True
    # If an atexit function opened the client, its thread is already frozen by now.
    if loop.process != os.getpid() or sys.is_finalizing() or not loop.thread.is_alive():
        return
    with suppress(Exception):
        loop.close_link()
        closing = asyncio.run_coroutine_threadsafe(mesh.close(), loop.loop)
        if threading.current_thread() is not loop.thread:
            closing.result(EXIT_TIMEOUT_S)
    with suppress(RuntimeError):
        loop.loop.call_soon_threadsafe(loop.stopping.set)


# The first finalizer in a process registers the `atexit` hook for all finalizers. Registering it now makes clients
# close after any atexit function that the application adds later, so those functions can still use them.
weakref.finalize(_end, int).detach()


class Portal:
    """Runs calls on the async client ``mesh`` and waits for them. Connects on first use. Thread-safe.

    ``on_unconfirmed`` may change each such error before it is raised.
    """

    def __init__(self, mesh: Mesh, on_unconfirmed: Callable[[Portal, Unconfirmed], object]) -> None:
        self._mesh = mesh
        self._on_unconfirmed = on_unconfirmed
        self._loop: _Loop | None = None
        self._finalizer: weakref.finalize[..., Portal] | None = None
        self._closed = False
        #: Whether `open` was called, and `close` was not.
        self.held_open = False

    def open(self) -> None:
        """Start the loop thread and connect. Raises the errors of `streammesh.Mesh.open`."""
        if self._current_loop() is not None:
            raise ConfigError("the mesh is already open; use one `with` per Mesh")
        self._closed = False
        self.opened()
        self.held_open = True

    def close(self) -> None:
        """Close the connections and stop the thread. Calls pending in other threads raise MeshError."""
        self._closed, self.held_open = True, False
        loop = self._loop
        if loop is not None:
            self._end(loop)

    def opened(self) -> _Loop:
        """Return the connected loop, starting it on the first call in each process.

        Raises ConfigError after `close`, and the errors of `open`.
        """
        loop = self._current_loop() or self._start()
        try:
            if not loop.open:
                loop.opening.result()
                loop.open = True
        except CancelledError:
            raise MeshError(_CLOSED) from None
        except BaseException as error:
            self._end(loop)
            if isinstance(error.__cause__, KnownOutage) and in_agent():
                # This handler joined the attempt of a caller that does not wait.
                return self.opened()
            raise
        return loop

    def _current_loop(self) -> _Loop | None:
        """Return the loop, or None if there is none or it belongs to the parent process."""
        loop = self._loop
        return loop if loop is not None and loop.process == os.getpid() else None

    def _start(self) -> _Loop:
        """Start the loop from a helper thread.

        A signal handler can interrupt the main thread anywhere. It could raise and leak the loop, or make a first call
        of its own.
        """
        if sys.is_finalizing():
            raise MeshError(_INTERPRETER_EXITING)
        if _thread.get_ident is not _GET_IDENT:
            raise ConfigError(_PATCHED)
        started: Future[_Loop] = Future()
        _thread.start_new_thread(self._start_in_thread, (started, in_agent()))
        return started.result()

    def _start_in_thread(self, started: Future[_Loop], patient: bool) -> None:
        for_agent.set(patient)
        # Garbage collection can run a `__del__` here that uses the mesh. It must fail instead of deadlocking.
        _thread_state.portal = id(self)
        try:
            started.set_result(self._start_once())
        except BaseException as error:
            started.set_exception(error)

    def _start_once(self) -> _Loop:
        with _start_lock:
            loop = self._current_loop()
            if loop is not None:
                return loop
            if self._closed:
                raise ConfigError("the mesh is not open any more; use it inside its `with` block, or call open() again")
            if self._loop is not None:
                self._end(self._loop)
            # Trigger these lazy imports under the lock, so that a fork cannot interrupt them.
            "".encode("idna")
            resources.files("streammesh")
            loop = _Loop(self)
            loop.opening = asyncio.run_coroutine_threadsafe(self._open(loop), loop.loop)
            self._finalizer = weakref.finalize(self, _end, loop, self._mesh)
            self._loop = loop
            return loop

    async def _open(self, loop: _Loop) -> None:
        await self._mesh.open()
        store = self._mesh.store
        # Only the loop thread follows failovers, chooses shards, waits for replicas and opens spans.
        single = store.is_real_server and store.servers.primaries is None and self._mesh.keys.shards == 1
        if single and store.confirmations.default.name == "primary" and self._mesh.spans is None:
            loop.idle_link.append(ImpatientLink(store, "direct", timeout=DIRECT_TIMEOUT_S))

    def can_run_script(self) -> bool:
        """Return whether `run_script` is likely to avoid the loop thread. `wait` has the checks for all other cases."""
        if socket.socket.__module__ != "socket":
            # A socket of gevent or eventlet works only in the thread that created it.
            return False
        if known_outages and (self._mesh.store.where, None) in known_outages:
            return False
        loop = self._current_loop()
        if loop is not None and loop.calls_before_link > 0:
            loop.calls_before_link -= 1
            return False
        return loop is not None and bool(loop.idle_link) and not _is_stopped(loop) and running_loop() is None

    def run_script(self, name: str, keys: list[str], args: list[Any], first_reply: Any = None) -> Any:
        """Run an idempotent script on the calling thread. If that fails, repeat it on the loop, which has retries.

        A large call goes straight to the loop. ``first_reply`` is the reply of a call that finds its work not yet done.
        It is returned if the first call got it too late, so that a slow server does not change the result.
        """
        if sum(map(length_hint, args)) > DIRECT_MAX_BYTES:
            return self._run_on_loop(name, keys, args)
        started_at, handling, late = time.monotonic(), sys.exception(), None
        try:
            idle = self.opened().idle_link
            link = idle.pop()
            try:
                reply = link.run(name, keys, args)
            except BaseException:
                late = link.take_late_reply()
                # After an interrupt, a late reply would be mistaken for the next one.
                link.close()
                idle.append(link)
                raise
            idle.append(link)
            return reply
        except (MeshError, IndexError) as error:
            alarm = _timeout_behind(error, handling)
        try:
            # redis-py mistakes a signal handler's TimeoutError for that of the socket, which cannot come this early.
            if alarm is not None and time.monotonic() - started_at < DIRECT_TIMEOUT_S:
                raise alarm
            reply = self._run_on_loop(name, keys, args)
            if late is not None and first_reply not in (None, reply) and late.read() == first_reply:
                return first_reply
            return reply
        finally:
            if late is not None:
                late.close()

    def _run_on_loop(self, name: str, keys: list[str], args: list[Any]) -> Any:
        # An explicit level marks the call as unbatched, so a full server still admits a handler's task.
        return self.wait(lambda: self._mesh.store.run(name, keys, args, self._mesh.store.writes, PRIMARY))

    def _end(self, loop: _Loop) -> None:
        """Close the loop's client and stop its thread. Later calls do nothing."""
        if self._loop is not loop:
            return
        self._loop = None
        if self._finalizer is not None:
            self._finalizer.detach()
        if loop.process == os.getpid() and not _is_stopped(loop):
            # The parent's loop, or one that is frozen by interpreter shutdown, would never answer.
            failed = not loop.opening.cancel() and loop.opening.exception() is not None
            loop.close_link()
            try:
                # A failed attempt has closed the client, and another thread may already be opening it again.
                if not failed:
                    asyncio.run_coroutine_threadsafe(self._mesh.close(), loop.loop).result()
            finally:
                loop.stop()

    def wait(self, function: Callable[..., Awaitable[_Result]], *args: Any) -> _Result:
        """Run ``function`` on the loop and return its result.

        Raises ConfigError if waiting would block an agent's loop or this one, MeshError if the client is closed
        meanwhile, and the errors of `opened`.
        """
        try:
            return self._wait(function, *args)
        except Exception as error:
            if isinstance(error, Unconfirmed):
                self._on_unconfirmed(self, error)
            loop = self._current_loop()
            if loop is not None and loop.finalized and threading.current_thread().daemon:
                # The exiting interpreter aborts if it stops a daemon thread that is printing a traceback.
                raise SystemExit from None
            raise

    def _wait(self, function: Callable[..., Awaitable[_Result]], *args: Any) -> _Result:
        loop = self._current_loop()
        if loop is not None and _is_stopped(loop):
            raise MeshError(_INTERPRETER_EXITING)
        if getattr(_thread_state, "portal", None) == id(self):
            raise ConfigError(
                "the sync client was called from its own event loop thread, which would deadlock; inside "
                "mesh.wait(…), await the async client that your function receives"
            )
        running = running_loop()
        if running is not None and (running is agent_loop.get() or in_workflow()):
            raise ConfigError(
                "a streammesh.sync call would block the agent's event loop. In an async handler, use `await "
                "ctx.mesh.enqueue(…)`. In a workflow, use run.call(…). Alternatively, make the handler or step a "
                "plain def, which runs in a thread"
            )
        # An async web route can share its loop with an agent. A call that waits for that agent would deadlock.
        timeout, started_at = (
            MAX_AGENT_BLOCK_S if running is not None and _runs_agent(running) else None,
            time.monotonic(),
        )
        try:
            return wait_here(self.opened().loop, lambda: function(*args), timeout)
        except CancelledError:
            raise MeshError(_CLOSED) from None
        except TimeoutError:
            if timeout is None or time.monotonic() - started_at < timeout:
                raise
            raise ConfigError(_BLOCKED_AGENT) from None

    def each(self, make: Callable[[Mesh], AsyncIterator[_Result]]) -> Iterator[_Result]:
        """Iterate over an async iterator of the client, blocking for each item."""
        loop = self.opened()
        stream = make(self._mesh)

        async def step() -> tuple[_Result, ...]:
            if loop.process != os.getpid():
                raise ConfigError(
                    "this iterator was created by the parent process before a fork; create a new iterator in this "
                    "process"
                )
            async for item in stream:
                return (item,)
            return ()

        try:
            while got := self.wait(step):
                yield got[0]
        finally:
            close: Callable[[], Awaitable[None]] | None = getattr(stream, "aclose", None)
            if close is not None and self._current_loop() is loop and not _is_stopped(loop):
                self.wait(close)

    def ask(self, work: Callable[[Mesh], Awaitable[_Result]]) -> _Result:
        """Call ``work`` with the async client and return its result."""
        return self.wait(work, self._mesh)
