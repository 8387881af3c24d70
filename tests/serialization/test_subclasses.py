"""Instances of subclasses of JSON types are serialized as their own methods present them, without losing data."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

import pytest
from django.forms.utils import ErrorList
from django.utils.datastructures import MultiValueDict
from werkzeug.datastructures import MultiDict

from streammesh.errors import InvalidPayload
from streammesh.serialization import codec


def test_an_ordered_dict_keeps_its_order() -> None:
    recent = OrderedDict(a=1, b=2)
    recent.move_to_end("a")
    assert codec.encode([recent]) == b'[{"b":2,"a":1}]'


@pytest.mark.parametrize("value", [{"a": [1]}, [1], "text", 7])
def test_subclass_whose_methods_raise_is_serialized_from_its_stored_data(value: Any) -> None:
    odd = type("Odd", (type(value),), dict.fromkeys(("items", "copy", "__iter__", "__str__", "__int__")))
    assert codec.decode(codec.encode(odd(value))) == value


@pytest.mark.parametrize("form", [MultiDict, MultiValueDict])
@pytest.mark.parametrize("key", ["form", 1])
def test_multidict_with_several_values_for_a_key_raises_invalid_payload(form: Any, key: Any) -> None:
    assert codec.decode(codec.encode({key: form({"name": ["Ada"]})})) == {str(key): {"name": "Ada"}}
    with pytest.raises(InvalidPayload, match="several values for one key"):
        codec.encode({key: form({"name": ["Ada", "Bob"]})})


def test_django_error_list_is_serialized_as_a_list_of_messages() -> None:
    errors = ErrorList(["no address"], renderer=object())
    assert codec.encode({"email": errors}) == b'{"email":["no address"]}'
