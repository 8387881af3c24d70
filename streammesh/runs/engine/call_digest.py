"""Digests all arguments of a command, so that a retry can prove that two commands are the same call.

`input_digest` detects changed arguments cheaply in every replay, and misses many differences. This digest is computed
once, when a command is issued, and is stored in the ``args`` field of its record as ``<main>`` or ``<main> <detail>``.

Different main parts prove that the calls differ. The detail covers what can also differ between two executions of the
same call, such as the function's module and the fields that have their default. It is `OPAQUE` if a part of the call
cannot be compared. The ``parts`` field has a short digest of each argument, which shows that two different calls are
about the same item. Digests are stored data: the way they are computed must not change.

A second version of the digest would not help. Idempotency keys derive from the main part, and a run must get the same
keys on an agent of the previous release, and when it is created again after Redis has lost it with its version.
"""

from __future__ import annotations

import sys
from binascii import b2a_base64
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from hashlib import sha256
from itertools import chain, islice, repeat
from operator import itemgetter, mod
from pathlib import PurePath
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple, cast
from uuid import UUID
from zlib import crc32

from streammesh.declarations.step_name import recorded_qualname
from streammesh.errors import PayloadError, StepFailed
from streammesh.runs.engine.input_digest import MAX_INLINE_BYTES, core_json, difference
from streammesh.runs.engine.journal_records import Record
from streammesh.runs.engine.long_texts import LONG_TEXT, PrefixHash, long_repr
from streammesh.runs.engine.step_state.objects import MAX_SEARCHED_ITEMS, Contents, contents_of, reachable
from streammesh.runs.step_arguments.named_objects import is_others
from streammesh.runtime.argument_copies import Tables, content_of
from streammesh.runtime.digested_classes import was_data
from streammesh.runtime.value_kinds import facts_of
from streammesh.serialization import codec
from streammesh.serialization.plain_json import SCALARS, SortedJson, sorted_json, types_in
from streammesh.serialization.pydantic_models import field_defaults, fields_of

OPAQUE = "?"
#: Marks the detail of a value that cannot be compared. `repr` never returns this character.
_UNKNOWN = "\0"
#: A longer description is replaced by its digest.
_MAX_TEXT_CHARS = 256
#: From this length, a list of dicts is described as a whole.
_MIN_ROWS = 8
MAX_PARTS, _PART_CHARS = 8, 6
#: An object of an arbitrary class may lead to a whole framework. With more parts than this, it is not compared.
_MAX_OBJECT_PARTS = 10_000
_URL_SAFE = bytes.maketrans(b"+/", b"-_")
_FLOAT_AND_NONE = frozenset((float, type(None)))
_DESCRIBED_BY_STR = (date, time, timedelta, Decimal, UUID, PurePath)
_FUNCTIONS = (FunctionType, BuiltinMethodType, type(lru_cache(len)))

#: The main part and the detail of a value's description.
_Description = tuple[str, str]
#: A record with only the `DigestFields`.
Digest = Record


class OnceRejected(dict[str, object]):
    """The digest of a call for which release 0.4 raised ``error``. Open runs may have caught that error."""

    def __init__(self, digest: Digest, error: PayloadError) -> None:
        super().__init__(digest)
        self.error = error


class Match(Enum):
    """The result of comparing two calls."""

    EQUAL = "equal"
    DIFFERENT = "different"
    UNKNOWN = "unknown"


def compare(earlier: Record, now: Record) -> Match:
    """Compare the arguments of two records. Only ``now`` must have a digest."""
    args = now["args"]
    if "args" in earlier:
        if main_part(earlier) != main_part(now):
            return Match.DIFFERENT
        return Match.EQUAL if earlier["args"] == args and is_provable(now) else Match.UNKNOWN
    # Releases before 0.4 recorded only small payloads in full.
    if "payload" in earlier and args.endswith(_json_digest(earlier["payload"])):
        return Match.EQUAL
    return Match.DIFFERENT if difference(earlier, now) else Match.UNKNOWN


def main_part(record: Record) -> str:
    """Return the main part of a record's digest, or '' if it has none."""
    return record.get("args", "").partition(" ")[0]


def is_provable(record: Record) -> bool:
    """Return whether a later call can be proven equal to this record."""
    return not record["args"].endswith(OPAQUE) if "args" in record else "payload" in record


def parts_of(record: Record) -> set[str]:
    """Return the digests of a record's single arguments."""
    return {*ordered_parts(record)}


