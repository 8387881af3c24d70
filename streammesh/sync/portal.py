"""The async client's loop, in a thread of its own: every call of the sync client runs there, and its caller waits."""

from __future__ import annotations

import _thread
import asyncio
import os
import selectors
import sys
import threading
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import Context
from functools import partial
from importlib import resources
from typing import Any, TypeVar

import anyio
from anyio.from_thread import BlockingPortal

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, MeshError
from streammesh.runtime.callers_thread import wait_here
from streammesh.runtime.protected_tasks import agent_loop, in_workflow
from streammesh.sync.log_relay import relay_log

_Result = TypeVar("_Result")

#: Seconds to close a client that nobody closed, when the interpreter ends.
GOODBYE = 2.0
#: Seconds for which a call may stop a loop on which an agent serves.
HOLDS = 3.0
_HOLDS_AN_AGENT = (
    f"a call of streammesh.sync has stopped the agent's own loop for {HOLDS:.0f} s, and waits no longer; what it sent "
    "may be done. In a coroutine use the async client, or await asyncio.to_thread(…)"
)
_CLOSED = "the mesh was closed while this call waited; what it sent may have been done"
#: gevent and eventlet replace it. If they do so later, the locks and queues that are imported stop all their greenlets.
_GET_IDENT = _thread.get_ident
_PATCHED = (
    "gevent or eventlet has patched the threads after streammesh.sync was imported, as with gunicorn --preload; call "
    "gevent.monkey.patch_all() in the first line of the application, or leave --preload out"
)
_TOO_LATE = (
    "the interpreter ends, and the mesh has said its goodbye: nothing was sent; use it before that, in a `with`, and "
    "not in __del__ or an atexit function that was registered before the import of streammesh.sync"
)


#: In the thread of a loop: the id of its portal. In one that forks: whether it holds `_beginning`.
_own = threading.local()
#: Held while a thread begins a loop, so that two first calls share one.
_beginning = threading.Lock()


def _begin_anew() -> None:
    """In a fork: the thread that held the lock is not there to release it."""
    global _beginning
    _beginning = threading.Lock()


def _hold_beginnings() -> None:
    """Before a fork: a loop imports modules when it begins, and a part of this package at the first call that needs it.
    The fork would wait for such an import for ever."""
    until = time.monotonic() + GOODBYE
    _own.holds = _beginning.acquire(timeout=GOODBYE)
    importing = getattr(sys.modules.get("_frozen_importlib"), "_module_locks", ())
    while any(name.startswith("streammesh.") for name in [*importing]) and time.monotonic() < until:
        time.sleep(0.001)


def _allow_beginnings() -> None:
    if _own.holds:
        _beginning.release()


os.register_at_fork(before=_hold_beginnings, after_in_parent=_allow_beginnings, after_in_child=_begin_anew)


def _selector() -> selectors.BaseSelector:
    """A fork shares the kernel's selector with its parent, or has given its number to another file: connections that
    are collected there must not touch it. The class is looked up now, since gevent may have replaced it."""
    selector, process = selectors.DefaultSelector(), os.getpid()

    def unless_forked(change: Callable[..., object], file: Any, *args: Any) -> object:
        return change(file, *args) if os.getpid() == process else selector.get_key(file)

    for name in ("unregister", "modify"):
        setattr(selector, name, partial(unless_forked, getattr(selector, name)))
    return selector


