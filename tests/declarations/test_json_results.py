"""A result that needs no conversion skips the search for Decimals and classes. That must not change the outcome."""

from __future__ import annotations

import enum
import random
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from streammesh.declarations import signature
from streammesh.errors import PayloadError


class Color(enum.Enum):
    RED = "red"


class Paint(enum.Enum):
    RED = "red"


@dataclass
class Point:
    x: int


@dataclass
class Pixel(Point):
    pass


JSON = (None, True, 1, 2.5, "null", "ü")
OTHERS = (2**70, float("nan"), "\ud800", Decimal(3), Paint.RED, UUID(int=1), date(2026, 1, 1), Pixel(1), {1}, object())
ANNOTATIONS = (Any, int, list[float], dict[str, int], dict[str, list[Point]], list[Point], list[Color | Paint], Point)


def value(chance: random.Random, depth: int) -> Any:
    items = [value(chance, depth - 1) for _ in range(chance.randrange(3) if depth else 0)]
    scalar = chance.choice(JSON if chance.random() < 0.6 else OTHERS)
    keys = chance.choice(("ab", "ab", (1, 2)))
    return chance.choice((scalar, scalar, items, items, tuple(items), dict(zip(keys, items, strict=False))))


def outcome(annotation: Any, result: Any, *, strict: bool) -> bytes | str:
    def handler() -> Any: ...

    handler.__annotations__["return"] = annotation
    try:
        return signature.written(handler, result, strict=strict)
    except PayloadError as error:
        return repr(error)


@pytest.mark.parametrize("strict", [False, True])
def test_result_serialization_fast_path_gives_the_same_json_or_error_as_the_slow_path(
    monkeypatch: pytest.MonkeyPatch, strict: bool
) -> None:
    chance = random.Random(51)
    deep: list[Any] = []
    for _ in range(70):
        deep = [deep]
    results = [deep, [Paint.RED], [Pixel(1)], *(value(chance, 3) for _ in range(300))]
    cases = [(annotation, result) for annotation in ANNOTATIONS for result in results]
    quick = [outcome(*case, strict=strict) for case in cases]
    monkeypatch.setattr(signature, "_JSON_TYPES", frozenset())
    assert quick == [outcome(*case, strict=strict) for case in cases]
    assert {type(one) for one in quick} == {bytes, str}
