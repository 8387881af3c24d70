"""The shell patterns that choose the capabilities and workflows of a worker pool."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Self


def matching(names: Collection[str], *patterns: str) -> set[str]:
    return {name for name in names for pattern in patterns if fnmatchcase(name, pattern)}


@dataclass(frozen=True, slots=True)
class NamePatterns:
    """The patterns of ``only`` and ``except``. It is false if there are none."""

    only: tuple[str, ...] = ()
    excepted: tuple[str, ...] = ()

    @classmethod
    def parse(cls, only: Iterable[str], excepted: Iterable[str]) -> Self:
        """Read the values of the two options. Each value may list several patterns, separated by commas."""
        return cls(
            *(tuple(part.strip() for value in values for part in value.split(",")) for values in (only, excepted))
        )

    def __bool__(self) -> bool:
        return bool(self.only or self.excepted)

    def select(self, names: Collection[str]) -> set[str]:
        """Return those of ``names`` that the pool serves."""
        return matching(names, *self.only or "*") - matching(names, *self.excepted)
