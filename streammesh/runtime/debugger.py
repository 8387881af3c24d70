"""Lets a developer stop an agent at a breakpoint, which the watchdogs would otherwise take for a hang."""

from __future__ import annotations

import io
import os
import sys
import threading

from streammesh.runtime.thread_stack import reading_stacks

#: Python's -X option with the descriptor of the supervisor's stdin. Unlike a variable, no subprocess inherits it.
STDIN_OPTION = "streammesh_stdin"
#: The module and function in which each debugger waits for its user. debugpy and PyCharm use pydevd.
_PROMPTS = {("pdb", "interaction"), ("pydevd", "do_wait_suspend")}


def in_debugger(thread: int) -> bool:
    """Return whether a debugger has stopped ``thread``. Code that only runs under a debugger does not count."""
    if not any(module in sys.modules for module, _ in _PROMPTS):
        return False
    with reading_stacks():
        frame = sys._current_frames().get(thread)
        while frame is not None and (frame.f_globals.get("__name__"), frame.f_code.co_name) not in _PROMPTS:
            frame = frame.f_back
    return frame is not None


def exempt_from_debugger(thread: threading.Thread) -> None:
    """Keep a thread running at a breakpoint, where pydevd stops all other threads. Call this before it starts."""
    vars(thread).update(pydev_do_not_trace=True, is_pydev_daemon_thread=True)


class _PromptInput(io.TextIOWrapper):
    def isatty(self) -> bool:
        """Keep libraries from asking questions, because several agents share the terminal."""
        return False


def use_supervisors_stdin() -> None:
    """Let a debugger's prompt read the terminal. A supervised agent's descriptor 0 is empty."""
    if descriptor := sys._xoptions.get(STDIN_OPTION):
        os.set_inheritable(int(descriptor), False)
        sys.stdin = _PromptInput(os.fdopen(int(descriptor), "rb", closefd=False), encoding="locale")
