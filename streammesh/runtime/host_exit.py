"""The end of an application that serves agents itself, as by ``await agent.serve(mesh)``.

When the main thread ends, Python closes all pools of threads, and then waits for their threads. So an agent in another
thread drains before that, and nobody waits for a thread that a handler has left behind.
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
from streammesh.runtime.forced_exit import LAST, MOMENT, SILENT, flush_files
from streammesh.runtime.guarded_call import abandoned
from streammesh.runtime.protected_tasks import agent_loop

_CURE = "join the agent's thread in the main thread, or call agent.run() there"

_log = logging.getLogger("streammesh.agent")


class _Serving(NamedTuple):
    name: str
    grace: float
    stop: Callable[[], None]
    loop: asyncio.AbstractEventLoop
    thread: threading.Thread
    left: threading.Event


#: The agents that serve now. The end of the main thread belongs to the process, and so does this set.
_agents: set[_Serving] = set()
#: Threads that nobody waits for any more.
_detached: set[threading.Thread] = set()


@contextmanager
def serving(name: str, grace: float, stop: Callable[[], None]) -> Iterator[None]:
    """The agent ``name`` serves meanwhile, on the running loop; ``stop`` lets it drain, within ``grace`` seconds.

    Raises ConfigError where the main thread has ended, or threads cannot work.
    """
    if patched_by_gevent("queue") and not patched_by_gevent("threading"):
        raise ConfigError(
            f"agent {name!r} needs threads, and gevent has patched their queues, as `import grequests` does: tasks "
            "would wait for ever; keep that import out of the modules that the agent imports"
        )
    loop = asyncio.get_running_loop()
    one = _Serving(name, grace, stop, loop, threading.current_thread(), threading.Event())
    _agents.add(one)
    try:
        if hasattr(loop, "hosts_agents"):
            _watch_the_end()
        if threading._SHUTTING_DOWN:  # type: ignore[attr-defined]
            raise ConfigError(f"the main thread has ended, and Python has no threads for agent {name!r} now; {_CURE}")
        yield
    finally:
        _agents.discard(one)
        one.left.set()


def patched_by_gevent(module: str) -> bool:
    """Whether gevent has replaced parts of that module of the standard library."""
    return (gevent := sys.modules.get("gevent.monkey")) is not None and bool(gevent.is_module_patched(module))


def serves(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether an agent serves on ``loop``."""
    return any(one.loop is loop for one in [*_agents])


@cache
def _watch_the_end() -> None:
    # These run in reverse order, so this one before `concurrent.futures` closes its pools.
    with suppress(RuntimeError):
        threading._register_atexit(_end)  # type: ignore[attr-defined]


def _end() -> None:
    began, me = time.monotonic(), threading.current_thread()
    agents = [one for one in [*_agents] if one.thread is not me and one.thread.is_alive() and one.loop.is_running()]
    for one in agents:
        _log.warning("agent=%s drains, as the main thread has ended; to keep it at work, %s", one.name, _CURE)
        one.stop()
    for one in agents:
        one.left.wait(max(0.0, began + one.grace + SILENT - time.monotonic()))
    detach_abandoned()


def _of_anyio() -> list[threading.Thread]:
    """The threads in which anyio does the work of a handler."""
    kind = getattr(sys.modules.get("anyio._backends._asyncio"), "WorkerThread", None)
    frames, found = sys._current_frames(), []
    for thread in threading.enumerate():
        if type(thread) is kind and thread.ident in frames:
            runs = [one for one, _ in traceback.walk_stack(frames[thread.ident]) if one.f_code is kind.run.__code__]
            context = runs[0].f_locals.get("context") if runs else None
            if context is not None and (loop := context.get(agent_loop)) is not None and not serves(loop):
                found.append(thread)
    return found


def _left_behind() -> list[threading.Thread]:
    threads = [*(call.thread for call in [*abandoned]), *_of_anyio()]
    return [thread for thread in threads if thread is not None and thread not in _detached]


def detach_abandoned() -> None:
    """Give abandoned calls LAST seconds; then nobody waits for their threads, as for daemons."""
    until = time.monotonic() + LAST
    while _left_behind() and time.monotonic() < until:
        time.sleep(0.01)
    threads: list[Any] = _left_behind()
    _detached.update(threads)
    if threads:
        names = ", ".join(sorted(thread.name for thread in threads))
        _log.warning("still at work, and ended with the process: %s", names)
        # Such a thread keeps the application's modules, and Python does not close their files.
        atexit.register(flush_files)
        atexit.register(_interrupt, threads)
        if hasattr(threading, "_thread_shutdown"):
            # Since 3.13 Python has a list of its own, and would wait for these though they count as done.
            threading._thread_shutdown = _join_the_rest
    for thread in threads:
        # Python has no public way to make a daemon of a thread that runs. These are the ways of 3.14, 3.13, and before.
        with suppress(AttributeError, RuntimeError):
            handle = getattr(thread, "_os_thread_handle", None) or getattr(thread, "_handle", None)
            (handle._set_done if handle is not None else thread._tstate_lock.release)()


def _join_the_rest() -> None:
    """Wait for the threads that are no daemons, as Python does at its end."""
    me = threading.current_thread()
    while rest := [one for one in threading.enumerate() if one is not me and not one.daemon and one.is_alive()]:
        rest[0].join()


def _interrupt(threads: list[threading.Thread]) -> None:
    """Raise SystemExit in those that still run Python: it aborts at its end where it stops a thread that prints."""
    with suppress(ImportError, AttributeError):
        import ctypes

        for thread in threads:
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(SystemExit))
        time.sleep(MOMENT)
