"""Writes a module of typed stubs: what agents offer, for callers that do not import their code."""

from __future__ import annotations

import collections.abc
import dataclasses
import datetime
import decimal
import json
import keyword
import math
import pathlib
import re
import typing
import uuid
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, Flag, IntEnum, IntFlag, StrEnum
from types import NoneType, UnionType
from typing import Any

from streammesh.declarations.declaration_checks import signature_of
from streammesh.declarations.signature import Arguments, annotation_of
from streammesh.serialization.annotations import hints_of, is_typed_dict
from streammesh.wire.printable import clean

#: Types that JSON carries as text or numbers, and that the stubs import.
_SCALARS = {
    one: f"{one.__module__}.{one.__name__}"
    for one in (datetime.datetime, datetime.date, datetime.time, datetime.timedelta, decimal.Decimal, uuid.UUID)
} | {pathlib.Path: "pathlib.Path"}
_PLAIN = (str, int, float, bool)
#: Containers -> their parameters where the annotation has none.
_CONTAINERS: Mapping[Any, str] = {
    list: "Any",
    set: "Any",
    frozenset: "Any",
    tuple: "Any, ...",
    dict: "str, Any",
    collections.abc.Sequence: "Any",
    collections.abc.Iterable: "Any",
    collections.abc.Collection: "Any",
    collections.abc.Mapping: "str, Any",
    collections.abc.MutableMapping: "str, Any",
}
OBJECT = "dict[str, Any]"
#: The longest line of parameters.
WIDTH = 100


@dataclasses.dataclass(frozen=True, slots=True)
class Offered:
    """One capability or workflow: by its function, or where that is not here, by the names that it takes, such as
    ``text, sentences?``."""

    kind: str
    name: str
    version: int = 1
    about: str = ""
    function: Callable[..., Any] | None = None
    takes: Arguments | None = None
    said: str = "…"


def module_text(source: str, offered: Iterable[Offered]) -> str:
    """The module for everything that ``source`` offers, as Python code."""
    types = _Types()
    names = {"Any", "cast", "dataclass", "field", "remote_capability", "remote_workflow", "typing", "annotations"}
    names |= {name.partition(".")[0] for name in _SCALARS.values()} | {"collections", "enum"}
    types.taken |= names
    functions = []
    for one in offered:
        name = _unused(_identifier(one.name) + (f"_v{one.version}" if one.version > 1 else ""), one.kind, types.taken)
        functions.append(_function(one, name, types))
    body = "\n\n\n".join([*types.written, *functions])
    imports = sorted({match[0] for match in re.finditer(r"\b(datetime|decimal|uuid|pathlib|enum)(?=\.)", body)})
    if "collections.abc." in body:
        imports.insert(0, "collections.abc")
    if re.search(r"\btyping\.", body):
        imports.append("typing")
    lines = ["from __future__ import annotations", "", *(f"import {name}" for name in sorted(imports))]
    for module, words in (
        ("dataclasses", ("dataclass", "field")),
        ("typing", ("Any", "cast")),
        ("streammesh", ("remote_capability", "remote_workflow")),
    ):
        used = [word for word in words if re.search(rf"(?<![.\w]){word}\b", body)]
        if module == "streammesh" and used:
            lines.append("")
        lines += [f"from {module} import {', '.join(used)}"] if used else []
    head = f'"""Typed stubs of {source}, for callers that do not import its code. Made by `streammesh stubs`."""'
    return "\n".join([head, "", *lines, "", "", body]) + "\n"


def _identifier(name: str) -> str:
    word = re.sub(r"\W", "_", name)
    word = f"_{word}" if word[:1].isdigit() else word
    return f"{word}_" if keyword.iskeyword(word) else word


def _unused(name: str, kind: str, taken: set[str]) -> str:
    """The name, or one like it that nothing in the module has yet."""
    found = name if name not in taken else f"{name}_{kind}"
    while found in taken:
        found += "_"
    taken.add(found)
    return found


def _function(one: Offered, name: str, types: _Types) -> str:
    given = f", version={one.version}" if one.version > 1 else ""
    if one.function is None or one.takes is None:
        parameters, result = _said(one.said), "Any"
    else:
        parameters, result = _parameters(one.function, one.takes, types)
    # Anybody may have registered it.
    about = clean(one.about).replace("\\", "\\\\").replace('"""', "'''").rstrip('"')
    line = f"def {name}({', '.join(parameters)}) -> {result}:"
    if len(line) > WIDTH:
        line = "\n    ".join([f"def {name}(", *(f"{one}," for one in parameters)]) + f"\n) -> {result}:"
    return "\n".join(
        [
            f"@remote_{one.kind}({json.dumps(one.name)}{given})",
            line,
            *([f'    """{about}"""'] if about else []),
            "    raise NotImplementedError",
        ]
    )


