"""Names what the function of a local step uses besides its arguments, so that a replay can tell one from another.

`run.step(lambda: charge(order))` has neither a name nor arguments: its record says ``"uses":"charge order=8f14e4"``.
These are the names that a lambda uses, and digests of the values that a function has taken along from the workflow.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import lru_cache, partial
from types import CodeType, FunctionType
from typing import Any

__all__ = ["alike", "uses"]

#: A function that uses more is not compared: its record is to stay small.
MOST = 20


def uses(function: Callable[..., Any], digest: Callable[[Any], str]) -> str:
    """The words for ``function``; ``digest`` gives that of a value, '' for what may differ from process to process."""
    if type(function) is FunctionType and function.__closure__ is None and "<" not in function.__qualname__:
        # Most steps.
        return ""
    words: set[str] = set()
    _collect(function, digest, words, set())
    return " ".join(sorted(words)) if len(words) <= MOST else ""


def alike(known: str, now: str) -> bool:
    """Whether both may be the same step: a new release may use something more, or less."""
    # A variable may have another name.
    was, given = ({word.rpartition("=")[2] for word in words.split()} for words in (known, now))
    return was <= given or given <= was


def _collect(function: Any, digest: Callable[[Any], str], words: set[str], seen: set[int]) -> None:
    if id(function) in seen:
        return
    seen.add(id(function))
    values: list[Any] = []
    if isinstance(function, partial):
        words.add(getattr(function.func, "__name__", "partial"))
        values = [*function.args, *function.keywords.values(), function.func]
    elif type(function) is FunctionType:
        if function.__name__ == "<lambda>":
            words.update(function.__code__.co_names)
            values += function.__defaults__ or ()
        around = _coroutine_around(function.__module__, function.__qualname__)
        if around is not None and function.__name__ != "<lambda>":
            # As in `def send(name=name)` in a loop.
            words.update(filter(None, map(digest, function.__defaults__ or ())))
            if type(inner := getattr(function, "__wrapped__", None)) is FunctionType:
                _collect(inner, digest, words, seen)
        if function.__closure__:
            own = around.co_cellvars if around is not None else ()
            named = zip(function.__code__.co_freevars, function.__closure__, strict=True)
            for name, cell in named:
                for one in _contents(cell) if name in own else ():
                    if word := digest(one):
                        words.add(f"{name}={word}")
                    else:
                        values.append(one)
    for value in values:
        if isinstance(value, FunctionType | partial):
            words.add(getattr(value, "__name__", "partial").strip("<>"))
            _collect(value, digest, words, seen)
        elif word := digest(value):
            words.add(word)


def _contents(cell: Any) -> tuple[Any, ...]:
    try:
        return (cell.cell_contents,)
    except ValueError:
        # Its variable has no value yet.
        return ()


@lru_cache(1000)
def _coroutine_around(module: str, name: str) -> CodeType | None:
    """The code of the function around an inner one, where that is an ``async def``, as a workflow is. The variables
    of decorators and factories, such as a cache, are other ones in each process."""
    root, *inner = name.split(".<locals>.")[:-1] or [""]
    found: Any = sys.modules.get(module)
    for part in root.split("."):
        found = getattr(found, part, None)
    code = getattr(inspect.unwrap(found), "__code__", None) if found is not None else None
    for part in inner:
        nested = code.co_consts if code is not None else ()
        code = next(
            (one for one in nested if isinstance(one, CodeType) and one.co_name == part.rpartition(".")[2]), None
        )
    return code if code is not None and code.co_flags & inspect.CO_COROUTINE else None
