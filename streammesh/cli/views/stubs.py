"""Generate a module of typed stubs for the capabilities and workflows of agents."""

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
from streammesh.serialization.ciphertext import is_encrypted
from streammesh.text.printable import clean

#: Types that are serialized as JSON strings or numbers, and that the stubs import.
_SCALARS = {
    item: f"{item.__module__}.{item.__name__}"
    for item in (datetime.datetime, datetime.date, datetime.time, datetime.timedelta, decimal.Decimal, uuid.UUID)
} | {pathlib.Path: "pathlib.Path"}
_PLAIN = (str, int, float, bool)
#: Container type -> the type arguments to use if the annotation has none.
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
MAX_LINE_LENGTH = 100


@dataclasses.dataclass(frozen=True, slots=True)
class Offered:
    """A capability or workflow to write a stub for.

    If its function is not available, ``registered`` lists its parameter names, such as ``text, sentences?``.
    """

    kind: str
    name: str
    version: int = 1
    about: str = ""
    function: Callable[..., Any] | None = None
    takes: Arguments | None = None
    registered: str = "…"


def module_text(source: str, offered: Iterable[Offered]) -> str:
    types = _Types()
    names = {"Any", "cast", "dataclass", "field", "remote_capability", "remote_workflow", "typing", "annotations"}
    names |= {name.partition(".")[0] for name in _SCALARS.values()} | {"collections", "enum", "Encrypted"}
    types.taken |= names
    functions = []
    for stub in offered:
        name = _unused(
            _identifier(stub.name) + (f"_v{stub.version}" if stub.version > 1 else ""), stub.kind, types.taken
        )
        functions.append(_function(stub, name, types))
    body = "\n\n\n".join([*types.written, *functions])
    imports = sorted({match[0] for match in re.finditer(r"\b(datetime|decimal|uuid|pathlib|enum)(?=\.)", body)})
    if "collections.abc." in body:
        imports.insert(0, "collections.abc")
    if re.search(r"\btyping\.", body):
        imports.append("typing")
    lines = ["from __future__ import annotations", "", *(f"import {name}" for name in sorted(imports))]
    for module, exports in (
        ("dataclasses", ("dataclass", "field")),
        ("typing", ("Any", "cast")),
        ("streammesh", ("Encrypted", "remote_capability", "remote_workflow")),
    ):
        used = [export for export in exports if re.search(rf"(?<![.\w]){export}\b", body)]
        if module == "streammesh" and used:
            lines.append("")
        lines += [f"from {module} import {', '.join(used)}"] if used else []
    head = f'"""Typed stubs of {source}, for callers that do not import its code. Made by `streammesh stubs`."""'
    return "\n".join([head, "", *lines, "", "", body]) + "\n"


def _identifier(name: str) -> str:
    identifier = re.sub(r"\W", "_", name)
    identifier = f"_{identifier}" if identifier[:1].isdigit() else identifier
    return f"{identifier}_" if keyword.iskeyword(identifier) else identifier


def _unused(name: str, kind: str, taken: set[str]) -> str:
    """Reserve and return ``name``, with a suffix if the name is taken."""
    found = name if name not in taken else f"{name}_{kind}"
    while found in taken:
        found += "_"
    taken.add(found)
    return found


def _function(stub: Offered, name: str, types: _Types) -> str:
    version_argument = f", version={stub.version}" if stub.version > 1 else ""
    if stub.function is None or stub.takes is None:
        parameters, result = _registered_parameters(stub.registered), "Any"
    else:
        parameters, result = _parameters(stub.function, stub.takes, types)
    # The description is untrusted, and must not be able to end the docstring.
    about = clean(stub.about).replace("\\", "\\\\").replace('"""', "'''").rstrip('"')
    line = f"def {name}({', '.join(parameters)}) -> {result}:"
    if len(line) > MAX_LINE_LENGTH:
        line = "\n    ".join([f"def {name}(", *(f"{stub}," for stub in parameters)]) + f"\n) -> {result}:"
    return "\n".join(
        [
            f"@remote_{stub.kind}({json.dumps(stub.name)}{version_argument})",
            line,
            *([f'    """{about}"""'] if about else []),
            "    raise NotImplementedError",
        ]
    )


def _registered_parameters(takes: str) -> list[str]:
    """Build parameters from the names that an agent registers. Names that are not identifiers become ``**fields``."""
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
            # A required parameter follows an optional one, so the rest must be keyword-only.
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
    """Return a value as a Python literal, or an empty string if it has no simple literal."""
    if type(value) is str:
        return json.dumps(value)
    if value is None or type(value) in (bool, int) or (type(value) is float and math.isfinite(value)):
        return repr(value)
    return ""


def _is_written_by_name(kind: Any) -> bool:
    """Return True for a Pydantic model whose JSON has exactly its fields, under their own names."""
    fields = getattr(kind, "model_fields", None)
    if not fields or kind.model_computed_fields or kind.model_config.get("extra") == "allow":
        return False
    return all(
        field.alias is None and field.serialization_alias is None and not field.exclude for field in fields.values()
    )


