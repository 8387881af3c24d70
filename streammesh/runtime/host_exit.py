"""Handles the exit of an application that embeds agents with ``await agent.serve(mesh)``.

When the main thread ends, Python shuts down all thread pools and joins their threads. Agents in other threads must
drain before that, and threads abandoned by handlers must not be joined.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any, NamedTuple

from streammesh.errors import ConfigError
from streammesh.runtime import handler_threads
from streammesh.runtime.forced_exit import EXIT_WAIT_S, IDLE_EXIT_S, UNRESPONSIVE_S, flush_files, warn_abandoned_at_exit
from streammesh.runtime.guarded_call import abandoned
from streammesh.runtime.protected_tasks import agent_loop
from streammesh.runtime.thread_stack import reading_stacks

_HINT = "join the agent's thread in the main thread, or call agent.run() there"

_log = logging.getLogger("streammesh.agent")


class _ServingAgent(NamedTuple):
    name: str
    grace: float
    stop: Callable[[], None]
    loop: asyncio.AbstractEventLoop
    thread: threading.Thread
    stopped: threading.Event


#: The agents that are serving in this process.
_agents: set[_ServingAgent] = set()
#: Abandoned threads that Python no longer joins.
_detached: set[threading.Thread] = set()


def hosts_an_agent() -> bool:
    return bool(_agents)


@contextmanager
def serving(name: str, grace: float, stop: Callable[[], None]) -> Iterator[None]:
    """Register an agent that serves on the running loop. ``stop`` must drain it within ``grace`` seconds.

    Raises ConfigError if the main thread has ended or threads cannot work.
    """
    if patched_by_gevent("queue") and not patched_by_gevent("threading"):
        raise ConfigError(
            f"agent {name!r} needs threads, but gevent has patched Python's thread queues, so tasks would hang; "
            "remove the import that applies the patch, such as `import grequests`, from the modules that the agent "
            "loads"
        )
    loop = asyncio.get_running_loop()
    agent = _ServingAgent(name, grace, stop, loop, threading.current_thread(), threading.Event())
    _agents.add(agent)
    try:
        if hasattr(loop, "hosts_agents"):
            _register_exit_hook()
        if threading._SHUTTING_DOWN:  # type: ignore[attr-defined]
            raise ConfigError(f"agent {name!r} cannot start threads, because the main thread has ended; {_HINT}")
        yield
    finally:
        _agents.discard(agent)
        agent.stopped.set()


def patched_by_gevent(module: str) -> bool:
    """Return whether gevent has monkey-patched a standard library module."""
    return (gevent := sys.modules.get("gevent.monkey")) is not None and bool(gevent.is_module_patched(module))


def serves(loop: asyncio.AbstractEventLoop) -> bool:
    return any(agent.loop is loop for agent in [*_agents])


@cache
def _register_exit_hook() -> None:
    # These hooks run in reverse order, so this one runs before `concurrent.futures` shuts down its pools.
    with suppress(RuntimeError):
        threading._register_atexit(_drain_at_exit)  # type: ignore[attr-defined]


def _drain_at_exit() -> None:
    started, current = time.monotonic(), threading.current_thread()
    agents = [
        agent
        for agent in [*_agents]
        if agent.thread is not current and agent.thread.is_alive() and agent.loop.is_running()
    ]
    for agent in agents:
        _log.warning(
            "agent=%s is draining because the main thread has ended; to keep it running, %s", agent.name, _HINT
        )
        agent.stop()
    for agent in agents:
        agent.stopped.wait(max(0.0, started + agent.grace + UNRESPONSIVE_S - time.monotonic()))
    detach_abandoned()


@reading_stacks()
def _anyio_threads() -> list[threading.Thread]:
    """Return the anyio worker threads that still run code for the handlers of a stopped agent."""
    kind = getattr(sys.modules.get("anyio._backends._asyncio"), "WorkerThread", None)
    frames, found = sys._current_frames(), []
    for thread in threading.enumerate():
        if type(thread) is kind and thread.ident in frames:
            runs = [
                frame for frame, _ in traceback.walk_stack(frames[thread.ident]) if frame.f_code is kind.run.__code__
            ]
            context = runs[0].f_locals.get("context") if runs else None
            if context is not None and (loop := context.get(agent_loop)) is not None and not serves(loop):
                found.append(thread)
    return found


def _abandoned_threads() -> list[threading.Thread]:
    threads = [call.thread for call in [*abandoned]]
    if not handler_threads.NEEDS_DAEMONS:
        threads += _anyio_threads()
    return [thread for thread in threads if thread is not None and thread not in _detached]


def detach_abandoned() -> None:
    """Give abandoned calls a moment to finish, then stop Python from joining their threads."""
    deadline = time.monotonic() + EXIT_WAIT_S
    while _abandoned_threads() and time.monotonic() < deadline:
        time.sleep(0.01)
    threads = _abandoned_threads()
    _detached.update(threads)
    if threads:
        warn_abandoned_at_exit(sorted(thread.name for thread in threads))
        # These threads keep the application's modules alive, so Python does not flush their files.
        atexit.register(flush_files)
        atexit.register(_interrupt, threads)
        if not handler_threads.NEEDS_DAEMONS:
            _mark_as_done(threads)


def _mark_as_done(threads: list[Any]) -> None:
    """Keep Python 3.11 to 3.14 from joining ``threads``. There is no public way to make a running thread a daemon."""
    if hasattr(threading, "_thread_shutdown"):
        # Since 3.13, Python joins threads from a separate list, even if they are marked as done.
        threading._thread_shutdown = _join_the_rest
    for thread in threads:
        with suppress(AttributeError, RuntimeError):
            handle = getattr(thread, "_os_thread_handle", None) or getattr(thread, "_handle", None)
            (handle._set_done if handle is not None else thread._tstate_lock.release)()


def _join_the_rest() -> None:
    """Join all non-daemon threads, as Python does at exit."""
    current = threading.current_thread()
    while rest := [
        thread for thread in threading.enumerate() if thread is not current and not thread.daemon and thread.is_alive()
    ]:
        rest[0].join()


def _interrupt(threads: list[threading.Thread]) -> None:
    """Raise SystemExit in abandoned threads. Python aborts at exit if it stops a thread that is printing."""
    with suppress(ImportError, AttributeError):
        import ctypes

        for thread in threads:
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(SystemExit))
        time.sleep(IDLE_EXIT_S)