def ordered_parts(record: Record) -> list[str]:
    """Return the digests of a record's first arguments, in order."""
    text = record.get("parts", "")
    return [text[start : start + _PART_CHARS] for start in range(0, len(text), _PART_CHARS)]


def value_digest(value: Any, **options: Any) -> Digest:
    """Digest a JSON value, and those ``options`` that are set."""
    return {"args": _json_digest(value, **options)}


def json_for_digests(body: bytes, values: Mapping[str, Any]) -> SortedJson | None:
    """Encode a plain payload once for all its digests. A small one gains nothing, and a large one needs the memory."""
    return sorted_json(values, MAX_PARTS) if MAX_INLINE_BYTES < len(body) <= codec.MAX_BYTES else None


def payload_digest(
    values: Mapping[str, Any],
    checked: bool = False,
    plain: SortedJson | None = None,
    core: bytes | None = None,
    **options: Any,
) -> Digest:
    """Digest the payload of a task or the input of a child. Accepts every payload that `codec.encode` accepts.

    ``checked`` means that ``values`` has not changed since it passed `codec.encode`. ``plain`` is its JSON, and
    ``core`` the result of `core_json`, if known.
    """
    try:
        args = full = _digest_with(plain.text if plain else codec.encode_sorted(values, checked), options)
    except PayloadError as error:
        if not isinstance(key := options.get("key"), int):
            raise
        # A key may have more than 64 bits.
        return cast("Digest", OnceRejected(payload_digest(values, **options | {"key": f"{key:d}"}), error))
    if plain and len(values) > 1:
        return _with_parts(args, [*map(_digest, plain.first_values)])
    if (core := core_json(values) if core is None else core) and (main := _digest_with(core, options)) != full:
        args = f"{main} {full}"
    parts = _split(arguments := [*islice(values.values(), MAX_PARTS)])
    if len(parts) < 2:
        return {"args": args}
    # A model or a subclass of dict may hold values that its JSON lacks.
    checked = checked and type(values) is dict and (len(arguments) > 1 or type(arguments[0]) is dict)
    try:
        return _with_parts(args, [_digest(codec.encode_sorted(part, checked, part_of=values)) for part in parts])
    except PayloadError as error:
        # Only its model can serialize a field such as bytes or an IP address. The other fields also keep the digests
        # that they have while that field is None.
        written = _split([codec.decode_own(codec.encode(arguments[0], limit=codec.MAX_VALUE_BYTES))])
        digests = dict.fromkeys(map(_json_digest, [*filter(codec.is_json, parts), *written]))
        return cast("Digest", OnceRejected(_with_parts(args, [*digests]), error))


def library_digest(fingerprint: Any, retry_key: str, section: Digest | None = None) -> Digest:
    """Digest a library step, with the value that its section depends on.

    The step's function is not inspected, so without a description it equals no other step.
    """
    if fingerprint is None and not retry_key:
        return {"args": f"- {OPAQUE}"}
    own = _text_digest(f"{_json_digest(fingerprint)} {retry_key}")
    if section is None:
        return {"args": own}
    main, _, detail = section["args"].partition(" ")
    digest = _with_parts(f"{_text_digest(own + main)} {detail}", [own, main])
    digest["parts"] += section.get("parts", "")
    return digest


def description_of(value: Any) -> str:
    """Return a string that only equal values share, or '' if the value cannot be compared. Raises RecursionError."""
    main, detail = _CallReader((), str, (), {}, PrefixHash()).read(value)
    return "" if _UNKNOWN in detail else f"{main} {detail}"


def main_description(value: Any) -> str:
    """Describe a value without the fields that have their default, or that a factory has made."""
    return _CallReader((), str, (), {}, PrefixHash()).read(value)[0]


def json_tables(value: Any, outlives: Callable[[Any], bool]) -> frozenset[int]:
    """Return the IDs of the run's large lists and dicts of JSON data in ``value``. Each is digested as a whole."""
    tables = set[int]()

    def read(key: int, part: Any) -> Contents | None:
        if not was_data(kind := cast(type, type(part)), "") or outlives(part):
            return None
        if len(contents := contents_of(part)) <= MAX_SEARCHED_ITEMS:
            return contents
        if kind in (list, dict) and _as_json(part):
            tables.add(key)
        return None

    reachable(value, read)
    return frozenset(tables)


