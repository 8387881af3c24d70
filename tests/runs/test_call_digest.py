"""The digest of a call proves equality or difference, and admits it when it can prove neither."""

from __future__ import annotations

import itertools
import subprocess
import sys
import threading
from collections import OrderedDict
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple
from uuid import UUID, uuid4

import numpy as np
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from streammesh.runs.engine import call_digest
from streammesh.runs.engine.call_digest import Match, StepDigests, compare, library_digest, payload_digest
from streammesh.runs.engine.input_digest import sketched
from streammesh.runtime.argument_copies import Tables


@dataclass
class Payee:
    name: str


@dataclass
class Payer:
    name: str


class Account(pydantic.BaseModel, extra="allow"):
    number: int
    token: pydantic.SecretStr = pydantic.SecretStr("")


class Color(Enum):
    RED = 1


class Size(Enum):
    SMALL = 1


class Deposit(NamedTuple):
    cents: int


class Plain:
    def __init__(self, name):
        self.name = name

    def pay(self):
        pass


class Slotted:
    __slots__ = ("name",)

    def __init__(self, name):
        self.name = name


def pay(*args, **kwargs):
    pass


def digest(function, *args, shared=None, **kwargs):
    names = shared or {}
    return StepDigests(Tables()).of(function, args, kwargs, names, lambda value: names[id(value)])


def distinct_values():
    deep = "a"
    for _ in range(30):
        deep = [deep]
    cycle = []
    cycle.append(cycle)
    return [
        *(None, True, 1, 1.0, "1", b"1", 10**5000, float("nan"), float("inf"), "\ud800", deep, cycle),
        *([1], (1,), {1}, [True], [None], [float("nan")], [float("inf")], {"1": 1}, {1: 1}, OrderedDict(a=1)),
        *([*range(100), 1], [*range(100), 2], "x" * 5000 + "a" + "x" * 5000, "x" * 5000 + "b" + "x" * 5000),
        *({**dict.fromkeys(map(str, range(100))), "last": value} for value in (1, 2)),
        *(Payee("a"), Payee("b"), Payer("a"), [Payee("a")], {"name": "a"}, Deposit(1), Color.RED, Size.SMALL),
        *([Color.RED], [Size.SMALL], Account(number=1), Account(number=2), Account(number=1, note="x")),
        *(Account(number=1, token="a"), Account(number=1, token="b"), Plain("a"), Plain("b"), Slotted("a")),
        *(Slotted("b"), UUID(int=1), str(UUID(int=1)), Decimal(1), date(2026, 1, 1), Path("/a/x"), Path("/b/x")),
        *(datetime(2026, 1, 1, tzinfo=UTC), np.arange(3), np.arange(4), ValueError("a"), ValueError("b"), Payee, pay),
    ]


def test_different_arguments_never_compare_as_equal():
    digests = [digest(pay, value) for value in distinct_values()]
    same = [
        (first, second)
        for (first, one), (second, other) in itertools.combinations(enumerate(digests), 2)
        if compare(one, other) is not Match.DIFFERENT
    ]
    assert same == []


def test_equal_arguments_built_separately_have_matching_digests():
    for number, (one, other) in enumerate(zip(distinct_values(), distinct_values(), strict=True)):
        assert compare(digest(pay, one), digest(pay, other)) is Match.EQUAL, number


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=2), inner, max_size=3),
    max_leaves=6,
)


def canonical(value):
    if isinstance(value, dict):
        return "dict", sorted((key, repr(canonical(item))) for key, item in value.items())
    return [*map(canonical, value)] if isinstance(value, list) else repr(value)


@given(JSON, JSON)
def test_json_values_have_the_same_digest_only_if_they_are_equal(one, other):
    expected = Match.EQUAL if canonical(one) == canonical(other) else Match.DIFFERENT
    assert compare(digest(pay, one), digest(pay, other)) is expected


def test_the_digest_is_the_same_in_every_process_and_release():
    """Digests are stored data. Sets of strings have another order in each process."""
    code = (
        f"from {__name__} import *; print(digest(len, {{*'abcdef'}}, Payee('a'), {{'b': [1.5], 'a': 2}}, n=1)['args'])"
    )
    printed = {
        subprocess.check_output(
            [sys.executable, "-c", code], env={"PYTHONHASHSEED": seed, "PYTHONPATH": ":".join(sys.path)}, text=True
        )
        for seed in "12"
    }
    assert printed == {"2lNiVGH5BhMEV5ovqbLcRp cWrt30oSttY\n"}


@given(st.lists(st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=300), max_size=3))
def test_the_fast_path_for_scalars_gives_the_same_digest(args):
    fast = digest(pay, *args)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(call_digest, "_is_top_level", lambda function: False)
        assert digest(pay, *args) == fast


