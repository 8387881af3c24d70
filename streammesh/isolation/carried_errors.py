"""Carries an error of a handler from its own process to the agent. As JSON: a pickle would run code of its sender."""

from __future__ import annotations

import inspect
import sys
import traceback
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import islice
from pathlib import PurePath
from types import FunctionType, TracebackType
from typing import Any
from uuid import UUID

from streammesh.handlers.retry_delay import JUDGED
from streammesh.runtime.task_control_exceptions import Reject
from streammesh.serialization import codec
from streammesh.serialization.value_builders import shape_of
from streammesh.wire.error_text import MAX_PARTS_SHOWN, error_text, leaves_of, traceback_text
from streammesh.wire.text_checks import utf8_safe

#: The most bytes of JSON that are sent for an error's attributes.
LONGEST_ATTRIBUTES = 64 * 1024
#: So many causes of an error are sent along.
CAUSES = 3
#: So many frames of its traceback.
FRAMES = 8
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
        inner = leaves_of(error) if isinstance(error, BaseExceptionGroup) else ()
        return {
            "cause": None if cause is None else _described(cause, causes - 1),
            "kinds": [[str(kind.__module__), kind.__qualname__] for kind in type(error).__mro__[:-1]],
            "attributes": _packed((name, value) for name, value in vars(error).items() if name[:2] != "__"),
            "members": _packed(_members_of(error)),
            "args": list(_packed(enumerate(error.args)).values()),
            "frames": _frames_of(error),
            "inner": [_described(one, 0) for one in islice(inner, MAX_PARTS_SHOWN)],
        }
    except Exception:
        # A class whose attributes cannot even be read.
        return {"kinds": [["builtins", "Exception"]], "attributes": {}, "members": {}, "args": []}


def _frames_of(error: BaseException) -> list[list[Any]]:
    """Module, file, function and line of the last FRAMES in its traceback."""
    found = []
    for at, line in deque(traceback.walk_tb(error.__traceback__), FRAMES):
        names = (at.f_globals.get("__name__"), at.f_code.co_filename, at.f_code.co_name)
        found.append([*(utf8_safe(str(one)) for one in names), max(1, line or 1)])
    return found


def _frame() -> Iterator[None]:
    yield


def _traceback(frames: Sequence[Sequence[Any]]) -> TracebackType | None:
    """A traceback with these places: Sentry and others tell errors apart by their frames, and do not read a text."""
    came = None
    for module, file, name, line in reversed(frames):
        code = _frame.__code__.replace(co_filename=file, co_name=name, co_qualname=name, co_firstlineno=line)
        came = TracebackType(came, FunctionType(code, {"__name__": module})().gi_frame, -1, line)
    return came


def _described(cause: BaseException, causes: int) -> dict[str, Any]:
    return {"name": utf8_safe(type(cause).__name__), "said": error_text(cause), **parts_of(cause, causes)}


def _members_of(error: BaseException) -> Iterator[tuple[str, Any]]:
    for kind in type(error).__mro__[:-1]:
        # Of other classes their slots, and no properties.
        is_kept = inspect.isdatadescriptor if kind.__module__ == "builtins" else inspect.ismemberdescriptor
        for name, member in vars(kind).items():
            if name[:2] != "__" and name != "args" and is_kept(member):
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
    """An error of another process: of the same name, text and class, as far as its classes are loaded here.

    Nothing is imported, and no constructor of an error is called: attributes are copied where they are JSON, bytes or
    of a simple type, and are None else.
    """
    kinds: list[type] = []
    for module, path in head["kinds"]:
        _add(kinds, _loaded(module, path))
    error = _of_its_class(head, kinds)
    error = _made(head, kinds) if error is None else error
    while kinds and not _is_usable(error):
        # A class that cannot be without what its constructor makes: its bases may.
        bases = [base for kind in kinds for base in kind.__bases__]
        kinds = []
        for base in bases:
            _add(kinds, base)
        error = _made(head, kinds)
    vars(error).pop(JUDGED, None)
    if vars(error).get("exceptions", ()) is None:
        # Sentry goes through them, and drops the event where it cannot.
        vars(error)["exceptions"] = tuple(rebuilt({**one, "detail": ""}) for one in head.get("inner", ()))
    if wait := head.get("wait"):
        vars(error)[JUDGED] = wait if wait in ("failed", "attempts") else float(wait)
    vars(error)["streammesh_detail"] = detail = head["detail"]
    cause = rebuilt({**head["cause"], "detail": detail}) if head.get("cause") else InItsProcess(f"\n{detail}")
    BaseException.__setattr__(error, "__cause__", cause)
    # Workers of an earlier release send none.
    BaseException.with_traceback(error, _traceback(head.get("frames", ())))
    return error