class _Loop:
    """An event loop in a daemon thread of its own; ``process`` is the id of its process, ``opening`` ends when its
    client is connected."""

    opening: Future[Any]
    loop: asyncio.AbstractEventLoop

    def __init__(self, portal: Portal) -> None:
        self._owner = id(portal)
        self.process = os.getpid()
        #: Whether its client was closed at the end of the interpreter, or when it was collected.
        self.left = False
        #: Whether ``opening`` has succeeded: to ask that future takes its lock, see `wait_here`.
        self.open = False
        started: Future[BlockingPortal] = Future()

        async def serve() -> None:
            self.loop = asyncio.get_running_loop()
            async with BlockingPortal() as portal:
                started.set_result(portal)
                await portal.sleep_until_stopped()

        self.thread = threading.Thread(
            target=Context().run, args=(self._run, serve, started), name="streammesh", daemon=True
        )
        self.thread.start()
        self.portal = started.result()

    def _run(self, serve: Callable[[], Awaitable[None]], started: Future[BlockingPortal]) -> None:
        _own.portal = self._owner
        relay_log()
        try:
            anyio.run(serve, backend_options={"loop_factory": lambda: asyncio.SelectorEventLoop(_selector())})
        except BaseException as error:
            if started.done():
                raise
            started.set_exception(error)

    def stop(self) -> None:
        """Cancel all calls on the loop, and end the thread."""
        self.portal.start_task_soon(self.portal.stop, True)
        self.thread.join()


def _serves(loop: asyncio.AbstractEventLoop) -> bool:
    # Here: scripts need none of it.
    from streammesh.runtime.host_exit import serves

    return serves(loop)


def _over(loop: _Loop) -> bool:
    """Whether the loop runs no more calls: daemon threads stand still while the interpreter ends."""
    return loop.left or sys.is_finalizing()


def _end(loop: _Loop, mesh: Mesh) -> None:
    """Closes a client that nobody closed, when it is collected or the interpreter ends. Bounded; not in a fork."""
    loop.left = True
    # One that an atexit function has opened comes here when its thread stands still.
    if loop.process != os.getpid() or sys.is_finalizing() or not loop.thread.is_alive():
        return
    with suppress(Exception):
        closing = loop.portal.start_task_soon(mesh.close)
        if threading.current_thread() is not loop.thread:
            closing.result(GOODBYE)
    with suppress(RuntimeError):
        loop.portal.start_task_soon(loop.portal.stop, True)


# The first finalizer of a process registers all of them with `atexit`. So clients close after the functions that the
# application registers from here on, and those may use them.
weakref.finalize(_end, int).detach()