def _said(takes: str) -> list[str]:
    """Parameters from the line of names that an agent registers; others are fields of any name."""
    names = [name for name in takes.split(", ") if name not in ("nothing", "")]
    usable = [name for name in names if _identifier(name.removesuffix("?")) == name.removesuffix("?")]
    listed = [f"{name.rstrip('?')}: Any{' = None' if name.endswith('?') else ''}" for name in usable]
    return [*(["*"] if listed else []), *listed, *(["**fields: Any"] if len(usable) < len(names) else [])]


def _parameters(function: Callable[..., Any], takes: Arguments, types: _Types) -> tuple[list[str], str]:
    signature = signature_of(function)
    listed, rest, optional = [], "", False
    for parameter in signature.parameters.values():
        annotation = annotation_of(function, parameter.annotation)
        if parameter.kind is parameter.VAR_KEYWORD:
            rest = f"**{parameter.name}: {types.text(annotation)}"
        if parameter.name not in takes.allowed:
            continue
        text = types.text(annotation)
        if parameter.default is not parameter.empty:
            if parameter.default is None and "None" not in text and text != "Any":
                text += " | None"
            text += f" = {types.default(parameter.default) or 'cast(Any, ...)'}"
        elif optional and "*" not in listed:
            # The parameters between are given by the agent.
            listed.append("*")
        optional = optional or parameter.default is not parameter.empty
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in listed:
            listed.append("*")
        listed.append(f"{parameter.name}: {text}")
    result = annotation_of(function, signature.return_annotation)
    if typing.get_origin(result) in (collections.abc.Awaitable, collections.abc.Coroutine):
        result = typing.get_args(result)[-1]
    return [*listed, *([rest] if rest else [])], types.text(result)


def _literal(value: object) -> str:
    """A default as code; '' where it has no short form."""
    if type(value) is str:
        return json.dumps(value)
    if value is None or type(value) in (bool, int) or (type(value) is float and math.isfinite(value)):
        return repr(value)
    return ""


def _is_written_by_name(kind: Any) -> bool:
    """Whether it is a pydantic model of which JSON has the fields, all of them by their names, and nothing else."""
    fields = getattr(kind, "model_fields", None)
    if not fields or kind.model_computed_fields or kind.model_config.get("extra") == "allow":
        return False
    return all(one.alias is None and one.serialization_alias is None and not one.exclude for one in fields.values())