def _json_digest(value: Any, **options: Any) -> str:
    return _digest_with(codec.encode_sorted(value), options)


def _digest_with(text: bytes, options: Mapping[str, Any]) -> str:
    if any(options.values()):
        text += b"\n" + codec.encode({name: option for name, option in options.items() if option}, sort=True)
    return _digest(text)


def _split(arguments: list[Any]) -> list[Any]:
    """Return the first arguments. A single dict, dataclass or model stands for its fields."""
    if len(arguments) == 1:
        (value,) = arguments
        if type(value) is dict:
            return [*islice(value.values(), MAX_PARTS)]
        if type(value) not in SCALARS and (fields := fields_of(type(value))) is not None:
            return [getattr(value, name, None) for name in islice(fields, MAX_PARTS)]
    return arguments[:MAX_PARTS]


def _with_parts(args: str, parts: list[str]) -> Digest:
    if len(parts) < 2:
        return {"args": args}
    digests = b""
    for part in parts:
        digests += crc32(part.encode("utf-8", "surrogatepass")).to_bytes(4)[1:]
    return {"args": args, "parts": digests.hex()}


class FormerFields(NamedTuple):
    """Reads the fields in ``chosen`` as they were before they got their alias or their default.

    Each entry is "alias" or "default", and a field name. The reader adds every possible choice to ``found``.
    """

    chosen: Collection[tuple[str, str]]
    found: set[tuple[str, str]]

    def undoes(self, change: str, name: str) -> bool:
        self.found.add((change, name))
        return (change, name) in self.chosen


class StepDigests:
    """Digests the local steps of one execution. A table that many steps share is read only once.

    A digest with ``former`` is only compared, and never stored.
    """

    def __init__(self, tables: Tables, former: FormerFields | None = None) -> None:
        self._tables = tables
        self._former = former
        #: By ID: a table's copy, kept alive so that its ID is not reused, and its description.
        self._described: dict[int, tuple[Any, _Description]] = {}
        self._hash = PrefixHash()

    def drop_last_text(self) -> None:
        """Free the text that is kept to hash the next one faster."""
        self._hash = PrefixHash()

    def of(
        self,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        shared: Collection[int],
        name_of: Callable[[Any], str],
    ) -> Digest:
        """Digest a call that `detached` has copied.

        ``shared`` has the IDs of the objects that outlive the run. Their state changes, so they are identified by the
        variable through which the workflow reaches them, which ``name_of`` returns.
        """
        if not kwargs and SCALARS.issuperset(map(type, args)) and _is_top_level(function):
            # Most steps. The result is the same as below.
            try:
                texts = []
                for arg in args:
                    texts.append(long_repr(arg) if type(arg) is str and len(arg) > LONG_TEXT else repr(arg))
            except ValueError:
                pass  # An integer is too long.
            else:
                if detail := _detail_of(function):
                    call = ",".join([function.__name__, *texts]).encode()
                    main = _as_text(self._hash.digest(call) if len(call) > LONG_TEXT else sha256(call).digest())
                    return _with_parts(f"{main} {detail}", texts[:MAX_PARTS])
        tables = self._tables.copies()
        if self._described:
            self._described = {key: known for key, known in self._described.items() if key in tables}
        reader = _CallReader(shared, name_of, tables, self._described, self._hash, self._former)
        try:
            whole = [*map(reader.read, (function, *args)), *([reader.named(kwargs)] if kwargs else ())]
            arguments = [*bound_to(function, shared), *args, *kwargs.values()]
            if shared:
                arguments = [value for value in arguments if id(value) not in shared]
            parts = [reader.read(value)[0] for value in _split(arguments)]
        except RecursionError:
            whole, parts = [("", _UNKNOWN)], []
        main = _text_digest(",".join([description[0] for description in whole]))
        return _with_parts(f"{main} {_detail_digest(_joined_details(whole))}", parts)


def bound_to(function: Any, shared: Collection[int]) -> list[Any]:
    """Return the arguments that a method, partial or closure carries with it."""
    if type(function) is MethodType:
        return [function.__self__]
    if type(function) is partial:
        return [*function.args, *function.keywords.values()]
    if type(function) is not FunctionType or id(function) in shared or _is_top_level(function):
        return []
    return [content_of(cell) for cell in function.__closure__ or () if id(cell) not in shared]


def _is_top_level(function: Any) -> bool:
    return type(function) is FunctionType and "<" not in function.__qualname__


