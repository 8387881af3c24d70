"""The standard output of a worker process, that of Python and that of code in C: it goes to the agent's log."""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import cache
from typing import Any

__all__ = ["flush_output", "write_lines"]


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
