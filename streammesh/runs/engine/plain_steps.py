"""Inspects a module-level step function once, instead of in every call and every replay."""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from functools import lru_cache
from types import FunctionType
from typing import Any, NoReturn

from streammesh.declarations.declaration_checks import signature_of
from streammesh.declarations.signature import injected, returned
from streammesh.runs.engine.call_digest import is_importable
from streammesh.serialization.value_builders import Shape
from streammesh.serialization.value_errors import Unbuildable
from streammesh.wire.text_checks import truncated

#: The keyword arguments that `Run.step` takes for itself.
STEP_OPTIONS = frozenset(("at_most_once", "retries"))
MAX_NAME_CHARS = 64


@dataclass(frozen=True, slots=True)
class PlainStep:
    """A function that is found under its own name, captures nothing, and whose result has a fixed type.

    It has no wrapper, no injected parameter, and no parameter that is named like an option of `Run.step`.
    """

    name: str
    shape: Shape | None
    is_async: bool


def plain_step(function: Any) -> PlainStep | None:
    """Return the facts about ``function``, or None if they have to be found for each call."""
    # Nested functions and lambdas belong to an execution, so the cache must not keep them alive.
    if type(function) is not FunctionType or function.__closure__ or "<" in function.__qualname__:
        return None
    return _inspected(function)


@lru_cache(1024)
def _inspected(function: FunctionType) -> PlainStep | None:
    wrapped = not vars(function).keys().isdisjoint(("__wrapped__", "__signature__"))
    if wrapped or "<" in function.__code__.co_qualname or not is_importable(function):
        return None
    try:
        parameters, shape = signature_of(function).parameters, returned(function, _reject_type_variables)
    except (Unbuildable, TypeError, ValueError):
        return None
    if any(name in STEP_OPTIONS or parameter.default is injected for name, parameter in parameters.items()):
        return None
    return PlainStep(truncated(function.__name__, MAX_NAME_CHARS), shape, inspect.iscoroutinefunction(function))


def _reject_type_variables() -> NoReturn:
    raise Unbuildable("its type depends on the arguments of each call")
