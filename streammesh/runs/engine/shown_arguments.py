"""Describes the arguments of local steps for the console, in workflows that have ``record_arguments=True``.

The record field ``shown`` is then ``{"$arguments": {name: value}, "bytes": size}``. A replay ignores it. No ``repr``,
property or serializer of an argument is called, because it could do I/O or reveal a client's credentials.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from pathlib import PurePath
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any
from uuid import UUID

from streammesh.declarations.declaration_checks import signature_of
from streammesh.runs.engine.journal_records import Record
from streammesh.runs.engine.step_state.objects import contents_of
from streammesh.runtime.argument_copies import CopiedCall, content_of
from streammesh.serialization import codec
from streammesh.serialization.pydantic_models import fields_of
from streammesh.text.secret_names import HIDDEN, is_secret
from streammesh.wire.text_checks import utf8_safe

MAX_STEP_BYTES = 128 * 1024
#: Once a journal has this many bytes of arguments, each further step gets `BRIEF_BYTES`.
MAX_JOURNAL_BYTES, BRIEF_BYTES = 4 * 1024 * 1024, 512
#: A `begin` record has no outcome at which `append_journal` could cut it, so it must stay below 16 KiB.
MAX_BEGIN_BYTES = 8 * 1024
_MAX_DEPTH, _MAX_KEY_BYTES = 12, 200
#: The room that a large item leaves for each item after it.
_RESERVED_BYTES = 200
_TEXT_TYPES = (date, time, timedelta, Decimal, UUID, PurePath)

#: A JSON value and its size in bytes.
_Sized = tuple[Any, int]


class ArgumentRecorder:
    """Keeps the arguments of one journal within their budget. ``recorded`` are the journal's commands."""

    def __init__(self, recorded: Iterable[Record]) -> None:
        self._left = MAX_JOURNAL_BYTES
        for record in recorded:
            match record:
                case {"shown": {"$arguments": _, "bytes": int(size)}}:
                    self._left -= size

    def fields(self, call: CopiedCall, limit: int = MAX_STEP_BYTES) -> Record:
        """Return the record field for a call, with about ``limit`` bytes at most."""
        arguments, size = _describe(by_name(*call), min(limit, max(self._left, BRIEF_BYTES)), 0)
        self._left -= size
        return {"shown": {"$arguments": arguments, "bytes": size}}


def by_name(
    function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], shared: Container[int]
) -> dict[str, Any]:
    """Return the arguments, with the values of the run that a partial, method or closure carries."""
    while isinstance(function, partial):
        args, kwargs = (*function.args, *args), function.keywords | kwargs
        function = function.func
    carried = {}
    if isinstance(function, MethodType | BuiltinMethodType):
        if not issubclass(type(function.__self__), ModuleType | type | None):
            carried["self"] = function.__self__
    elif type(function) is FunctionType and id(function) not in shared and not hasattr(function, "__wrapped__"):
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        carried = {name: content_of(cell) for name, cell in cells if id(cell) not in shared}
    carried = {name: value for name, value in carried.items() if id(value) not in shared}
    try:
        return carried | signature_of(function).bind_partial(*args, **kwargs).arguments
    except (TypeError, ValueError):
        return carried | ({"args": args} if args else {}) | kwargs


def described(value: Any, room: int) -> Any:
    """Describe any value in about ``room`` bytes of JSON, without the entries whose names suggest a secret."""
    return _describe(value, room, 0)[0]


def _describe(value: Any, room: int, depth: int) -> _Sized:
    """Describe any value. The work is bounded by ``room``, whatever the value's size."""
    kind = type(value)
    if value is None or kind is bool or (kind is int and value.bit_length() < 64):
        return value, len(str(value))
    # Another thread may be changing a shared collection, or an integer may be too long to print.
    with suppress(Exception):
        if issubclass(kind, Enum):
            return _text(f"{kind.__name__}.{value.name}", room)
        if issubclass(kind, str):
            return _text(str.__str__(value), room)
        if issubclass(kind, float):
            text = float.__repr__(value)
            return (float(text), len(text)) if math.isfinite(value) else _text(text, room)
        if issubclass(kind, bytes | bytearray):
            return _note(f"{len(value)} bytes are")
        if kind is int or issubclass(kind, _TEXT_TYPES):
            return _text(str(value), room)
        if depth < _MAX_DEPTH:
            if (entries := _entries_of(value)) is not None:
                return _mapping(entries, room, depth + 1)
            for base in (list, tuple, set, frozenset, deque):
                if issubclass(kind, base):
                    return _sequence(base.__iter__(value), base.__len__(value), room, depth + 1)
    return _note(f"this {kind.__name__:.64} is")


def _entries_of(value: Any) -> Any:
    """Return a dict of the entries or fields of a value, or None if it has neither."""
    kind = type(value)
    if issubclass(kind, dict) or kind is SimpleNamespace:
        return vars(value) if kind is SimpleNamespace else value
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return dict(zip(value._fields, value, strict=True))
    if (fields := fields_of(kind)) is None:
        return None
    state: Any = contents_of(value)
    return {name: state[name] if field.repr else HIDDEN for name, field in fields.items() if name in state}


def _mapping(entries: dict[Any, Any], room: int, depth: int) -> _Sized:
    shown, size = dict[str, Any](), 2
    for key, item in dict.items(entries):
        if size >= room:
            shown["…"], used = _note(f"{len(entries) - len(shown)} more entries are")
            return shown, size + used + 7
        name = str(_describe(key, _MAX_KEY_BYTES, _MAX_DEPTH - 1)[0])
        name = f"{name} ({len(shown)})" if name in shown else name
        size += _size_of(name) + 2
        share = _share(room - size, len(entries) - len(shown))
        shown[name], used = _describe(HIDDEN if item is not None and is_secret(name) else item, share, depth)
        size += used
    return shown, size


def _sequence(items: Iterable[Any], length: int, room: int, depth: int) -> _Sized:
    shown, size = list[Any](), 2
    for item in items:
        if size >= room:
            note, used = _note(f"{length - len(shown)} more items are")
            return [*shown, note], size + used
        described, used = _describe(item, _share(room - size, length - len(shown)), depth)
        shown.append(described)
        size += used + 1
    return shown, size


def _share(room: int, items: int) -> int:
    """Return the room for the first of several items."""
    return room - min(room // 4, _RESERVED_BYTES * (items - 1))


def _text(text: str, room: int) -> _Sized:
    # Below this length, the note would be longer than the text.
    length = room = max(room, 64)
    while (size := _size_of(start := utf8_safe(text[:length]))) > room:
        length = min(length, len(text)) * room // size
    if length >= len(text):
        return start, size
    note, used = _note(f"{len(text) - length} more characters are")
    return f"{start}… {note}", size + used + 2


def _note(subject: str) -> _Sized:
    note = f"({subject} not recorded)"
    return note, _size_of(note)


def _size_of(text: str) -> int:
    return len(codec.encode_unchecked(text))
