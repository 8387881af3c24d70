"""Checks of a function when it is declared: one that cannot work is refused there, with the cure.

``where`` begins each error, such as "capability 'pack'". All raise ConfigError.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Collection, Sequence
from typing import Any, get_origin

from streammesh.errors import ConfigError
from streammesh.serialization.annotations import resolved
from streammesh.serialization.pydantic_models import fields_of

__all__ = [
    "check_decorator",
    "check_function",
    "check_options",
    "check_takes",
    "check_uncalled",
    "forgotten",
    "is_async",
    "is_generator",
    "signature_of",
]


def check_decorator(decorator: str, name: object) -> None:
    """Refuse a decorator that needs a name and was written without it."""
    if callable(name) and not isinstance(name, str):
        called = getattr(name, "__name__", "function")
        raise ConfigError(
            f'@agent.{decorator} was written without its name, over {called}; write @agent.{decorator}("…")'
        )


def check_function(where: str, function: Any, *, yields: bool | None = False) -> None:
    """Check that it can be called as it is, and returns one value;
    with ``yields`` it is an ``async def`` that yields, with None it may yield.
    """
    called = getattr(function, "__qualname__", None) or type(function).__name__
    if isinstance(function, staticmethod | classmethod):
        raise ConfigError(f"{where}: put @{type(function).__name__} above the decorator of the agent, not below it")
    if isinstance(function, type):
        raise ConfigError(f"{where}: {called} is a class; declare a def that makes what it needs of it")
    if not callable(function):
        raise ConfigError(f"{where}: expected a function, got {function!r}")
    inner = _inner(function)
    if yields:
        if not inspect.isasyncgenfunction(inner):
            raise ConfigError(f"{where}: {called} needs one yield, where the work is done, in an async def")
    elif yields is False and is_generator(function):
        raise ConfigError(
            f"{where}: {called} has a yield, and would give back a generator; return one value, such as a list"
        )
    if _is_loose(function):
        raise ConfigError(
            f"{where}: {getattr(inner, '__qualname__', called)} is a method without its object, so nothing would be "
            "its self; declare the method of an object "
            f"(agent.capability(…)(shop.{getattr(inner, '__name__', 'method')})), or a def outside of the class"
        )


def check_takes(
    where: str, function: Callable[..., Any], count: int, takes: str, *, yields: bool | None = False
) -> None:
    """As `check_function`, and check that it can be called with ``count`` arguments, which ``takes`` names in words."""
    check_function(where, function, yields=yields)
    try:
        signature = signature_of(function)
        given = signature.bind(*range(count)).arguments
    except TypeError:
        raise ConfigError(f"{where}: expected a function of {takes}") from None
    except ValueError:
        # Written in C, without a signature.
        return
    # A decorator may build it.
    for name in given if count == 1 and not hasattr(_inner(function), "__wrapped__") else ():
        if _is_payload(function, signature.parameters[name].annotation):
            raise ConfigError(
                f"{where}: the parameter {name!r} is annotated as a payload, and nothing is built for it; expected a "
                f"function of {takes}"
            )


def _is_payload(function: Callable[..., Any], written: Any) -> bool:
    """Whether the annotation is a type of JSON, or a dataclass or model of the user's."""
    try:
        kind = resolved(written, _inner(function))
    except Exception:
        return False
    kind = get_origin(kind) or kind
    if not isinstance(kind, type) or kind.__module__.startswith("streammesh."):
        return False
    return kind in (dict, list, str, int, float) or fields_of(kind) is not None


def check_uncalled(verb: str, function: Any) -> None:
    """Check that ``verb``, such as run.step, got a function, not the result of calling it."""
    if callable(function):
        return
    if inspect.iscoroutine(function):
        function.close()
        name = function.__name__
        raise ConfigError(
            f"{verb} takes a function, and its arguments after it; you called it: write {verb}({name}, …), not "
            f"{verb}({name}(…))"
        )
    raise ConfigError(
        f"{verb} takes a function, and its arguments after it, as in {verb}(charge, 5); it got a "
        f"{type(function).__name__} (was the function called?)"
    )


def check_options(verb: str, function: Any, args: Sequence[Any], options: Collection[str]) -> None:
    """Check that ``options`` of ``verb``, such as run.step, are not meant for ``function``, which gets ``args``."""
    if not options:
        return
    bound = function.keywords if isinstance(function, functools.partial) else {}
    try:
        signature = signature_of(function)
        bound = bound | signature.bind_partial(*args).arguments
    except (TypeError, ValueError):
        return
    for name in options:
        if name in signature.parameters and name not in bound:
            called = getattr(function, "__name__", "function")
            raise ConfigError(
                f"{name}= is an option of {verb}, and {called} has a parameter of that name; for the function write "
                f"{verb}(functools.partial({called}, {name}=…), …)"
            )


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """The signature of a function, also where a name in an annotation cannot be found. Raises TypeError, ValueError."""
    if sys.version_info >= (3, 14):
        # Python 3.14 evaluates annotations when they are read, and one missing name would fail them all.
        import annotationlib

        return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
    return inspect.signature(function)


def is_async(function: Any) -> bool:
    """Whether it runs on a loop: an ``async def``, a partial of one, an object whose ``__call__`` is one."""
    inner = _inner(function)
    return inspect.iscoroutinefunction(inner) or inspect.isasyncgenfunction(inner)


def is_generator(function: Any) -> bool:
    """Whether it has a ``yield``: a ``def``, or an ``async def``."""
    inner = _inner(function)
    return inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)


def forgotten(result: object) -> str:
    """The error text for a result that is a coroutine, which is then closed, or a generator; '' for others."""
    if inspect.isasyncgen(result):
        return (
            f"the result is an async generator ({result.__qualname__}), as where a decorator hides that a handler "
            "yields; declare an async def that yields its items: async for item in …: yield item"
        )
    if inspect.isgenerator(result):
        return (
            f"the result is not JSON: it is a generator ({result.__qualname__}), as where a decorator hides that a "
            "handler yields; return a list, or declare a def that yields its items: yield from …"
        )
    if not inspect.iscoroutine(result):
        return ""
    result.close()
    return f"the result is a coroutine ({result.__qualname__}); write await before the call"


def _inner(function: Any) -> Any:
    """The function behind partials; of an object its ``__call__``."""
    while isinstance(function, functools.partial):
        function = function.func
    if inspect.isroutine(function) or inspect.iscoroutinefunction(function):
        return function
    return getattr(type(function), "__call__", function)  # noqa: B004


def _is_loose(function: Any) -> bool:
    """Whether this is a method without its object:
    a plain function in the body of a class, also in a partial that gives no object."""
    while isinstance(function, functools.partial):
        if function.args or function.keywords.keys() & {"self", "cls"}:
            return False
        function = function.func
    if not inspect.isfunction(function):
        return False
    home = function.__qualname__.rpartition(".")[0]
    names = function.__code__.co_varnames[: function.__code__.co_argcount]
    return bool(home) and not home.endswith("<locals>") and names[:1] in (("self",), ("cls",))
