"""Checks that another process can import a function by its name."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from typing import Any

from streammesh.errors import ConfigError


def place(function: Callable[..., Any]) -> str:
    """Return the ``module:qualname`` by which another process imports the function."""
    return f"{function.__module__}:{function.__qualname__}"


def is_shadowed(function: Callable[..., Any]) -> bool:
    """Return whether the function's `place` resolves to a different object, such as a `functools.wraps` wrapper."""
    found: Any = sys.modules.get(function.__module__)
    for name in function.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is not None and found != function


#: The error for a shadowed function that is not declared when its module is imported.
SHADOWED = (
    "that name refers to a different function, for example because a decorator was applied later; define the "
    "function with its decorators at the top level of a module, and declare the decorated function"
)


def _is_being_imported(module: str) -> bool:
    """Return whether the top-level code of ``module`` is on the call stack."""
    frames = (frame for frame, _ in traceback.walk_stack(None))
    return any(frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == module for frame in frames)


def check_importable(where: str, isolation: str, function: Callable[..., Any]) -> None:
    """Raise ConfigError unless a separate process can import the function."""
    name = getattr(function, "__qualname__", "")
    bound = getattr(function, "__self__", None)
    if name and "<" not in name and (bound is None or isinstance(bound, type)):
        if is_shadowed(function) and not _is_being_imported(function.__module__):
            raise ConfigError(
                f"{where}: isolation={isolation!r} makes a worker process import {place(function)}, but {SHADOWED}"
            )
        main = sys.modules.get("__main__")
        if function.__module__ != "__main__" or getattr(main, "__spec__", None) or hasattr(main, "__file__"):
            return
        raise ConfigError(
            f"{where}: isolation={isolation!r} needs a function that a worker process can import, but {name} was "
            f"defined at an interactive prompt; move {name} into a module"
        )
    target = f"{getattr(function, '__module__', '?')}:{name or type(function).__name__}"
    raise ConfigError(
        f"{where}: isolation={isolation!r} runs the function in a worker process, which cannot import {target}; use a "
        "def at the top level of a module"
    )
