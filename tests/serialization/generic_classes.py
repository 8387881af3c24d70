"""Generic classes that the tests use with different type arguments."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from typing import Generic, NamedTuple, NotRequired, TypedDict, TypeVar
from uuid import UUID

Item = TypeVar("Item")
Other = TypeVar("Other")


@dataclass
class Page(Generic[Item]):
    items: list[Item]
    next: Page[Item] | None = None


@dataclass
class Ids(Page[UUID]):
    """A generic class with its type argument fixed."""


@dataclass
class Pair(Generic[Item, Other]):
    first: Item
    second: Other


@dataclass
class Turned(Pair[Other, Item], Generic[Item, Other]):
    """Uses the same type variables in a different order."""


class Cell(NamedTuple, Generic[Item]):
    value: Item


class Row(TypedDict, Generic[Item]):
    cells: list[Item]


class Dates(Row[date]):
    of: str


class Dated(TypedDict):
    """Its annotations use names that the modules of its subclasses do not import."""

    day: NotRequired[date]
