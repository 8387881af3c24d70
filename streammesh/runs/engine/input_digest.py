"""The arguments of a command, as its record holds them: a replay that gives other arguments is detected.

Small payloads are in the journal whole, for people who read it; larger ones and all other values have a short digest.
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
from pathlib import PurePath
from types import BuiltinMethodType, CodeType, FunctionType, MethodType
from typing import Any, cast
from uuid import UUID
from zlib import crc32

from streammesh.errors import PayloadError
from streammesh.serialization import codec
from streammesh.serialization.pydantic_models import holds_classes, without_defaults

#: The parts of a record that hold the arguments of a command.
_GIVEN = ("payload", "bytes", "digest", "wait")
#: Payloads up to so many bytes are written into the journal.
SHOWN = 256
#: Characters of a text, items of a collection and levels of nesting that a sketch holds.
TEXT, ITEMS, LEVELS = 1_000, 40, 6
#: A function that uses more names than this is not compared, which keeps its record small.
MAX_USED_NAMES = 20
_SIMPLE = frozenset((type(None), bool, float))
_SCALARS = _SIMPLE | {str, int}
_BIG = 1 << 53
#: Values by which steps are told apart. Times and paths may differ from process to process, and harm nobody.
_FIXED = (str, int, bytes, UUID, Decimal)
_METHODS, _OWNERS = (MethodType, BuiltinMethodType), (*_FIXED, date, PurePath)


def given(body: bytes, values: Mapping[str, Any]) -> dict[str, Any]:
    """For the record of a command with the payload ``body``, which was made of ``values``."""
    if len(body) <= SHOWN:
        return {"payload": codec.decode_own(body), **_core(values)}
    # Equal payloads have equal digests, in whatever order their keys came.
    return {"bytes": len(body), **digested(codec.decode_own(body)), **_core(values)}


def given_to_child(values: Mapping[str, Any]) -> dict[str, str]:
    """For the record of a child with the input ``values``."""
    return {**digested(dict(values)), **_core(values)}


def _core(values: Mapping[str, Any]) -> dict[str, str]:
    """The digest of ``values`` without the fields of models and dataclasses that have their default: a release may add
    one. Nothing where there are no such objects."""
    if _SCALARS.issuperset(map(type, values.values())) or not any(map(holds_classes, values.values())):
        return {}
    with suppress(Exception):
        return {"core": digested(without_defaults(dict(values)))["digest"]}
    return {}


def _core_of(record: Mapping[str, Any]) -> str:
    return str(record.get("core") or record.get("digest") or digested(record.get("payload")).get("digest"))


def digested(value: Any) -> dict[str, str]:
    """For the record of a command that was given ``value``, which is JSON."""
    try:
        return {"digest": _digest(codec.encode(value, sort=True))}
    except PayloadError:
        return {}


def sketched(function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, str]:
    """For the record of a local step with this function and these arguments, which may be anything, of any size;
    nothing where there are none."""
    used = _uses(function)
    if not used and type(function) in _METHODS and isinstance(owner := cast(Any, function).__self__, _OWNERS):
        # As in `path.read_text`: it is the first argument. The folder may be that of a release.
        owner = owner.name if isinstance(owner, PurePath) and owner.is_absolute() else owner
        used = _digest(ascii(_sketch(owner, 0)).encode())
    members = [one for one in (*args, *kwargs.values()) if isinstance(one, Enum)] if args or kwargs else ()
    if members:
        # Not in the digest, which earlier journals have without them.
        used = " ".join([*used.split(), *(_digest(ascii(one.name).encode()) for one in members)])
    said = {"uses": used} if used else {}
    if args or kwargs:
        # Not as JSON: this is done for each local step, also in a replay.
        sketch = [_sketch(arg, 0) for arg in args], _sketch(kwargs, 0) if kwargs else None
        said["digest"] = _digest(ascii(sketch).encode())
    return said


def _plain(value: Any) -> str:
    """The digest of a value that cannot change; '' for any other object: a step may have changed a list or dict."""
    if isinstance(value, tuple):
        return _digest(ascii(value).encode()) if value and all(map(_plain, value)) else ""
    return _digest(ascii(_sketch(value, 0)).encode()) if isinstance(value, _FIXED) else ""


def brief(value: Any) -> str:
    """JSON for an error, cut short."""
    text = codec.encode(value, limit=1 << 26).decode()
    return text if len(text) <= 160 else f"{text[:159]}…"


def difference(known: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """The difference, in words, between the arguments in a record and those that the code gives now; '' where they fit.

    Older journals have less to compare.
    """
    used = known.get("uses")
    for key in _GIVEN:
        if key in known and known[key] != now.get(key):
            break
    else:
        if not used or _alike(used, now.get("uses", "")):
            return ""
    if ("core" in known or "core" in now) and _core_of(known) == _core_of(now):
        return ""
    was, given = ({key: record[key] for key in (*_GIVEN, "uses") if key in record} for record in (known, now))
    said = f"{brief(was)}, and the code gives {brief(given)}"
    if known.get("wait") != now.get("wait") or known.get("uses") != now.get("uses"):
        return said
    return (
        f"{said}: it depends on something that is not in the journal, such as the order of a set, the clock, chance or "
        "the line numbers of a traceback; use sorted(…), run.now(), run.random(), run.uuid() or a step"
    )


def fingerprint(record: Mapping[str, Any]) -> bytes:
    """Equal for records of commands with the same arguments."""
    return codec.encode_record([record.get(key) for key in (*_GIVEN, "uses")])


def _digest(text: bytes) -> str:
    # One in 16 million different values is not detected; a journal has up to 20,000, and is to stay small.
    return f"{crc32(text) & 0xFFFFFF:06x}"


def _sketch(value: Any, level: int) -> Any:
    """``value`` in bounded time: lists and simple values as they are, other values as their type; more may differ from
    process to process."""
    kind = type(value)
    if kind in _SIMPLE or (kind is str and len(value) <= TEXT) or (kind is int and -_BIG < value < _BIG):
        return value
    if isinstance(value, int):
        return hash(value)
    if isinstance(value, float):
        return float(value)
    if isinstance(value, str):
        return [len(value), value[:TEXT], value[-TEXT:]]
    if isinstance(value, bytes | bytearray):
        return [len(value), crc32(value[:TEXT])]
    if isinstance(value, date | UUID | Decimal | PurePath):
        return str(value)
    if level == LEVELS:
        return None
    if isinstance(value, list | tuple):
        return [len(value), *[_sketch(item, level + 1) for item in value[:ITEMS]]]
    if isinstance(value, dict):
        items = value.items() if len(value) <= ITEMS else ()
        return [len(value), sorted(ascii((_sketch(key, level + 1), _sketch(one, level + 1))) for key, one in items)]
    return kind.__name__


def _uses(function: Callable[..., Any]) -> str:
    """The words for ``function``; ``digest`` gives that of a value, '' for what may differ from process to process."""
    if type(function) is FunctionType and function.__closure__ is None and "<" not in function.__qualname__:
        # Most steps.
        return ""
    words: set[str] = set()
    _collect(function, words, set())
    return " ".join(sorted(words)) if len(words) <= MAX_USED_NAMES else ""


def _alike(known: str, now: str) -> bool:
    """Whether both may be the same step: a new release may use something more, or less."""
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
        if function.__closure__:
            own = around.co_cellvars if around is not None else ()
            named = zip(function.__code__.co_freevars, function.__closure__, strict=True)
            for name, cell in named:
                for one in _contents(cell) if name in own else ():
                    if word := _plain(one):
                        words.add(f"{name}={word}")
                    else:
                        values.append(one)
    for value in values:
        if isinstance(value, FunctionType | partial):
            words.add(getattr(value, "__name__", "partial").strip("<>"))
            _collect(value, words, seen)
        elif word := _plain(value):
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