class _Types:
    """Annotations as code. Classes of the user are written anew, as far as JSON carries them; the rest is `Any`."""

    def __init__(self) -> None:
        self.written: list[str] = []
        #: Names that annotations use, or that stand in the module already.
        self.taken = {one.__name__ for one in (*_PLAIN, list, set, frozenset, tuple, dict)}
        self._names: dict[Any, str] = {}

    def default(self, value: Any) -> str:
        """A default as code; '' where it has no short form."""
        if isinstance(value, Enum):
            name = self.text(type(value))
            return f"{name}.{value.name}" if name != "Any" and value.name in type(value).__members__ else ""
        if type(value) is tuple and all(parts := [self.default(one) for one in value]):
            return f"({', '.join(parts)}{',' * (len(parts) == 1)})"
        if type(value) in (datetime.date, datetime.timedelta):
            return repr(value)
        return f"decimal.{value!r}" if type(value) is decimal.Decimal else _literal(value)

    def text(self, annotation: Any) -> str:
        origin, args = typing.get_origin(annotation), typing.get_args(annotation)
        if annotation in (None, NoneType):
            return "None"
        if origin is typing.Annotated:
            return self.text(args[0])
        if origin in (typing.Union, UnionType):
            texts = list(dict.fromkeys(self.text(arg) for arg in args))
            return "Any" if "Any" in texts else " | ".join(texts)
        if origin is typing.Literal:
            texts = [_literal(arg) for arg in args]
            return f"typing.Literal[{', '.join(texts)}]" if all(texts) else "Any"
        if (origin or annotation) in _CONTAINERS:
            kind = origin or annotation
            inner = ", ".join("..." if arg is ... else self.text(arg) for arg in args) or _CONTAINERS[kind]
            return f"{'' if kind.__module__ == 'builtins' else 'collections.abc.'}{kind.__name__}[{inner}]"
        if hasattr(annotation, "__supertype__"):
            return self.text(annotation.__supertype__)
        if not isinstance(annotation, type) and not is_typed_dict(annotation):
            # A generic class of the user; a generator gives what its handler makes of the parts.
            return OBJECT if dataclasses.is_dataclass(origin) else "Any"
        if getattr(annotation, "__pydantic_root_model__", False):
            return self._root(annotation)
        if annotation in _PLAIN:
            return str(annotation.__name__)
        return _SCALARS.get(annotation) or self._class(annotation)

    def _root(self, kind: Any) -> str:
        """JSON has only the root of a RootModel."""
        if kind not in self._names:
            # It may hold itself.
            self._names[kind] = "Any"
            self._names[kind] = self.text(kind.model_fields["root"].annotation)
        return self._names[kind]

    def _class(self, kind: Any) -> str:
        if kind in self._names:
            return self._names[kind]
        if issubclass(kind, Enum):
            write = self._enum
        elif is_typed_dict(kind):
            write = self._typed_dict
        elif dataclasses.is_dataclass(kind) and not hasattr(kind, "__pydantic_fields__"):
            write = self._dataclass
        elif issubclass(kind, tuple) and hasattr(kind, "_field_defaults"):
            write = self._named_tuple
        elif _is_written_by_name(kind):
            write = self._model
        else:
            return OBJECT if hasattr(kind, "model_fields") or hasattr(kind, "__pydantic_fields__") else "Any"
        name = self._names[kind] = _unused(_identifier(kind.__name__.rstrip("]")), "type", self.taken)
        lines = write(kind, name)
        if not lines:
            self._names[kind] = "Any"
            return "Any"
        self.written.append("\n".join(lines))
        return name

    def _fields(self, kind: Any) -> dict[str, str]:
        return {name: self.text(hint) for name, hint in hints_of(kind)[0].items()}

    def _enum(self, kind: Any, name: str) -> list[str]:
        members = {name: _literal(one.value) for name, one in kind.__members__.items()}
        mixed = "".join(f"{one.__name__}, " for one in (str, int, float) if issubclass(kind, one))
        known = (f"enum.{one.__name__}" for one in (IntFlag, Flag, IntEnum, StrEnum) if issubclass(kind, one))
        lines = [f"class {name}({next(known, f'{mixed}enum.Enum')}):"]
        return [*lines, *(f"    {one} = {value}" for one, value in members.items())] * all(members.values())

    def _typed_dict(self, kind: Any, name: str) -> list[str]:
        fields = []
        for one, hint in hints_of(kind)[0].items():
            # Of annotations that are text, `__required_keys__` does not know which are NotRequired.
            said = typing.get_origin(hint)
            text = self.text(typing.get_args(hint)[0] if said in (typing.Required, typing.NotRequired) else hint)
            required = said is not typing.NotRequired and one in kind.__required_keys__
            fields.append(f"    {one}: {text if required else f'typing.NotRequired[{text}]'}")
        return [f"class {name}(typing.TypedDict):", *(fields or ["    pass"])]

    def _named_tuple(self, kind: Any, name: str) -> list[str]:
        types = self._fields(kind)
        fields = [
            f"    {one}: {types.get(one, 'Any')}"
            + (
                f" = {self.default(kind._field_defaults[one]) or 'cast(Any, None)'}"
                if one in kind._field_defaults
                else ""
            )
            for one in kind._fields
        ]
        return [f"class {name}(typing.NamedTuple):", *(fields or ["    pass"])]

    def _model(self, kind: Any, name: str) -> list[str]:
        """A pydantic model as a dataclass: who calls needs no pydantic."""
        fields = []
        for one, field in kind.model_fields.items():
            # pydantic writes a span as ISO 8601, which only pydantic reads.
            text = self.text(field.annotation).replace("datetime.timedelta", "datetime.timedelta | str")
            factory = field.default_factory
            default = self.default(field.default) if factory is None and not field.is_required() else ""
            if factory in (list, dict, set, frozenset):
                default = f"field(default_factory={factory.__name__})"
            fields.append(f"    {one}: {text}{f' = {default}' if default else ''}")
        return ["@dataclass(kw_only=True)", f"class {name}:", *(fields or ["    pass"])]

    def _dataclass(self, kind: Any, name: str) -> list[str]:
        types = self._fields(kind)
        fields, optional, ordered = [], False, True
        for one in dataclasses.fields(kind):
            default = ""
            if not one.init:
                default = "field(init=False)"
            elif one.default is not dataclasses.MISSING:
                default = self.default(one.default)
            elif one.default_factory in (list, dict, set, frozenset):
                default = f"field(default_factory={getattr(one.default_factory, '__name__', '')})"
            # A default that has no short form has to be given by the caller.
            ordered = ordered and not (optional and not default)
            optional = optional or bool(default and one.init)
            fields.append(f"    {one.name}: {types.get(one.name, 'Any')}{f' = {default}' if default else ''}")
        settings = ["frozen=True"] * kind.__dataclass_params__.frozen + ["kw_only=True"] * (not ordered)
        return [
            f"@dataclass{'(' + ', '.join(settings) + ')' if settings else ''}",
            f"class {name}:",
            *(fields or ["    pass"]),
        ]
