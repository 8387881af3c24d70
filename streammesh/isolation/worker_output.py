"""The standard output of a worker process, that of Python and that of code in C: it goes to the agent's log."""

from __future__ import annotations

import os
import stat
import sys
from contextlib import suppress
from functools import cache
from typing import Any


def own_pipe() -> None:
    """Open the log anew, where it is a pipe, on Linux. Programs such as Node set it to non-blocking, and that holds for
    all who have inherited it: their output would be cut off."""
    with suppress(OSError):
        if stat.S_ISFIFO(os.fstat(2).st_mode):
            # It would wait for a reader that is gone.
            pipe = os.open("/proc/self/fd/2", os.O_WRONLY | os.O_NONBLOCK)
            os.set_blocking(pipe, True)
            for number in (1, 2):
                os.dup2(pipe, number)
            os.close(pipe)


def write_lines() -> None:
    """Print whole lines at once, so that those of several workers do not mix and a killed one loses none; escape
    characters that the agent's encoding does not have."""
    stream: Any
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(line_buffering=True, write_through=False, errors="backslashreplace")
    if found := _stdout_of_c():
        found[0].setlinebuf(found[1])


def flush_output() -> None:
    """Write the last line of a task, also where it has no end."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()
    if found := _stdout_of_c():
        found[0].fflush(found[1])


@cache
def _stdout_of_c() -> tuple[Any, Any] | None:
    # Some builds of Python have no ctypes.
    with suppress(ImportError, OSError, ValueError):
        import ctypes

        library = ctypes.CDLL(None)
        return library, ctypes.c_void_p.in_dll(library, "__stdoutp" if sys.platform == "darwin" else "stdout")
    return None