@lru_cache(1024)
def _detail_of(function: FunctionType) -> str:
    """Return the detail of a call with scalar arguments, or '' if the function's name does not identify it."""
    return _detail_digest(_joined_details([_by_name(function)])) if is_importable(function) else ""


@lru_cache(256)
def _detail_digest(detail: str) -> str:
    return OPAQUE if _UNKNOWN in detail else _text_digest(detail)[:11]


class _CallReader:
    """Describes the values of one call. It tests types with `issubclass`, because `isinstance` runs a proxy's code."""

    def __init__(
        self,
        shared: Collection[int],
        name_of: Callable[[Any], str],
        tables: Collection[int],
        described: dict[int, tuple[Any, _Description]],
        json_hash: PrefixHash,
        former: FormerFields | None = None,
    ) -> None:
        self._former = former
        self._json_hash = json_hash
        self._shared = shared
        self._name_of = name_of
        self._tables = tables
        self._table_descriptions = described
        #: By ID: the values that were read or are being read.
        self._seen = dict(described)
        #: While an object of an arbitrary class is read: the size of `_seen` at which the reader gives up on it.
        self._limit: int | None = None

    def read(self, value: Any) -> _Description:
        kind = type(value)
        if kind in SCALARS:
            try:
                return long_repr(value) if kind is str and len(value) > LONG_TEXT else repr(value), ""
            except ValueError:
                return hex(value), ""
        key = id(value)
        if key not in self._seen:
            if self._limit is not None and len(self._seen) >= self._limit:
                return "", _UNKNOWN
            self._seen[key] = value, (f"cycle {kind.__qualname__}", "")
            try:
                description = self._shared_value(value) if key in self._shared else self._own_value(value)
            except RecursionError:
                raise
            except Exception:
                # Such as a lock or a socket, or an error in the class's own code.
                description = kind.__qualname__, _UNKNOWN
            self._seen[key] = value, description
            if self._limit is not None and _UNKNOWN in description[1]:
                self._limit = 0
            if key in self._tables:
                self._table_descriptions[key] = value, description
        return self._seen[key][1]

    def named(self, values: Mapping[str, Any]) -> _Description:
        return _joined("", [_labelled(name, self.read(values[name])) for name in sorted(values)])

    def _shared_value(self, value: Any) -> _Description:
        kind: type = type(value)
        constant = issubclass(kind, tuple | type | ModuleType | MethodType | BuiltinMethodType) or _is_frozen(kind)
        # The fields of a declared resource must not enter a key.
        resource = facts_of(kind).declared == "resource"
        if not resource and (constant or is_importable(value)):
            return self._own_value(value)
        if name := self._name_of(value):
            return f"{kind.__qualname__} at {name}", ""
        if not resource and (kind in (list, dict, set) or fields_of(kind) is not None):
            return self._own_value(value)
        return kind.__qualname__, _UNKNOWN

    def _own_value(self, value: Any) -> _Description:  # noqa: C901 (one case per type, in an order that digests depend on)
        kind = type(value)
        if kind in (list, dict) and (text := _as_json(value)):
            return _as_text(self._json_hash.digest(text)), ""
        if is_importable(value):
            return _by_name(value)
        if kind is list and self._are_own_rows(value) and (texts := _row_texts(value)):
            # `_limit` counts only the values that are not in here.
            self._seen.update(zip(map(id, value), zip(value, zip(texts, repeat("")), strict=True), strict=True))
            return _short(f"list({','.join(texts)})"), ""
        if kind in (list, tuple):
            return _joined(kind.__name__, map(self.read, value))
        if kind is dict:
            return _joined("dict", sorted(_joined("", map(self.read, pair)) for pair in value.items()))
        if kind in (set, frozenset):
            return _joined("set", sorted(map(self.read, value)))
        if kind in (bytes, bytearray):
            return f"bytes {_digest(value)}", ""
        if issubclass(kind, Enum):
            return _joined(kind.__qualname__, [self.read(value.name or value.value)])
        if issubclass(kind, _DESCRIBED_BY_STR):
            return f"{kind.__name__} {str(value)!r}", ""
        if issubclass(kind, ModuleType):
            return f"module {value.__name__}", ""
        if issubclass(kind, type):
            return value.__name__, f"{value.__module__} {value.__qualname__}"
        if issubclass(kind, (MethodType, BuiltinMethodType)):
            return _joined(value.__name__, [self.read(value.__self__)])
        if issubclass(kind, partial):
            return _joined("partial", [self.read(value.func), *map(self.read, value.args), self.named(value.keywords)])
        if kind is FunctionType:
            return self._function(value)
        if kind.__module__ == "streammesh.runs.run":
            return kind.__name__, ""
        if (fields := fields_of(kind)) is not None:
            return self._record(value, fields)
        return self._object(value)

    def _are_own_rows(self, items: list[Any]) -> bool:
        """Return whether ``items`` has many dicts and nothing else, and `read` would describe each by its content."""
        if len(items) < _MIN_ROWS or self._limit is not None or {*map(type, items)} != {dict}:
            return False
        return not any(ids and any(map(ids.__contains__, map(id, items))) for ids in (self._shared, self._tables))

    def _function(self, function: FunctionType) -> _Description:
        code = function.__code__
        parts = [*map(self.read, function.__defaults__ or ()), self.named(function.__kwdefaults__ or {})]
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            content = content_of(cell)
            if content is cell or (id(cell) in self._shared and type(content) not in SCALARS):
                parts.append((f"{type(content).__qualname__} at {name}", ""))
            else:
                parts.append(self.read(content))
        if code.co_name == "<lambda>":
            # The body of a lambda holds its arguments. Another Python version compiles it to other instructions.
            parts.append(self._code(code))
        return _joined(function.__name__, [*parts, ("", f"{function.__module__} {recorded_qualname(function)}")])

    def _code(self, code: CodeType) -> _Description:
        constants = (self._code(item) if type(item) is CodeType else self.read(item) for item in code.co_consts)
        return _joined(" ".join(code.co_names), [*constants, ("", code.co_code.hex())])

    def _record(self, value: Any, fields: Mapping[str, Any]) -> _Description:
        """Describe a dataclass or model. A release may add fields with defaults, and a factory makes new values."""
        given = getattr(value, "__pydantic_fields_set__", ())
        state = {**getattr(value, "__dict__", {}), **(getattr(value, "__pydantic_extra__", None) or {})}
        # Anything besides the fields may be a cache.
        main: dict[str, Any] = {}
        other: dict[str, Any] = {}
        for name in state.keys() - fields.keys():
            (main if name in given else other)[name] = state[name]
        other |= getattr(value, "__pydantic_private__", None) or {}
        for name, equals_default, is_made in field_defaults(cast(type, type(value))):
            item = getattr(value, name, None)
            generated = name not in given if is_made else equals_default is not None and _passes(equals_default, item)
            label = name
            if (former := self._former) is not None:
                generated = generated and not former.undoes("default", name)
                alias = _former_name(name, fields[name])
                label = alias if alias != name and former.undoes("alias", name) else name
            (other if generated else main)[label] = item
        return _joined(type(value).__qualname__, [self.named(main), ("", "".join(self.named(other)) if other else "")])

    def _object(self, value: Any) -> _Description:
        """Describe an object by the state from which `copy.copy` would build it."""
        kind = type(value)
        name = kind.__qualname__
        # A class's own `__getstate__` may do I/O: that of a Django QuerySet runs its query.
        runs_code = type(kind.__getstate__) is FunctionType and is_others(kind.__module__)
        if issubclass(kind, Iterator) or (runs_code and not hasattr(kind, "__array__")):
            return name, _UNKNOWN
        state = value.__reduce_ex__(4)
        if isinstance(state, str):
            return f"{name} {state}", ""
        if kind is StepFailed:
            # Release 0.6 lacks this attribute, and the idempotency key of a step that takes an error must not change.
            state = (*state[:2], {name: item for name, item in state[2].items() if name != "cause_type"})
        outer = self._limit
        self._limit = len(self._seen) + _MAX_OBJECT_PARTS if outer is None else outer
        try:
            main, detail = _joined(
                name, [self.read(list(part) if isinstance(part, Iterator) else part) for part in state[1:]]
            )
        finally:
            self._limit = None if outer is None else self._limit
        # An object that holds a lock or a socket is a client. The rest of its state proves no difference.
        return (name, _UNKNOWN) if _UNKNOWN in detail else (main, detail)


