"""Fingerprints the arguments of commands, so that a replay detects changed arguments.

Small payloads are journaled in full, and other values as a short digest. Digests are stored data: the way they are
computed must not change.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from itertools import chain
from operator import is_
from pathlib import PurePath
from types import BuiltinMethodType, CodeType, FunctionType, MethodType
from typing import Any, Final, NamedTuple, cast
from uuid import UUID
from zlib import crc32

from streammesh.errors import PayloadError
from streammesh.runs.engine.journal_records import Record, only
from streammesh.runs.engine.received_fields import optional_fields
from streammesh.runs.engine.shown_arguments import described
from streammesh.runtime.argument_copies import content_of
from streammesh.serialization import codec
from streammesh.serialization.plain_json import JSON_TYPES, SCALARS, SortedJson
from streammesh.serialization.pydantic_models import holds_classes, without_defaults

#: The parts of a record that hold the arguments of a command.
_ARGUMENT_FIELDS: Final = ("payload", "bytes", "digest", "wait")
#: Payloads of up to this many bytes are journaled in full.
MAX_INLINE_BYTES = 256
#: The string length, collection size and nesting depth that a sketch covers.
SKETCH_CHARS, SKETCH_ITEMS, SKETCH_DEPTH = 1_000, 40, 6
#: A function that uses more names than this is not compared, which keeps its record small.
MAX_USED_NAMES = 20
_SIMPLE = frozenset((type(None), bool, float))
#: The types that a sketch covers by value.
_LEAVES = (int, float, str, bytes, bytearray, date, UUID, Decimal, PurePath)
_MAX_EXACT_INT = 1 << 53
#: The types that identify a step. Times and paths may harmlessly differ between processes.
_FIXED = (str, int, bytes, UUID, Decimal)
_METHODS, _OWNERS = (MethodType, BuiltinMethodType), (*_FIXED, date, PurePath)


def given(
    body: bytes,
    values: Mapping[str, Any],
    plain: SortedJson | None = None,
    core: bytes | None = None,
    known: Record | None = None,
) -> Record:
    """Return the record fields for the payload ``body``, which is ``values`` as JSON, and ``plain`` if sorted.

    ``core`` is the result of `core_json`, and ``known`` the call's record in a replay. Both only save work.
    """
    if plain:
        return {"bytes": len(body), "digest": _digest(plain.text)}
    fields = _core(values, core, known)
    if len(body) <= MAX_INLINE_BYTES:
        return {"payload": codec.decode_own(body), **fields}
    if len(body) > codec.MAX_BYTES:
        # Decoding would cost two more copies of a large value.
        return {"bytes": len(body), **digested(values), **fields}
    # Equal payloads have equal digests, in whatever order their keys came.
    return {"bytes": len(body), "digest": _digest(codec.encode_unchecked(codec.decode_own(body))), **fields}


def given_to_child(values: Mapping[str, Any], core: bytes | None = None, known: Record | None = None) -> Record:
    """Return the record fields for a child's input. The other arguments are as in `given`."""
    return {**digested(dict(values)), **_core(values, core, known)}


def tagged(key: object, headers: Mapping[str, str]) -> Record:
    """Return the record fields for the key and the headers of a task or child."""
    tags = {**headers, **({} if key is None else {"": str(key)})}
    return {"tags": {name: _digest(ascii(value).encode()) for name, value in tags.items()}} if tags else {}


def core_json(values: Mapping[str, Any]) -> bytes:
    """Encode ``values`` without the model and dataclass fields that have their default, so a release can add one.

    Return b'' if it holds no such class, or if that fails.
    """
    if not SCALARS.issuperset(map(type, values.values())) and any(map(holds_classes, values.values())):
        with suppress(Exception):
            return codec.encode_sorted(without_defaults(dict(values)), part_of=values)
    return b""


def _core(values: Mapping[str, Any], core: bytes | None, known: Record | None) -> Record:
    if not (core := core_json(values) if core is None else core):
        return {}
    digest = _digest(core)
    return {"core": digest, **({} if known and known.get("core") == digest else optional_fields(dict(values)))}


def _core_of(record: Record) -> str:
    return str(record.get("core") or record.get("digest") or digested(record.get("payload")).get("digest"))


def digested(value: Any) -> Record:
    """Return the record fields for a JSON value."""
    try:
        return {"digest": _digest(codec.encode_sorted(value))}
    except PayloadError:
        return {}


class HeadCache:
    """Remembers the sketch of a long list's first items, which stay the same while a chat history grows."""

    _outline: _Outline | None = None
    _text = ""

    def sketch(self, head: list[Any], level: int) -> str:
        """Return the joined sketches of the items ``head``."""
        last, now = self._outline, _outline_of(head, level)
        # Scalars are compared by identity, because 1, 1.0 and True are equal but have different sketches.
        if not (last and now and last.shape == now.shape and all(map(is_, last.scalars, now.scalars))):
            self._outline, self._text = now, ", ".join([_sketch(item, level) for item in head])
        return self._text


