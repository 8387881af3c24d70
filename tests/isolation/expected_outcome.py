"""The decorator with which a handler case declares the expected outcome of its task."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from streammesh.errors import MeshError, TaskDead

__all__ = ["DEEDS", "Deed", "dead", "deed"]


@dataclass(frozen=True)
class Deed:
    """A function, its payload, and what becomes of its task."""

    function: Callable[..., Any]
    becomes: Any
    payload: dict[str, Any]
    says: str
    options: dict[str, Any]

    @property
    def name(self) -> str:
        return self.function.__name__.replace("_", "-")


DEEDS: list[Deed] = []


def deed(becomes: Any, *, says: str = "", payload: dict[str, Any] | None = None, **options: Any) -> Any:
    """A function whose task ends as ``becomes``: the result, or (class of error, pattern of its text)."""

    def declare(function: Any) -> Any:
        DEEDS.append(Deed(function, becomes, payload or {}, says, options))
        return function

    return declare


def dead(said: str) -> tuple[type[MeshError], str]:
    return TaskDead, said
