"""Objects of subclasses of the types of JSON are written with all that they hold."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

import pytest

from streammesh.wire import codec


def test_an_ordered_dict_keeps_its_order() -> None:
    recent = OrderedDict(a=1, b=2)
    recent.move_to_end("a")
    assert codec.encode([recent]) == b'[{"b":2,"a":1}]'


@pytest.mark.parametrize("value", [{"a": [1]}, [1], "text", 7])
def test_the_methods_of_a_subclass_are_not_asked(value: Any) -> None:
    odd = type("Odd", (type(value),), dict.fromkeys(("items", "copy", "__iter__", "__str__", "__int__")))
    assert codec.decode(codec.encode(odd(value))) == value
