"""Generates nested types, a value for each, and changes that a release may make to them."""

from __future__ import annotations

import dataclasses
import itertools
import random
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, NotRequired
from uuid import uuid4

import pydantic
from pydantic import AliasChoices, AliasPath, Field
from typing_extensions import TypedDict

KINDS = ("model", "model", "dataclass", "pydantic dataclass", "typed dict")
CONTAINERS = ("", "", "list", "long list", "dict", "optional", "tuple")
#: The changes that mostly keep every stored value, and those that often lose one.
HARMLESS = ("add", "add generated", "alias", "alias choices", "alias path", "validator")
RISKY = ("rename", "remove", "other alias", "other kind", "allow extra")


@dataclass
class Member:
    """A field. Without a ``record`` type, it holds strings."""

    name: str
    container: str
    record: Class | None
    alias: Any = None
    generated: bool = False


@dataclass
class Class:
    kind: str
    members: list[Member]
    moved: tuple[str, str] | None = None
    extra: bool = False


class Generator:
    def __init__(self, seed: str) -> None:
        self._random = random.Random(seed)
        self._numbers = itertools.count()

    def _name(self) -> str:
        return f"f{next(self._numbers)}"

    def type(self, depth: int = 2) -> Class:
        pick = self._random.choice
        members = [
            Member(self._name(), pick(CONTAINERS), self.type(depth - 1) if depth and pick((0, 1)) else None)
            for _ in range(pick((1, 2, 3)))
        ]
        return Class(pick(KINDS), members)

    def value(self, kind: Class | None) -> Any:
        """Return JSON in which every string is unique, so that its loss can be seen in any object."""
        if kind is None:
            return f"<{next(self._numbers)}>"
        value = {}
        for member in kind.members:
            count = {"long list": 9 if member.record is None else 3, "list": 2, "tuple": 2, "dict": 2}
            items = [self.value(member.record) for _ in range(count.get(member.container, 1))]
            if member.container == "dict":
                value[member.name] = {f"k{index}": item for index, item in enumerate(items)}
            else:
                value[member.name] = items if member.container in count else items[0]
        return value

    def changed(self, old: Class) -> tuple[Class, list[str]]:
        new, changes = deepcopy(old), [self._random.choice(HARMLESS + RISKY) for _ in range(self._random.randint(1, 3))]
        for change in changes:
            self._change(self._random.choice([*_classes_in(new)]), change)
        return new, changes

    def _change(self, kind: Class, change: str) -> None:
        member, name = self._random.choice(kind.members), self._name()
        if change.startswith("add"):
            kind.members.append(Member(name, "", None, generated=change == "add generated"))
        elif change == "other kind":
            kind.kind = self._random.choice(KINDS)
        elif change == "allow extra":
            kind.extra = True
        elif change == "remove":
            kind.members[kind.members.index(member)] = Member(name, "", None)
        elif change == "rename":
            member.name = name
        elif member.alias is None and kind.moved is None:
            kind.kind, former, member.name = "model", member.name, name
            aliases = {"alias": former, "alias choices": AliasChoices(name, former), "alias path": AliasPath(former)}
            member.alias = (aliases | {"other alias": "other"}).get(change)
            kind.moved = (former, name) if change == "validator" else None


def _classes_in(kind: Class) -> Any:
    yield kind
    for member in kind.members:
        if member.record:
            yield from _classes_in(member.record)


def annotation(kind: Class | None) -> Any:
    if kind is None:
        return str
    types = {member.name: _contained(member.container, annotation(member.record)) for member in kind.members}
    if kind.kind == "typed dict":
        return TypedDict("Generated", {name: NotRequired[one] for name, one in types.items()})
    defaults = {
        member.name: {"default_factory": lambda: uuid4().hex} if member.generated else {"default": None}
        for member in kind.members
    }
    if kind.kind != "model":
        fields = [(name, one | None, dataclasses.field(**defaults[name])) for name, one in types.items()]
        # Inside a model that allows extra fields, a dataclass gets them as attributes, which its usual repr omits.
        made = dataclasses.make_dataclass("Generated", fields, namespace={"__repr__": lambda self: repr(vars(self))})
        return made if kind.kind == "dataclass" else pydantic.dataclasses.dataclass(made, repr=False)

    def move(data: Any) -> Any:
        return {dict([kind.moved]).get(key, key): item for key, item in data.items()}

    return pydantic.create_model(
        "Generated",
        __config__={"extra": "allow" if kind.extra else "ignore"},
        __validators__={"move": pydantic.model_validator(mode="before")(move)} if kind.moved else {},
        **{
            member.name: (types[member.name] | None, Field(validation_alias=member.alias, **defaults[member.name]))
            for member in kind.members
        },
    )


def _contained(container: str, item: Any) -> Any:
    types = {"": item, "dict": dict[str, item], "optional": item | None, "tuple": tuple[item, ...]}
    return types.get(container, list[item])