class _Outline(NamedTuple):
    """All that a sketch reads of JSON data, level by level: the types and lengths, and the keys and other scalars."""

    shape: list[object]
    scalars: list[object]


def _outline_of(items: list[Any], first_level: int) -> _Outline | None:
    """Return None unless ``items`` is JSON data. Other objects can change without changing their identity."""
    outline = _Outline([first_level], [])
    for level in range(first_level, SKETCH_DEPTH + 1):
        if not JSON_TYPES.issuperset(kinds := [*map(type, items)]):
            return None
        outline.shape.append(kinds)
        outline.scalars.extend([item for item in items if type(item) in SCALARS])
        if level == SKETCH_DEPTH or SCALARS.issuperset(kinds):
            break
        dicts, lists = [item for item in items if type(item) is dict], [item for item in items if type(item) is list]
        outline.shape.append([*map(len, dicts), *map(len, lists)])
        dicts = [item for item in dicts if len(item) <= SKETCH_ITEMS]
        items = [*chain(*dicts, *map(dict.values, dicts), *(item[:SKETCH_ITEMS] for item in lists))]
    return outline


def sketched(
    function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any], cache: HeadCache | None = None
) -> Record:
    """Return the record fields for a local step, whose arguments can have any type and size."""
    used = _uses(function)
    if not used and type(function) in _METHODS and isinstance(owner := cast(Any, function).__self__, _OWNERS):
        # In `path.read_text`, the owner acts as the first argument. An absolute directory may change with a release.
        owner = owner.name if isinstance(owner, PurePath) and owner.is_absolute() else owner
        used = _digest(_sketch(owner, 0).encode())
    values = (*args, *kwargs.values()) if kwargs else args
    members = () if JSON_TYPES.issuperset(map(type, values)) else [item for item in values if isinstance(item, Enum)]
    if members:
        # Kept out of the argument digest for compatibility with the first release.
        used = " ".join([*used.split(), *(_digest(ascii(member.name).encode()) for member in members)])
    fields: Record = {"uses": used} if used else {}
    if args or kwargs:
        # JSON would be too slow: this runs for every local step, also in a replay.
        listed = _sketch(args[0], 0, cache) if len(args) == 1 else ", ".join([_sketch(arg, 0, cache) for arg in args])
        fields["digest"] = _digest(f"([{listed}], {_sketch(kwargs, 0, cache) if kwargs else None})".encode())
    return fields


def _plain(value: Any) -> str:
    """Digest an immutable value. Return '' for other objects, which a step may have changed."""
    if isinstance(value, tuple):
        return _digest(ascii(value).encode()) if value and all(map(_plain, value)) else ""
    return _digest(_sketch(value, 0).encode()) if isinstance(value, _FIXED) else ""


def brief(value: Any) -> str:
    """Return truncated JSON for an error message."""
    text = codec.encode(value, limit=1 << 26).decode()
    return text if len(text) <= 160 else f"{text[:159]}…"


def difference(known: Record, now: Record) -> str:
    """Describe how the arguments differ from the recorded ones, or return ''. Older records have fewer fields."""
    used = known.get("uses")
    for key in _ARGUMENT_FIELDS:
        if key in known and known[key] != now.get(key):
            break
    else:
        if not used or _alike(used, now.get("uses", "")):
            return ""
    if ("core" in known or "core" in now) and _core_of(known) == _core_of(now):
        return ""
    was, given = (described(only(record, (*_ARGUMENT_FIELDS, "uses")), 1024) for record in (known, now))
    text = f"{brief(was)}, but the code passes {brief(given)}"
    if known.get("wait") != now.get("wait") or known.get("uses") != now.get("uses"):
        return text
    return (
        f"{text}: the arguments may depend on something that is not in the journal, such as set ordering, the current "
        "time, randomness or traceback line numbers; use sorted(…), run.now(), run.random(), run.uuid() or a step"
    )


def fingerprint(record: Record) -> str:
    """Return a value that is equal for records with the same arguments."""
    return codec.encode_record([record.get(key) for key in (*_ARGUMENT_FIELDS, "uses")]).decode()


def _digest(text: bytes) -> str:
    # 24 bits keep the journal small, and miss one change in 16 million.
    return crc32(text).to_bytes(4)[1:].hex()