def _of_its_class(head: Mapping[str, Any], kinds: list[type]) -> BaseException | None:
    """An error of the very class; None where that is not loaded, or would say something else than the original."""
    with suppress(Exception):
        if kinds[0] is _loaded(*head["kinds"][0]) and error_text(error := _filled(kinds[0], head)) == head["said"]:
            return error
    return None


def as_its_class(word: BaseException, parts: Mapping[str, Any] | None) -> BaseException:
    """A word to the agent, such as a Reject, as the user's subclass of which these are the ``parts``; as it is where
    that is not loaded."""
    with suppress(Exception):
        if parts and issubclass(kind := _loaded(*parts["kinds"][0]), _word_class(word)):
            own = _filled(kind, parts)
            BaseException.__setattr__(own, "args", word.args)
            vars(own).update(vars(word))
            if all(getattr(own, name) == value for name, value in vars(word).items()):
                return own if _is_usable(own) else word
    return word


def _is_usable(error: BaseException) -> bool:
    """Return False if a rebuilt exception has a ``__getattr__`` that needs state from its skipped constructor."""
    try:
        getattr(error, "args", None), getattr(error, "__notes__", None)
    except Exception:
        return False
    return True


def _word_class(word: BaseException) -> type:
    return next(kind for kind in type(word).__mro__ if kind.__module__ == Reject.__module__)


def detail_of(error: BaseException) -> str:
    """The traceback for the record of a task. Of an error from another process it is the one from there: a run keeps
    only its end, and that would be the frames of the agent."""
    return vars(error).get("streammesh_detail") or traceback_text(error)


def _add(kinds: list[type], kind: Any) -> None:
    # A coroutine lets no StopIteration go: Python makes a RuntimeError of it.
    known = isinstance(kind, type) and issubclass(kind, Exception) and not issubclass(kind, _ENDS)
    if known and not any(issubclass(better, kind) for better in kinds):
        kinds.append(kind)


def _made(head: Mapping[str, Any], kinds: list[type]) -> BaseException:
    """An error of a class that is made here, with these ``kinds`` as its bases, and says what the original said."""
    name, said = head["name"], head["said"]
    text = said.removeprefix(name).removeprefix(": ")
    body = {
        "__str__": lambda _: text,
        "__module__": head["kinds"][0][0],
        # A frozen dataclass would refuse what Python itself sets, such as its traceback.
        "__setattr__": BaseException.__setattr__,
        # Some logs pickle their records, and no module has this class.
        "__reduce__": lambda _: (rebuilt, (head,)),
    }
    try:
        return _filled(type(name, tuple(kinds) or (Exception,), body), head)
    except Exception:
        # An exception group, or a class with rules of its own for its subclasses.
        return _filled(type(name, (Exception,), body), head)


def _filled(kind: Any, head: Mapping[str, Any]) -> BaseException:
    error: BaseException = kind.__new__(kind)
    vars(error).update({name: _unpacked(value) for name, value in head["attributes"].items()})
    for name, value in head["members"].items():
        with suppress(Exception):
            # An OSError shows a file name that was set to None.
            if (member := _unpacked(value)) is not None or not hasattr(error, name):
                BaseException.__setattr__(error, name, member)
    BaseException.__setattr__(error, "args", tuple(map(_unpacked, head["args"])))
    return error
