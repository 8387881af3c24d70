"""Transfers a handler's exception from a worker process to the agent as JSON. Unpickling could execute code."""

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

MAX_ATTRIBUTE_BYTES = 64 * 1024
MAX_CAUSES = 3
MAX_FRAMES = 8
#: The attribute types that are restored from JSON.
_RESTORED_TYPES = (Enum, Decimal, date, time, timedelta, UUID, PurePath, tuple, set, frozenset)
_STOP_EXCEPTIONS = (StopIteration, StopAsyncIteration)


class InItsProcess(Exception):
    """Holds the traceback from a worker process, and is attached as the exception's cause."""


def parts_of(error: BaseException, causes: int = MAX_CAUSES) -> dict[str, Any]:
    """Serialize an exception's classes, attributes and built-in members such as ``errno``, and up to ``causes``
    causes."""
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
            "inner": [_described(leaf, 0) for leaf in islice(inner, MAX_PARTS_SHOWN)],
        }
    except Exception:
        # Reading the exception's attributes raised.
        return {"kinds": [["builtins", "Exception"]], "attributes": {}, "members": {}, "args": []}


def drop_tracebacks(*errors: BaseException) -> None:
    """Free the variables of a failed call, such as tensors on a GPU, once its ``errors`` are serialized.

    A reference cycle would keep them until a garbage collection. `traceback.clear_frames` would also close the
    coroutines that an error has passed through, although a resource may still need them.
    """
    pending, seen = [*errors], set()
    for error in pending:
        if id(error) not in seen:
            seen.add(id(error))
            # An assignment fails for a frozen dataclass.
            BaseException.with_traceback(error, None)
            members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
            pending += (other for other in (error.__cause__, error.__context__, *members) if other is not None)


def _frames_of(error: BaseException) -> list[list[Any]]:
    """Return the module, file, function and line of the traceback's last frames."""
    found = []
    for frame, line in deque(traceback.walk_tb(error.__traceback__), MAX_FRAMES):
        names = (frame.f_globals.get("__name__"), frame.f_code.co_filename, frame.f_code.co_name)
        found.append([*(utf8_safe(str(name)) for name in names), max(1, line or 1)])
    return found


def _frame() -> Iterator[None]:
    yield


def _traceback(frames: Sequence[Sequence[Any]]) -> TracebackType | None:
    """Build a real traceback from ``frames``, because tools such as Sentry group errors by their frames."""
    result = None
    for module, file, name, line in reversed(frames):
        code = _frame.__code__.replace(co_filename=file, co_name=name, co_qualname=name, co_firstlineno=line)
        result = TracebackType(result, FunctionType(code, {"__name__": module})().gi_frame, -1, line)
    return result


def _described(cause: BaseException, causes: int) -> dict[str, Any]:
    return {"name": utf8_safe(type(cause).__name__), "said": error_text(cause), **parts_of(cause, causes)}


def _members_of(error: BaseException) -> Iterator[tuple[str, Any]]:
    for kind in type(error).__mro__[:-1]:
        # For user classes, read slots but not properties.
        is_kept = inspect.isdatadescriptor if kind.__module__ == "builtins" else inspect.ismemberdescriptor
        for name, member in vars(kind).items():
            if name[:2] != "__" and name != "args" and is_kept(member):
                with suppress(Exception):
                    yield name, getattr(error, name)


