"""Hooks that run in the same thread as a ``def`` handler or step, for thread-local state such as connections."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from streammesh.declarations.declaration_checks import check_takes
from streammesh.errors import ConfigError
from streammesh.handlers.around import ThreadHook, Work
from streammesh.handlers.importable import is_shadowed

_Result = TypeVar("_Result")

_SIGNATURE = "one parameter of type Work, as in `def hook(work: Work): yield`"


def check_hook(function: Callable[..., Any]) -> None:
    """Raise ConfigError unless ``function`` is a plain generator function of one argument."""
    check_takes("around_thread", function, 1, _SIGNATURE, yields=None)
    if not inspect.isgeneratorfunction(function):
        raise ConfigError(
            "around_thread: the hook is async or does not yield; expected a plain def that yields once and takes "
            f"{_SIGNATURE}"
        )


def check_importable(hooks: Sequence[ThreadHook]) -> None:
    """Raise ConfigError for a hook that a worker process could not import by its name."""
    for hook in hooks:
        if not inspect.isfunction(hook) or "<" in hook.__qualname__ or is_shadowed(hook):
            raise ConfigError(
                f"around_thread: worker processes cannot import the hook {getattr(hook, '__qualname__', hook)}; "
                "define it at the top level of a module"
            )


def call_with_hooks(hooks: Sequence[ThreadHook], work: Work, function: Callable[[], _Result]) -> _Result:
    """Call ``function`` inside the hooks, the first one outermost. Hooks see its errors and cannot swallow them."""
    if not hooks:
        return function()
    generator = hooks[0](work)
    try:
        next(generator)
    except StopIteration:
        raise RuntimeError(
            f"the around_thread hook {hooks[0]!r} returned without yielding; it must yield exactly once"
        ) from None
    try:
        result = call_with_hooks(hooks[1:], work, function)
    except BaseException as error:
        with suppress(StopIteration):
            generator.throw(error)
        raise
    else:
        next(generator, None)
        return result
    finally:
        generator.close()