def test_digest_includes_closure_values_bound_objects_and_lambda_bodies():
    def capturing(payee):
        return lambda: pay(payee)

    calls = [
        *(capturing(Payee("a")), capturing(Payee("b")), lambda: pay("done"), lambda: pay("failed")),
        *(Plain("a").pay, Plain("b").pay, partial(pay, Payee("a")), partial(pay, Payee("b")), "a".upper, "b".upper),
    ]
    assert len({digest(call)["args"].split()[0] for call in calls}) == len(calls)
    assert compare(digest(capturing(Payee("a"))), digest(capturing(Payee("a")))) is Match.EQUAL


def test_digest_comparison_is_inconclusive_for_lambdas_that_differ_only_in_bytecode():
    one, other = 1, 2
    assert compare(digest(lambda: pay(one, other)), digest(lambda: pay(other, one))) is Match.UNKNOWN


def test_digest_of_a_shared_client_object_depends_on_its_variable_name_and_not_on_its_state():
    client, other = Plain("idle"), Plain("idle")
    names = {id(client): "primary", id(other): "backup"}
    before = digest(client.pay, shared=names)
    assert compare(before, digest(other.pay, shared=names)) is Match.DIFFERENT
    client.name = "busy"
    assert compare(before, digest(client.pay, shared=names)) is Match.EQUAL
    unnamed = digest(client.pay, shared={id(client): ""})
    assert compare(unnamed, unnamed) is Match.UNKNOWN


@pytest.mark.parametrize(
    "value", [threading.Lock(), Plain(threading.Lock()), iter([1])], ids=["lock", "client", "iterator"]
)
def test_opaque_argument_such_as_a_lock_or_iterator_never_compares_as_equal(value):
    assert compare(digest(pay, value, 1), digest(pay, value, 1)) is Match.UNKNOWN
    assert compare(digest(pay, value, 1), digest(pay, value, 2)) is Match.DIFFERENT


def test_digest_comparison_is_inconclusive_if_only_a_default_or_default_factory_field_differs():
    extended = make_dataclass("Payee", [("name", str), ("bank", str, field(default="none"))])
    stamped = make_dataclass("Payee", [("name", str), ("id", UUID, field(default_factory=uuid4))])
    assert compare(digest(pay, Payee("a")), digest(pay, extended("a"))) is Match.UNKNOWN
    assert compare(digest(pay, stamped("a")), digest(pay, stamped("a"))) is Match.UNKNOWN
    assert compare(digest(pay, stamped("a")), digest(pay, stamped("b"))) is Match.DIFFERENT
    old, new = (payload_digest({"payee": payee}) for payee in (Payee("a"), extended("a")))
    assert compare(old, new) is Match.UNKNOWN


def test_library_step_without_a_fingerprint_needs_a_retry_key_for_its_digest_to_match():
    blank, described = library_digest(None, ""), library_digest(None, "prompt")
    assert (compare(blank, blank), compare(described, described)) == (Match.UNKNOWN, Match.EQUAL)


def test_call_from_an_earlier_release_compares_as_equal_only_if_its_payload_is_identical():
    now = {"payload": {"n": 1}, "digest": "abc123", **payload_digest({"n": 1})}
    assert compare({"payload": {"n": 1}}, now) is Match.EQUAL
    assert compare({"payload": {"n": 2}}, now) is Match.DIFFERENT
    assert compare({"payload": {"n": True}}, now) is Match.UNKNOWN
    assert compare({"digest": "abc123"}, now) is Match.UNKNOWN
    assert compare({"payload": {"n": 1}}, now | payload_digest({"n": 1}, to="other")) is Match.UNKNOWN


def test_large_list_shared_by_steps_is_digested_only_once(monkeypatch):
    tables, table, reads = Tables(), [Payee(str(number)) for number in range(100)], []
    tables.keep(table, {id(table): (table, table)})
    digests = StepDigests(tables)
    first = digests.of(pay, (table, 1), {}, (), str)
    monkeypatch.setattr(call_digest, "fields_of", reads.append)
    assert digests.of(pay, (table, 1), {}, (), str) == first
    assert reads == []
    monkeypatch.undo()
    assert digest(pay, table, 1) == first


def test_stored_digests_of_nested_values_do_not_change():
    """These values reach each level of the check for plain JSON, and both characters that base64 has to replace."""
    nested = [0]
    for _ in range(18):
        nested.append([nested[-1]] if len(nested) % 2 else {"a": nested[-1], "b": 1.5})
    values = [*nested, *range(-40, 40), [], {}, {"a": [None, 1.5], "b": (1,)}, 2**53, -(2**53), "\ud800", Color.RED]
    calls = [*((value,) for value in values), tuple(values[20:30])]
    text = repr([(digest(len, *args), sketched(len, args, {})) for args in calls])
    assert sha256(text.encode()).hexdigest()[:16] == "9a72e9e40f606207"
