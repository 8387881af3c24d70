"""Validates functions when they are declared.

The checks raise ConfigError. ``where`` is the prefix of the message, such as "capability 'pack'".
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


def check_decorator(decorator: str, name: object) -> None:
    """Reject a decorator that was used without its required name argument."""
    if callable(name) and not isinstance(name, str):
        function = getattr(name, "__name__", "function")
        raise ConfigError(f'@agent.{decorator} on {function} needs a name; write @agent.{decorator}("…")')


def check_function(where: str, function: Any, *, yields: bool | None = False) -> None:
    """Check that ``function`` can be called as it is.

    If ``yields`` is False, it must not be a generator. If True, it must be an async generator. None allows both.
    """
    name = getattr(function, "__qualname__", None) or type(function).__name__
    if isinstance(function, staticmethod | classmethod):
        raise ConfigError(f"{where}: put @{type(function).__name__} above the decorator of the agent, not below it")
    if isinstance(function, type):
        raise ConfigError(
            f"{where}: {name} is a class, but a function is required; declare a function that creates and uses an "
            "instance"
        )
    if not callable(function):
        raise ConfigError(f"{where}: expected a function, got {function!r}")
    inner = _inner(function)
    if yields:
        if not inspect.isasyncgenfunction(inner):
            raise ConfigError(f"{where}: {name} must be an async def with one yield")
    elif yields is False and is_generator(function):
        raise ConfigError(
            f"{where}: {name} is a generator, which is not supported here; return a single value, such as a list"
        )
    if _is_unbound_method(function):
        raise ConfigError(
            f"{where}: {getattr(inner, '__qualname__', name)} is an unbound method; declare a bound method, as in "
            f"agent.capability(…)(shop.{getattr(inner, '__name__', 'method')}), or a function outside the class"
        )


def check_takes(
    where: str, function: Callable[..., Any], count: int, takes: str, *, yields: bool | None = False
) -> None:
    """Run `check_function`, and check that it accepts ``count`` arguments, which ``takes`` describes."""
    check_function(where, function, yields=yields)
    try:
        signature = signature_of(function)
        given = signature.bind(*range(count)).arguments
    except TypeError:
        raise ConfigError(
            f"{where}: the function has the wrong parameters; expected a function that takes {takes}"
        ) from None
    except ValueError:
        # C functions may have no signature.
        return
    # Skip decorated functions, because the decorator may supply the payload.
    for name in given if count == 1 and not hasattr(_inner(function), "__wrapped__") else ():
        if _is_payload(function, signature.parameters[name].annotation):
            raise ConfigError(
                f"{where}: the parameter {name!r} is annotated as a payload, but the function is not called with a "
                f"payload; expected a function that takes {takes}"
            )


def _is_payload(function: Callable[..., Any], written: Any) -> bool:
    """Return whether the annotation is a JSON type or a user's dataclass or model."""
    try:
        kind = resolved(written, _inner(function))
    except Exception:
        return False
    kind = get_origin(kind) or kind
    if not isinstance(kind, type) or kind.__module__.startswith("streammesh."):
        return False
    return kind in (dict, list, str, int, float) or fields_of(kind) is not None


def check_uncalled(method: str, function: Any) -> None:
    """Check that ``method``, such as run.step, was given a function and not the result of calling it."""
    if callable(function):
        return
    if inspect.iscoroutine(function):
        function.close()
        name = function.__name__
        raise ConfigError(
            f"{method} takes a function followed by its arguments, but the function was already called; write "
            f"{method}({name}, …), not {method}({name}(…))"
        )
    raise ConfigError(
        f"{method} takes a function followed by its arguments, as in {method}(charge, 5), but got a "
        f"{type(function).__name__}; pass the function without calling it"
    )


def check_options(method: str, function: Any, args: Sequence[Any], options: Collection[str]) -> None:
    """Reject ``options`` of ``method``, such as run.step, that may be meant as arguments of ``function``."""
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
            function_name = getattr(function, "__name__", "function")
            raise ConfigError(
                f"{name}= is an option of {method} and also a parameter of {function_name}, so the call is ambiguous; "
                f"to pass the value to {function_name}, write {method}(functools.partial({function_name}, {name}=…), "
                "…)"
            )


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return a signature, even if an annotation has an undefined name. Raises TypeError or ValueError."""
    if sys.version_info >= (3, 14):
        # Python 3.14 evaluates annotations on access, and one undefined name would fail them all.
        import annotationlib

        return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
    return inspect.signature(function)


def is_async(function: Any) -> bool:
    """Return whether ``function`` is an ``async def``, a partial of one, or an object with an async ``__call__``."""
    inner = _inner(function)
    return inspect.iscoroutinefunction(inner) or inspect.isasyncgenfunction(inner)


def is_generator(function: Any) -> bool:
    """Return whether ``function`` is a sync or async generator function."""
    inner = _inner(function)
    return inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)


def forgotten(result: object) -> str:
    """Return an error message if a result is a generator or coroutine, and '' otherwise. Closes a coroutine."""
    if inspect.isasyncgen(result):
        return (
            f"the result is an async generator ({result.__qualname__}); if a decorator hides that the handler "
            "yields, declare an async def that yields the items: async for item in …: yield item"
        )
    if inspect.isgenerator(result):
        return (
            f"the result is not JSON: it is a generator ({result.__qualname__}); return a list, or if a decorator "
            "hides that the handler yields, declare a def that yields the items: yield from …"
        )
    if not inspect.iscoroutine(result):
        return ""
    result.close()
    return f"the result is a coroutine ({result.__qualname__}); write await before the call"


def _inner(function: Any) -> Any:
    """Unwrap partials, and return ``__call__`` for a callable object."""
    while isinstance(function, functools.partial):
        function = function.func
    if inspect.isroutine(function) or inspect.iscoroutinefunction(function):
        return function
    return getattr(type(function), "__call__", function)  # noqa: B004


def _is_unbound_method(function: Any) -> bool:
    """Return whether ``function`` is an unbound method, or a partial of one that does not supply the instance."""
    while isinstance(function, functools.partial):
        if function.args or function.keywords.keys() & {"self", "cls"}:
            return False
        function = function.func
    if not inspect.isfunction(function):
        return False
    owner = function.__qualname__.rpartition(".")[0]
    names = function.__code__.co_varnames[: function.__code__.co_argcount]
    return bool(owner) and not owner.endswith("<locals>") and names[:1] in (("self",), ("cls",))
