"""Finds source locations: the workflow line to show an operator, and the asyncio function that creates a task."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from traceback import walk_tb
from types import CodeType, CoroutineType, FrameType
from typing import Any

from streammesh.wire.error_text import traceback_text
from streammesh.wire.text_checks import utf8_safe

_PACKAGE_DIR, _STDLIB_DIR = str(Path(__file__).parents[2]) + os.sep, str(Path(asyncio.__file__).parents[1]) + os.sep
_PACKAGES, _SITE_PACKAGES = f"-packages{os.sep}", f"{os.sep}site-packages{os.sep}"
_TASK_CREATOR_FILES = (asyncio.tasks.__file__, str(Path(__file__).with_name("cpython") / "stdlib_patches.py"))
#: The packages of the frames between a workflow and the copying of its step's arguments.
_STEP_PACKAGES = frozenset(f"streammesh.{name}" for name in ("runs", "runs.engine", "runs.step_arguments", "runtime"))


def is_ours(code: CodeType) -> bool:
    """Return whether the code belongs to streammesh."""
    return code.co_filename.startswith(_PACKAGE_DIR)


def _own(code: CodeType) -> bool:
    """Return whether the code belongs to neither streammesh nor the standard library."""
    return _is_own_file(code.co_filename)


@lru_cache(1024)
def _is_own_file(name: str) -> bool:
    # site-packages is a subdirectory of the standard library.
    return not name.startswith((_PACKAGE_DIR, "<")) and (not name.startswith(_STDLIB_DIR) or _SITE_PACKAGES in name)


def is_application_file(name: str, workflow_file: str) -> bool:
    """Return whether a file is the application's. An installed package is, if it has the workflow's file."""
    return _is_own_file(name) and _installed_package(name) in ("", _installed_package(workflow_file))


def _installed_package(file: str) -> str:
    return file.rpartition(_PACKAGES)[2].partition(os.sep)[0] if _PACKAGES in file else ""


def _innermost(lines: list[tuple[CodeType, int | None]]) -> str:
    """Format the application's last line in a stack, which starts with the workflow, or return ''."""
    for code, number in reversed(lines):
        if is_application_file(code.co_filename, lines[0][0].co_filename):
            return _line(code, number)
    return ""


def _line(code: CodeType, number: int | None) -> str:
    """Format a file and line as valid UTF-8."""
    return f"{utf8_safe(code.co_filename)}:{number}"


def place(root: CoroutineType[Any, Any, Any] | None, running: bool) -> str:
    """Return the workflow's running line, else the line at which ``root`` waits, else its definition."""
    lines: list[tuple[CodeType, int | None]] = []
    at: Any = root
    while isinstance(at, CoroutineType):
        if _own(at.cr_code) and at.cr_frame is not None:
            lines.append((at.cr_code, at.cr_frame.f_lineno))
        at = None if at.cr_running else at.cr_await
    if not lines and root is not None and _own(root.cr_code):
        lines.append((root.cr_code, root.cr_code.co_firstlineno))
    if running:
        lines += _stack(sys._getframe(1))
    return _innermost(lines)


def inside(frame: FrameType | None) -> str:
    """Return the file and line of the innermost application code in a stack, or ''."""
    return _innermost(_stack(frame))


def _stack(frame: FrameType | None) -> list[tuple[CodeType, int | None]]:
    return [(found.f_code, found.f_lineno) for found in own_frames(frame)][::-1]


def own_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames of workflow code, from ``frame`` outwards."""
    while frame is not None:
        # Each read of `f_code` runs the process's audit hooks.
        if frame.f_globals.get("__package__") not in _STEP_PACKAGES:
            if (code := frame.f_code).co_name == "within":
                return
            if _is_own_file(code.co_filename):
                yield frame
        frame = frame.f_back


def raised_at(error: BaseException) -> str:
    """Return the file and line of the innermost application code in an error's traceback, or ''."""
    return _innermost([(frame.f_code, line) for frame, line in walk_tb(error.__traceback__) if _own(frame.f_code)])


def end_of_traceback(error: BaseException, max_chars: int) -> str:
    """Return the last ``max_chars`` characters of a traceback, always including the last application frame."""
    text = traceback_text(error, max_chars // 2)
    if len(text) <= max_chars:
        return text
    frames = [(frame.f_code, line) for frame, line in walk_tb(error.__traceback__) if _own(frame.f_code)]
    own = [entry for entry in frames if _PACKAGES not in entry[0].co_filename][-1:] or frames[:1]
    first = "".join(f'  File "{code.co_filename}", line {line}, in {code.co_name}\n' for code, line in own)
    first = (
        ""
        if first in text[-max_chars:].partition("\n")[2] or len(first) > max_chars // 2
        else f"{utf8_safe(first)}  ...\n"
    )
    return first + text[len(first) - max_chars :].partition("\n")[2]


def maker() -> tuple[str, Any]:
    """Identify a task's creator: ('as_completed', awaitables), ('wait_for', None) or ('', None)."""
    frame: FrameType | None = sys._getframe(2)
    for _ in range(5):
        if frame is None or (code := frame.f_code).co_filename not in _TASK_CREATOR_FILES:
            break
        if (name := code.co_name) == "gather":
            break
        if name in ("wait_for", "waited_for"):
            return "wait_for", None
        if name == "as_completed":
            return name, frame.f_locals.get("fs")
        if name == "__init__":
            return "as_completed", frame.f_locals.get("aws")
        frame = frame.f_back
    return "", None