def _sketch(value: Any, level: int, cache: HeadCache | None = None) -> str:
    """Summarize a value in bounded time. Objects that may differ between processes are reduced to their type.

    The result is the `ascii` of a scalar or of nested lists. A dict is its length and the sorted strings of its pairs.
    """
    kind = type(value)
    if kind is int and -_MAX_EXACT_INT < value < _MAX_EXACT_INT:
        return repr(value)
    if kind is not dict and kind is not list:
        if kind in _SIMPLE or (kind is str and len(value) <= SKETCH_CHARS):
            return ascii(value)
        if isinstance(value, _LEAVES):
            return _leaf_sketch(value)
    if level == SKETCH_DEPTH:
        return "None"
    level += 1
    if isinstance(value, (list, tuple)):
        if cache and type(value) is list and len(value) >= SKETCH_ITEMS and type(value[0]) is dict:
            return f"[{len(value)}, {cache.sketch(value[:SKETCH_ITEMS], level)}]"
        parts = [str(len(value))]
        for item in value[:SKETCH_ITEMS]:
            parts.append(_sketch(item, level))
        return f"[{', '.join(parts)}]"
    if isinstance(value, dict):
        pairs = []
        for key, item in value.items() if len(value) <= SKETCH_ITEMS else ():
            # Most keys and values are short strings, which need no call.
            key = ascii(key) if type(key) is str and len(key) <= SKETCH_CHARS else _sketch(key, level)
            item = ascii(item) if type(item) is str and len(item) <= SKETCH_CHARS else _sketch(item, level, cache)
            pairs.append(f"({key}, {item})")
        pairs.sort()
        return f"[{len(value)}, [{', '.join(map(_quoted, pairs))}]]"
    return ascii(kind.__name__)


def _leaf_sketch(value: Any) -> str:
    """Summarize an instance of one of `_LEAVES`, which may be large or belong to a subclass."""
    if isinstance(value, int):
        return str(hash(value))
    if isinstance(value, float):
        return ascii(float(value))
    if isinstance(value, str):
        return ascii([len(value), value[:SKETCH_CHARS], value[-SKETCH_CHARS:]])
    if isinstance(value, bytes | bytearray):
        return ascii([len(value), crc32(value[:SKETCH_CHARS])])
    return ascii(str(value))


def _quoted(text: str) -> str:
    """Return ``ascii(text)`` for printable ASCII. This is faster, and each level of nesting quotes a text again."""
    text = text.replace("\\", "\\\\")
    if "'" in text and '"' not in text:
        return f'"{text}"'
    text = text.replace("'", "\\'")
    return f"'{text}'"


def _uses(function: Callable[..., Any]) -> str:
    """List the names and captured values that a step function uses.

    ``run.step(lambda: charge(order))`` has no name or arguments, so its record has ``"uses":"charge order=8f14e4"``.
    """
    if type(function) is FunctionType and function.__closure__ is None and "<" not in function.__qualname__:
        # Most steps.
        return ""
    words: set[str] = set()
    _collect(function, words, set())
    return " ".join(sorted(words)) if len(words) <= MAX_USED_NAMES else ""


def _alike(known: str, now: str) -> bool:
    """Return whether two `_uses` results can be the same step. A release may use more names or fewer."""
    # A variable may have another name.
    was, given = ({word.rpartition("=")[2] for word in words.split()} for words in (known, now))
    return was <= given or given <= was


def _collect(function: Any, words: set[str], seen: set[int]) -> None:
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
            words.update(filter(None, map(_plain, function.__defaults__ or ())))
            if type(inner := getattr(function, "__wrapped__", None)) is FunctionType:
                _collect(inner, words, seen)
        for name, captured in _captured(function, around):
            if word := _plain(captured):
                words.add(f"{name}={word}")
            else:
                values.append(captured)
    for value in values:
        if isinstance(value, FunctionType | partial):
            words.add(getattr(value, "__name__", "partial").strip("<>"))
            _collect(value, words, seen)
        elif word := _plain(value):
            words.add(word)


def _captured(function: FunctionType, around: CodeType | None) -> list[tuple[str, Any]]:
    """Return the names and values of the variables that a function captures from the code ``around`` it."""
    if around is None or not function.__closure__:
        return []
    own, found = around.co_cellvars, []
    for name, cell in zip(function.__code__.co_freevars, function.__closure__, strict=True):
        # The cell is empty if its variable has no value yet.
        if name in own and (content := content_of(cell)) is not cell:
            found.append((name, content))
    return found


@lru_cache(1000)
def _coroutine_around(module: str, name: str) -> CodeType | None:
    """Return the code of the enclosing function if it is an ``async def``, as a workflow is.

    The variables of decorators and factories, such as a cache, differ between processes.
    """
    root, *inner = name.split(".<locals>.")[:-1] or [""]
    found: Any = sys.modules.get(module)
    for part in root.split("."):
        found = getattr(found, part, None)
    code = getattr(inspect.unwrap(found), "__code__", None) if found is not None else None
    for part in inner:
        nested = code.co_consts if code is not None else ()
        code = next(
            (const for const in nested if isinstance(const, CodeType) and const.co_name == part.rpartition(".")[2]),
            None,
        )
    return code if code is not None and code.co_flags & inspect.CO_COROUTINE else None