def _packed(values: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    """Encode values as [JSON], [JSON, module, class] for restorable types, ['', text] for bytes, or [] if dropped.

    A value is dropped if it is not serializable or exceeds the remaining size budget.
    """
    found: dict[Any, Any] = {}
    budget = MAX_ATTRIBUTE_BYTES
    for name, value in values:
        raw = ["", value.decode("latin-1")] if type(value) is bytes else [value]
        if issubclass(type(value), _RESTORED_TYPES):
            raw += (type(value).__module__, type(value).__qualname__)
        try:
            text = codec.encode(raw, limit=budget)
        except Exception:
            found[name] = []
            continue
        found[name] = codec.decode(text)
        budget -= len(text)
    return found


def _unpacked(packed: list[Any]) -> Any:
    if len(packed) == 2:
        return packed[1].encode("latin-1")
    if len(packed) == 3:
        with suppress(Exception):
            if issubclass(kind := _loaded(*packed[1:]), _RESTORED_TYPES) and (shape := shape_of(kind)) is not None:
                return shape.build(packed[0])
    return packed[0] if packed else None


def _loaded(module: str, path: str) -> Any:
    """Look up an object in an already imported module. Return None if it is missing."""
    found: Any = sys.modules.get("__main__" if module == "__mp_main__" else module)
    for part in path.split("."):
        found = getattr(found, part, None)
    return found


def rebuilt(head: Mapping[str, Any]) -> BaseException:
    """Rebuild a worker's exception with the same name, message and classes, as far as they are imported here.

    This imports nothing and calls no exception constructor. Attributes that are JSON, bytes or a simple type are
    copied, and the others become None.
    """
    kinds: list[type] = []
    for module, path in head["kinds"]:
        _add_base(kinds, _loaded(module, path))
    error = _with_original_class(head, kinds)
    error = _with_synthetic_class(head, kinds) if error is None else error
    while kinds and not _is_usable(error):
        # The class needs state from its constructor, so fall back to its bases.
        bases = [base for kind in kinds for base in kind.__bases__]
        kinds = []
        for base in bases:
            _add_base(kinds, base)
        error = _with_synthetic_class(head, kinds)
    vars(error).pop(JUDGED, None)
    if vars(error).get("exceptions", ()) is None:
        # Sentry iterates over this attribute, and drops the event if it is None.
        vars(error)["exceptions"] = tuple(rebuilt({**leaf, "detail": ""}) for leaf in head.get("inner", ()))
    if wait := head.get("wait"):
        vars(error)[JUDGED] = wait if wait in ("failed", "attempts") else float(wait)
    vars(error)["streammesh_detail"] = detail = head["detail"]
    cause = rebuilt({**head["cause"], "detail": detail}) if head.get("cause") else InItsProcess(f"\n{detail}")
    BaseException.__setattr__(error, "__cause__", cause)
    BaseException.with_traceback(error, _traceback(head.get("frames", ())))
    return error


def _with_original_class(head: Mapping[str, Any], kinds: list[type]) -> BaseException | None:
    """Instantiate the original class. Return None if it is not imported or would produce a different message."""
    with suppress(Exception):
        if kinds[0] is _loaded(*head["kinds"][0]) and error_text(error := _instantiate(kinds[0], head)) == head["said"]:
            return error
    return None


def as_its_class(control: BaseException, parts: Mapping[str, Any] | None) -> BaseException:
    """Convert a control exception such as Reject to the user's subclass in ``parts``, if that is imported."""
    with suppress(Exception):
        if parts and issubclass(kind := _loaded(*parts["kinds"][0]), _control_class(control)):
            own = _instantiate(kind, parts)
            BaseException.__setattr__(own, "args", control.args)
            vars(own).update(vars(control))
            if all(getattr(own, name) == value for name, value in vars(control).items()):
                return own if _is_usable(own) else control
    return control


def _is_usable(error: BaseException) -> bool:
    """Return False if a rebuilt exception has a ``__getattr__`` that needs state from its skipped constructor."""
    try:
        getattr(error, "args", None), getattr(error, "__notes__", None)
    except Exception:
        return False
    return True


def _control_class(control: BaseException) -> type:
    return next(kind for kind in type(control).__mro__ if kind.__module__ == Reject.__module__)


def detail_of(error: BaseException) -> str:
    """Return the traceback for the task record.

    For a worker's exception, use the worker's traceback. A run keeps only the tail, which would otherwise show the
    agent's frames.
    """
    return vars(error).get("streammesh_detail") or traceback_text(error)


def _add_base(kinds: list[type], kind: Any) -> None:
    # A StopIteration raised in a coroutine would turn into a RuntimeError.
    known = isinstance(kind, type) and issubclass(kind, Exception) and not issubclass(kind, _STOP_EXCEPTIONS)
    if known and not any(issubclass(better, kind) for better in kinds):
        kinds.append(kind)


def _with_synthetic_class(head: Mapping[str, Any], kinds: list[type]) -> BaseException:
    """Instantiate a new class with ``kinds`` as its bases and the original's name and message."""
    name, message = head["name"], head["said"]
    text = message.removeprefix(name).removeprefix(": ")
    body = {
        "__str__": lambda _: text,
        "__module__": head["kinds"][0][0],
        # A frozen dataclass would reject attributes that Python sets, such as the traceback.
        "__setattr__": BaseException.__setattr__,
        # Some log handlers pickle records, and this class cannot be imported.
        "__reduce__": lambda _: (rebuilt, (head,)),
    }
    try:
        return _instantiate(type(name, tuple(kinds) or (Exception,), body), head)
    except Exception:
        # Exception groups and classes that restrict subclassing end up here.
        return _instantiate(type(name, (Exception,), body), head)


def _instantiate(kind: Any, head: Mapping[str, Any]) -> BaseException:
    error: BaseException = kind.__new__(kind)
    vars(error).update({name: _unpacked(value) for name, value in head["attributes"].items()})
    for name, value in head["members"].items():
        with suppress(Exception):
            # Setting an OSError's filename to None would show up in its message.
            if (member := _unpacked(value)) is not None or not hasattr(error, name):
                BaseException.__setattr__(error, name, member)
    BaseException.__setattr__(error, "args", tuple(map(_unpacked, head["args"])))
    return error