class _Types:
    """Renders annotations as source code. Serializable user classes are redeclared, and other types become `Any`."""

    def __init__(self) -> None:
        self.written: list[str] = []
        #: Names that are already used in the module.
        self.taken = {builtin.__name__ for builtin in (*_PLAIN, list, set, frozenset, tuple, dict)}
        self._names: dict[Any, str] = {}

    def default(self, value: Any) -> str:
        """Return a default value as source code, or an empty string if it has no simple form."""
        if isinstance(value, Enum):
            name = self.text(type(value))
            return f"{name}.{value.name}" if name != "Any" and value.name in type(value).__members__ else ""
        if type(value) is tuple and all(parts := [self.default(item) for item in value]):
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
        if is_encrypted(origin or annotation):
            return f"Encrypted[{self.text(args[0] if args else Any)}]"
        if hasattr(annotation, "__supertype__"):
            return self.text(annotation.__supertype__)
        if not isinstance(annotation, type) and not is_typed_dict(annotation):
            # A user's generic class, or a generator, whose result depends on how the handler combines its chunks.
            return OBJECT if dataclasses.is_dataclass(origin) else "Any"
        if getattr(annotation, "__pydantic_root_model__", False):
            return self._root(annotation)
        if annotation in _PLAIN:
            return str(annotation.__name__)
        return _SCALARS.get(annotation) or self._class(annotation)

    def _root(self, kind: Any) -> str:
        """Render a RootModel as its root type, which is all that its JSON contains."""
        if kind not in self._names:
            # The placeholder ends the recursion if the model refers to itself.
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
        members = {name: _literal(member.value) for name, member in kind.__members__.items()}
        mixed = "".join(f"{member.__name__}, " for member in (str, int, float) if issubclass(kind, member))
        known = (f"enum.{member.__name__}" for member in (IntFlag, Flag, IntEnum, StrEnum) if issubclass(kind, member))
        lines = [f"class {name}({next(known, f'{mixed}enum.Enum')}):"]
        return [*lines, *(f"    {member} = {value}" for member, value in members.items())] * all(members.values())

    def _typed_dict(self, kind: Any, name: str) -> list[str]:
        fields = []
        for key, hint in hints_of(kind)[0].items():
            # `__required_keys__` misses NotRequired in string annotations.
            origin = typing.get_origin(hint)
            text = self.text(typing.get_args(hint)[0] if origin in (typing.Required, typing.NotRequired) else hint)
            required = origin is not typing.NotRequired and key in kind.__required_keys__
            fields.append(f"    {key}: {text if required else f'typing.NotRequired[{text}]'}")
        return [f"class {name}(typing.TypedDict):", *(fields or ["    pass"])]

    def _named_tuple(self, kind: Any, name: str) -> list[str]:
        types = self._fields(kind)
        fields = [
            f"    {attribute}: {types.get(attribute, 'Any')}"
            + (
                f" = {self.default(kind._field_defaults[attribute]) or 'cast(Any, None)'}"
                if attribute in kind._field_defaults
                else ""
            )
            for attribute in kind._fields
        ]
        return [f"class {name}(typing.NamedTuple):", *(fields or ["    pass"])]

    def _model(self, kind: Any, name: str) -> list[str]:
        """Render a Pydantic model as a dataclass, so that callers do not need Pydantic."""
        fields = []
        for attribute, field in kind.model_fields.items():
            # Pydantic serializes a timedelta as an ISO 8601 string, which only Pydantic parses.
            text = self.text(field.annotation).replace("datetime.timedelta", "datetime.timedelta | str")
            factory = field.default_factory
            default = self.default(field.default) if factory is None and not field.is_required() else ""
            if factory in (list, dict, set, frozenset):
                default = f"field(default_factory={factory.__name__})"
            fields.append(f"    {attribute}: {text}{f' = {default}' if default else ''}")
        return ["@dataclass(kw_only=True)", f"class {name}:", *(fields or ["    pass"])]

    def _dataclass(self, kind: Any, name: str) -> list[str]:
        types = self._fields(kind)
        fields, optional, ordered = [], False, True
        for field in dataclasses.fields(kind):
            default = ""
            if not field.init:
                default = "field(init=False)"
            elif field.default is not dataclasses.MISSING:
                default = self.default(field.default)
            elif field.default_factory in (list, dict, set, frozenset):
                default = f"field(default_factory={getattr(field.default_factory, '__name__', '')})"
            # A field whose default has no simple form becomes required.
            ordered = ordered and not (optional and not default)
            optional = optional or bool(default and field.init)
            fields.append(f"    {field.name}: {types.get(field.name, 'Any')}{f' = {default}' if default else ''}")
        settings = ["frozen=True"] * kind.__dataclass_params__.frozen + ["kw_only=True"] * (not ordered)
        return [
            f"@dataclass{'(' + ', '.join(settings) + ')' if settings else ''}",
            f"class {name}:",
            *(fields or ["    pass"]),
        ]
