"""Carries an error of a handler from its own process to the agent. As JSON: a pickle would run code of its sender."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any
from uuid import UUID

from streammesh.functions.guarded_call import looked_at
from streammesh.functions.value_builders import shape_of
from streammesh.handlers.retry_delay import FromAnotherProcess
from streammesh.wire import codec
from streammesh.wire.error_text import error_text, traceback_text
from streammesh.wire.text_checks import utf8_safe

__all__ = ["InItsProcess", "detail_of", "parts_of", "rebuilt"]

#: The most bytes of JSON that are sent for an error's attributes.
LONGEST_ATTRIBUTES = 64 * 1024
#: So many causes of an error are sent along.
CAUSES = 3
#: The types of attributes that are built again.
_BUILT = (Enum, Decimal, date, time, timedelta, UUID, PurePath, tuple, set, frozenset)
_ENDS = (StopIteration, StopAsyncIteration)


class InItsProcess(Exception):
    """The traceback of an error in another process, as its cause."""


def parts_of(error: BaseException, causes: int = CAUSES) -> dict[str, Any]:
    """The classes of an error, its attributes, and those that Python keeps for its own classes, such as ``errno``; the
    same of so many ``causes``."""
    try:
        cause = error.__cause__ if causes else None
        return {
            "cause": None if cause is None else _described(cause, causes - 1),
            "kinds": [[str(kind.__module__), kind.__qualname__] for kind in type(error).__mro__[:-1]],
            "attributes": _packed((name, value) for name, value in vars(error).items() if name[:2] != "__"),
            "members": _packed(_members_of(error)),
            "args": list(_packed(enumerate(error.args)).values()),
        }
    except Exception:
        # A class whose attributes cannot even be read.
        return {"kinds": [["builtins", "Exception"]], "attributes": {}, "members": {}, "args": []}


def _described(cause: BaseException, causes: int) -> dict[str, Any]:
    return {"name": utf8_safe(type(cause).__name__), "said": error_text(cause), **parts_of(cause, causes)}


def _members_of(error: BaseException) -> Iterator[tuple[str, Any]]:
    for kind in type(error).__mro__[:-1]:
        for name, member in vars(kind).items() if kind.__module__ == "builtins" else ():
            if name[:2] != "__" and name != "args" and inspect.isdatadescriptor(member):
                with suppress(Exception):
                    yield name, getattr(error, name)


def _packed(values: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    """Each value as [JSON], as [JSON, module, class] where that can be built again, or ['', text] for bytes; [] where
    it does not travel, or is too much."""
    found: dict[Any, Any] = {}
    left = LONGEST_ATTRIBUTES
    for name, value in values:
        raw = ["", value.decode("latin-1")] if type(value) is bytes else [value]
        if issubclass(type(value), _BUILT):
            raw += (type(value).__module__, type(value).__qualname__)
        try:
            text = codec.encode(raw, limit=left)
        except Exception:
            found[name] = []
            continue
        found[name] = codec.decode(text)
        left -= len(text)
    return found


def _unpacked(said: list[Any]) -> Any:
    if len(said) == 2:
        return said[1].encode("latin-1")
    if len(said) == 3:
        with suppress(Exception):
            if issubclass(kind := _loaded(*said[1:]), _BUILT) and (shape := shape_of(kind)) is not None:
                return shape.build(said[0])
    return said[0] if said else None


def _loaded(module: str, path: str) -> Any:
    """The object of that name in a module that is loaded; else None."""
    found: Any = sys.modules.get("__main__" if module == "__mp_main__" else module)
    for part in path.split("."):
        found = getattr(found, part, None)
    return found


def rebuilt(head: Mapping[str, Any]) -> BaseException:
    """An error of another process: of the same name, text and kind, as far as its classes are loaded here.

    Nothing is imported, and no constructor of an error is called: attributes are copied where they are JSON, bytes or
    of a simple type, and are None else.
    """
    kinds: list[type] = []
    for module, path in head["kinds"]:
        _add(kinds, _loaded(module, path))
    error = _made(head, kinds)
    while kinds and looked_at(error) is not error:
        # A class that cannot be without what its constructor makes: its bases may.
        bases = [base for kind in kinds for base in kind.__bases__]
        kinds = []
        for base in bases:
            _add(kinds, base)
        error = _made(head, kinds)
    return error


def detail_of(error: BaseException) -> str:
    """The traceback for the record of a task. Of an error from another process it is the one from there: a run keeps
    only its end, and that would be the frames of the agent."""
    theirs = vars(error).get("streammesh_detail") if issubclass(type(error), FromAnotherProcess) else None
    return theirs or traceback_text(error)


def _add(kinds: list[type], kind: Any) -> None:
    # A coroutine lets no StopIteration go: Python makes a RuntimeError of it.
    known = isinstance(kind, type) and issubclass(kind, Exception) and not issubclass(kind, _ENDS)
    if known and not any(issubclass(better, kind) for better in kinds):
        kinds.append(kind)


def _made(head: Mapping[str, Any], kinds: list[type]) -> BaseException:
    name, said = head["name"], head["said"]
    text = said.removeprefix(name).removeprefix(": ")
    # A frozen dataclass would refuse what Python itself sets, such as its traceback.
    body = {"__str__": lambda _: text, "__module__": head["kinds"][0][0], "__setattr__": BaseException.__setattr__}
    error: BaseException
    try:
        made: Any = type(name, (FromAnotherProcess, *kinds), body)
        error = made.__new__(made)
    except Exception:
        # An exception group, or a class with rules of its own for its subclasses.
        error = type(name, (FromAnotherProcess, Exception), body)()
    error.args = tuple(map(_unpacked, head["args"]))
    vars(error).update({name: _unpacked(value) for name, value in head["attributes"].items()})
    for name, value in head["members"].items():
        with suppress(Exception):
            setattr(error, name, _unpacked(value))
    wait = head.get("wait", "failed")
    wait = wait if wait in ("failed", "attempts") else float(wait)
    vars(error).update(streammesh_judged="wait" in head, streammesh_wait=wait, streammesh_detail=head["detail"])
    if head.get("cause"):
        error.__cause__ = rebuilt({**head["cause"], "detail": head["detail"]})
    else:
        error.__cause__ = InItsProcess(f"\n{head['detail']}")
    return error