class Portal:
    """Runs calls of the sync client and its handles on the async client ``mesh``; the first call connects it. Safe to
    share between threads."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._loop: _Loop | None = None
        self._goodbye: weakref.finalize[..., Portal] | None = None
        self._closed = False

    def open(self) -> None:
        """Start the loop's thread and connect. Raises StoreUnavailable, ServerUnfit, MeshMismatch; ConfigError where it
        is open already."""
        if self._here() is not None:
            raise ConfigError("the mesh is open already; use one `with` for each Mesh")
        self._closed = False
        self.opened()

    def close(self) -> None:
        """Close the connections and end the thread. Calls that still wait in other threads raise a MeshError."""
        self._closed = True
        loop = self._loop
        if loop is not None:
            self._end(loop)

    def opened(self) -> _Loop:
        """The loop, with its client connected. The first call starts it, also the first one after a fork, whose
        connections belong to the parent. Raises ConfigError once it is closed, and as `open`."""
        loop = self._here() or self._begin()
        try:
            if not loop.open:
                loop.opening.result()
                loop.open = True
        except CancelledError:
            raise MeshError(_CLOSED) from None
        except BaseException:
            self._end(loop)
            raise
        return loop

    def _here(self) -> _Loop | None:
        """The loop, unless it was left behind by a fork."""
        loop = self._loop
        return loop if loop is not None and loop.process == os.getpid() else None

    def _begin(self) -> _Loop:
        """Start the loop from a thread of its own. A signal handler may interrupt the main thread at any place: it may
        raise, and leave a loop of which nobody knows, or make a first call itself."""
        if sys.is_finalizing():
            raise MeshError(_TOO_LATE)
        if _thread.get_ident is not _GET_IDENT:
            raise ConfigError(_PATCHED)
        begun: Future[_Loop] = Future()
        _thread.start_new_thread(self._begin_apart, (begun,))
        return begun.result()

    def _begin_apart(self, begun: Future[_Loop]) -> None:
        # The collector may run a `__del__` here that uses the mesh: it would wait for this thread.
        _own.portal = id(self)
        try:
            begun.set_result(self._begin_once())
        except BaseException as error:
            begun.set_exception(error)

    def _begin_once(self) -> _Loop:
        with _beginning:
            loop = self._here()
            if loop is not None:
                return loop
            if self._closed:
                raise ConfigError("the mesh is not open any more; use it inside its `with`, or open() it once more")
            if self._loop is not None:
                self._end(self._loop)
            # Under the lock: else Python imports modules for these while the client connects.
            "".encode("idna")
            resources.files("streammesh")
            loop = _Loop(self)
            loop.opening = loop.portal.start_task_soon(self._mesh.open)
            self._goodbye = weakref.finalize(self, _end, loop, self._mesh)
            self._loop = loop
            return loop

    def _end(self, loop: _Loop) -> None:
        """Close the client of a loop, and end its thread; once."""
        if self._loop is not loop:
            return
        self._loop = None
        if self._goodbye is not None:
            self._goodbye.detach()
        if loop.process == os.getpid() and not _over(loop):
            # Else it is the parent's; or it was closed when the interpreter began to end, and its thread stands still.
            loop.opening.cancel()
            try:
                loop.portal.start_task_soon(self._mesh.close).result()
            finally:
                loop.stop()

    def wait(self, function: Callable[..., Awaitable[_Result]], *args: Any) -> _Result:
        """Call ``function`` on the loop, and wait for it. Raises ConfigError where the wait would block a loop, and as
        `opened`; MeshError where it is closed meanwhile."""
        try:
            return self._wait(function, *args)
        except Exception:
            loop = self._here()
            if loop is not None and loop.left and threading.current_thread().daemon:
                # The interpreter ends, and aborts if it stops this thread while that prints a traceback.
                raise SystemExit from None
            raise

    def _wait(self, function: Callable[..., Awaitable[_Result]], *args: Any) -> _Result:
        loop = self._here()
        if loop is not None and _over(loop):
            raise MeshError(_TOO_LATE)
        if getattr(_own, "portal", None) == id(self):
            raise ConfigError(
                "called on the mesh's own thread, which would wait for itself: inside of mesh.wait(…) await the calls "
                "of the async client that it gives"
            )
        running = asyncio._get_running_loop()
        if running is not None and (running is agent_loop.get() or in_workflow()):
            raise ConfigError(
                "a call of streammesh.sync waits, and would stop the agent's own loop; in an async handler, a step or "
                "a workflow use the async client (`await ctx.mesh.enqueue(…)`, or run.call), or write the handler as a "
                "plain def, which has a thread"
            )
        # As in an async route of a web application that serves an agent: the call may wait for that agent.
        most, began = HOLDS if running is not None and _serves(running) else None, time.monotonic()
        try:
            return wait_here(self.opened().loop, lambda: function(*args), most)
        except CancelledError:
            raise MeshError(_CLOSED) from None
        except TimeoutError:
            if most is None or time.monotonic() - began < most:
                raise
            raise ConfigError(_HOLDS_AN_AGENT) from None

    def each(self, make: Callable[[Mesh], AsyncIterator[_Result]]) -> Iterator[_Result]:
        """The items of an async iterator of the client; each call waits for one."""
        loop = self.opened()
        stream = make(self._mesh)

        async def step() -> tuple[_Result, ...]:
            if loop.process != os.getpid():
                raise ConfigError("this iteration was begun before a fork, by the parent; begin another one here")
            async for item in stream:
                return (item,)
            return ()

        try:
            while got := self.wait(step):
                yield got[0]
        finally:
            close: Callable[[], Awaitable[None]] | None = getattr(stream, "aclose", None)
            if close is not None and self._here() is loop and not _over(loop):
                self.wait(close)

    def ask(self, work: Callable[[Mesh], Awaitable[_Result]]) -> _Result:
        """Run ``work`` on the async client, and wait for its result."""
        return self.wait(work, self._mesh)
