"""Routes a worker's stdout and stderr, including output from C code, to the agent's log."""

from __future__ import annotations

import os
import stat
import sys
from contextlib import suppress
from functools import cache
from typing import Any


def own_pipe() -> None:
    """Reopen stderr on Linux if it is a pipe.

    Programs such as Node make the pipe non-blocking for every process that shares it, which truncates their output.
    """
    with suppress(OSError):
        if stat.S_ISFIFO(os.fstat(2).st_mode):
            # A blocking open would hang if the reader is gone.
            pipe = os.open("/proc/self/fd/2", os.O_WRONLY | os.O_NONBLOCK)
            os.set_blocking(pipe, True)
            for number in (1, 2):
                os.dup2(pipe, number)
            os.close(pipe)


def write_lines() -> None:
    """Enable line buffering, so that workers' output does not interleave and survives a kill.

    Characters that the agent's encoding lacks are escaped.
    """
    stream: Any
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(line_buffering=True, write_through=False, errors="backslashreplace")
    if found := _stdout_of_c():
        found[0].setlinebuf(found[1])


def flush_output() -> None:
    """Flush a task's output, including an unterminated last line."""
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
