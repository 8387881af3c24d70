"""Recursive unions are deserialized in time proportional to the size of the tree."""

from __future__ import annotations

from dataclasses import dataclass
from functools import reduce
from typing import Any, Literal

import pytest

from streammesh.serialization import codec
from streammesh.serialization.value_builders import shape_of
from streammesh.serialization.value_errors import ValueMismatch


@dataclass
class And:
    left: And | Or | str
    right: And | Or | str
    kind: Literal["and"] = "and"


@dataclass
class Or:
    left: And | Or | str
    right: And | Or | str
    kind: Literal["or"] = "or"


def built(tree: Any) -> Any:
    shape = shape_of(And | Or | str)
    assert shape is not None
    return shape.build(codec.decode(codec.encode(tree)))


def chain(deepest: Any) -> Any:
    return reduce(Or, "x" * 50, deepest)


def test_deep_recursive_union_is_deserialized() -> None:
    assert built(chain(And("a", "b"))) == chain(And("a", "b"))


def test_deep_tree_with_an_invalid_leaf_raises_a_short_error() -> None:
    with pytest.raises(ValueMismatch, match="no member of the union: And") as refused:
        built(chain(7))
    assert len(str(refused.value)) < 2000
