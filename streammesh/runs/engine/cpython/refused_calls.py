"""Rejects the operations that a replay could not repeat."""

from __future__ import annotations

import _thread
import asyncio
import logging
import signal
import sys
import threading
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, NoReturn

from streammesh.errors import note_error_text

#: Forbidden operations, and the event loop methods that perform them.
METHODS = {
    "open a connection or use a socket": (
        "create_connection",
        "create_unix_connection",
        "create_datagram_endpoint",
        "sock_connect",
        "sock_recv",
        "sock_sendall",
        "add_reader",
        "add_writer",
    ),
    "listen on a socket": ("create_server", "create_unix_server"),
    "use a pipe": ("connect_read_pipe", "connect_write_pipe"),
    "start a process": ("subprocess_exec", "subprocess_shell"),
    "resolve host names": ("getaddrinfo", "getnameinfo"),
    "handle operating system signals": ("add_signal_handler",),
    "run, stop or close its event loop": ("run_forever", "run_until_complete", "stop", "close"),
    "reconfigure its event loop": ("set_task_factory", "set_exception_handler", "set_default_executor"),
}


#: The audit events of the same operations.
WATCHED = {
    "socket.__new__": "open a connection or use a socket",
    "socket.getaddrinfo": "resolve host names",
    "subprocess.Popen": "start a process",
    "os.system": "start a process",
    "os.chdir": "change the working directory",
    "os.posix_spawn": "start a process",
    "os.fork": "start a process",
    "os.forkpty": "start a process",
    "os.spawn": "start a process",
    "_thread.start_new_thread": "use threads or executors",
    "_thread.start_joinable_thread": "use threads or executors",
}


def refuse_outside() -> NoReturn:
    note_error_text()
    raise RuntimeError(
        "the workflow's `run` object was used in a step, a thread or a finalizer, but only workflow code may use the "
        "Run; call run's methods in the workflow function, and pass only plain values to steps"
    )


def refuse(what: str) -> NoReturn:
    note_error_text()
    raise RuntimeError(
        f"a workflow cannot {what}, because a replay could not repeat that operation; move the operation into "
        "run.step(…) or a capability"
    )


def forbid_methods(loop: type) -> None:
    """Make the I/O methods of the class ``loop`` raise RuntimeError."""
    for what, names in METHODS.items():
        for name in names:
            setattr(loop, name, _refusing(what))


def install_audit_hook(loop: type, *, inside: CodeType) -> None:
    """Reject the same operations without asyncio while a ``loop`` runs. Workflow frames lie below ``inside``."""

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if event in WATCHED and isinstance(asyncio._get_running_loop(), loop) and not _for_the_process(inside):
            refuse(WATCHED[event])

    sys.addaudithook(audit)
    if sys.version_info >= (3, 12):
        return

    # Before Python 3.12, starting a thread raises no usable audit event.
    start_new_thread = _thread.start_new_thread

    def start_thread(*args: Any, **kwargs: Any) -> int:
        audit("_thread.start_new_thread", ())
        return start_new_thread(*args, **kwargs)

    _thread.start_new_thread = start_thread
    threading._start_new_thread = start_thread  # type: ignore[attr-defined]


def _refusing(what: str) -> Callable[..., NoReturn]:
    def refused(self: Any, *args: Any, **kwargs: Any) -> NoReturn:
        refuse(what)

    return refused


def _for_the_process(inside: CodeType) -> bool:
    """Return whether a signal handler, a logging handler or an import is running. These are not workflow code."""
    handlers = [getattr(handler, "__func__", handler) for handler in map(signal.getsignal, signal.valid_signals())]
    codes = {logging.Handler.handle.__code__, *(getattr(handler, "__code__", None) for handler in handlers)}
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and frame.f_code is not inside:
        if frame.f_code in codes or frame.f_code.co_filename == "<frozen importlib._bootstrap>":
            return True
        frame = frame.f_back
    return False