def _joined(name: str, parts: Iterable[_Description]) -> _Description:
    mains: list[str] = []
    detail = ""
    for main, more in parts:
        if more:
            detail += f"{len(mains)}({more})"
        mains.append(main)
    main = f"{name}({','.join(mains)})"
    if len(detail) > _MAX_TEXT_CHARS:
        detail = _UNKNOWN if _UNKNOWN in detail else _text_digest(detail)
    return _text_digest(main) if len(main) > _MAX_TEXT_CHARS else main, detail


def _labelled(name: str, part: _Description) -> _Description:
    """Do the work of `_joined` for one part, which is usually short and has no detail."""
    main = f"{name}({part[0]})"
    return _joined(name, [part]) if part[1] or len(main) > _MAX_TEXT_CHARS else (main, "")


def _joined_details(parts: list[_Description]) -> str:
    return "".join([f"{place}({part[1]})" for place, part in enumerate(parts) if part[1]])


def _by_name(function: Any) -> _Description:
    return function.__name__, f"{function.__module__} {recorded_qualname(function)}"


def _as_json(value: list[Any] | dict[Any, Any]) -> bytes:
    """Encode plain JSON data. Return b'' for anything else, and for data with both a float and a null."""
    first = value[0] if type(value) is list and len(value) >= _MIN_ROWS else None
    if type(first) is dict and _FLOAT_AND_NONE.issubset(map(type, first.values())):
        return b""
    kinds = types_in(value)
    return b"" if kinds is None or kinds >= _FLOAT_AND_NONE else _exact_json(value, kinds)


def _exact_json(value: Any, kinds: set[type]) -> bytes:
    text = codec.encode_unchecked(value)
    # NaN and the infinities are written as null.
    return b"" if float in kinds and b"null" in text else text


def _row_texts(rows: list[dict[Any, Any]]) -> list[str]:
    """Return what `_CallReader.read` returns for each database row, without a Python call for each value.

    Return [] unless all rows have the same string keys, and only scalars as values.
    """
    if (width := len(rows[0])) < 2 or {*map(len, rows)} != {width} or {*map(type, chain(*rows))} != {str}:
        return []
    # No `repr` of a string starts with that of another, so the keys alone decide the order of the pairs.
    keys = sorted(rows[0], key=repr)
    pairs = [f"({key.replace('%', '%%')!r},%r)" for key in keys]
    template, values_of, texts = f"dict({','.join(pairs)})", itemgetter(*keys), []
    # A long pair is replaced by its digest. After one long row, expect more, and do not format each twice.
    long = False
    try:
        for row in rows:
            if not (kinds := {*map(type, values := values_of(row))}) <= SCALARS:
                return []
            if not kinds >= _FLOAT_AND_NONE and (json := _exact_json(row, kinds)):
                text = _digest(json)
            elif long or len(text := template % values) > _MAX_TEXT_CHARS:
                long = True
                text = _short(f"dict({','.join(sorted(map(_short, map(mod, pairs, values))))})")
            texts.append(text)
    except (KeyError, ValueError):
        return []  # A row has other keys, or an integer is too long.
    return texts


def _former_name(name: str, field: Any) -> str:
    """Return the name that a Pydantic field still accepts after it was renamed, or else ``name``."""
    accepted = getattr(field, "validation_alias", None)
    current = name, getattr(field, "alias", None)
    aliases = getattr(accepted, "choices", [accepted])
    return next((alias for alias in aliases if type(alias) is str and alias not in current), name)


def _passes(test: Callable[[Any], object], value: Any) -> bool:
    try:
        return bool(test(value))
    except Exception:
        return False


def _is_frozen(kind: type) -> bool:
    options = getattr(kind, "__dataclass_params__", None)
    return bool(options.frozen if options else fields_of(kind) and getattr(kind, "model_config", {}).get("frozen"))


def is_importable(value: Any) -> bool:
    """Return whether a function is found under its own name, so that the name identifies it."""
    if type(value) not in _FUNCTIONS or "<" in (name := getattr(value, "__qualname__", "<")):
        return False
    found: Any = sys.modules.get(getattr(value, "__module__", None) or "")
    for part in name.split("."):
        found = getattr(found, part, None)
    return found is value


def _short(text: str) -> str:
    return _text_digest(text) if len(text) > _MAX_TEXT_CHARS else text


def _text_digest(text: str) -> str:
    return _digest(text.encode("utf-8", "surrogatepass"))


def _digest(data: bytes) -> str:
    return _as_text(sha256(data).digest())


def _as_text(hashed: bytes) -> str:
    """Return 132 bits of a SHA-256."""
    return b2a_base64(hashed)[:22].translate(_URL_SAFE).decode()
