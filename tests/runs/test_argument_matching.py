"""Replay compares command arguments with the journal, and reports a difference with its location."""

from __future__ import annotations

import functools
import time
import uuid
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
import tenacity

from streammesh.errors import NonDeterminism
from streammesh.runs.engine.input_digest import MAX_INLINE_BYTES, difference, digested, given, sketched
from streammesh.runs.replay import replay
from streammesh.runs.run import Run
from streammesh.runs.workflow import Workflow
from streammesh.serialization import codec
from tests.runs.shapes import Function, Shape
from tests.runs.world import World, execute, replayed


def identity(*args: Any, **kwargs: Any) -> int:
    return 1


def giving(how: str, values: list[Any]) -> Function:
    """A workflow that takes its first word from ``values``, as if it were chance: another one in each execution."""

    async def gives(run: Run) -> Any:
        value = values.pop(0)
        match how:
            case "call":
                await run.call("echo", v=value)
            case "child":
                await run.child("kid", v=value)
            case "child by name":
                await run.child("kid", id="one", v=value)
            case "step":
                await run.step(identity, value)
            case "step by name":
                await run.step(identity, v=[value])
            case "once":
                await run.step(identity, value, at_most_once=True)
        await run.call("echo", v="after")
        return "ended"

    return gives


HOW = ["call", "child", "child by name", "step", "step by name", "once"]
PAIRS: list[tuple[Any, Any]] = [
    (1, 2),
    ("ada", "bob"),
    ("x" * 2 * MAX_INLINE_BYTES, "x" * MAX_INLINE_BYTES + "y" + "x" * MAX_INLINE_BYTES),
    ([1, 2], [2, 1]),
    ({"a": 1}, {"a": 2}),
    (1.5, 1.25),
    (None, False),
]


@pytest.mark.parametrize("how", HOW)
@pytest.mark.parametrize(("one", "other"), PAIRS, ids=lambda value: str(value)[:12])
def test_changed_payload_raises_non_determinism(how: str, one: Any, other: Any) -> None:
    world = World(Shape("gives", giving(how, [one])), ordered=True)
    assert world.run() == ("succeeded", "ended")
    assert replayed(giving(how, [one]), world.journal)[2] == ("succeeded", b'"ended"')
    for length in range(3, len(world.journal)):
        with pytest.raises(
            NonDeterminism, match=rf"the journal has .* but the code passes .*{Path(__file__).name}:\d+"
        ):
            execute(giving(how, [other]), world.journal[:length])


def test_dict_key_order_in_a_payload_does_not_cause_a_replay_mismatch() -> None:
    one = {f"key{n}": "value" * 10 for n in range(20)}
    world = World(Shape("gives", giving("call", [one])), ordered=True)
    world.run()
    assert replayed(giving("call", [dict(reversed(one.items()))]), world.journal)[2] == ("succeeded", b'"ended"')
    assert given(codec.encode(one), one) == given(codec.encode(dict(reversed(one.items()))), one)


def test_old_journal_without_digests_accepts_changed_arguments() -> None:
    for how in HOW:
        world = World(Shape("gives", giving(how, ["ada"])), ordered=True)
        world.run()
        for record in world.journal:
            for key in ("payload", "bytes", "digest"):
                record.pop(key, None)
        assert replayed(giving(how, ["bob"]), world.journal)[2] == ("succeeded", b'"ended"')


def test_replay_without_an_id_argument_accepts_a_payload_that_contains_the_run_id() -> None:
    async def says_its_id(run: Run) -> Any:
        return await run.call("echo", v=run.id)

    world = World(Shape("says", says_its_id), ordered=True)
    world.run()
    workflow = Workflow.make("says", 1, says_its_id)
    assert replay(workflow, world.journal, id="r1").ended == "succeeded"
    assert replay(workflow, world.journal).ended == "succeeded"
    with pytest.raises(NonDeterminism):
        replay(workflow, world.journal, id="r2")


async def forked(run: Run) -> Any:
    first = await run.call("echo", v=run.id)
    return [first, await run.call("echo", v=2)]


def test_forked_run_replays_although_its_copied_payloads_contain_the_original_run_id() -> None:
    """Also where the other run's id is in it."""
    shape = Shape("forked", forked)
    world = World(shape, ordered=True)
    world.run()
    assert World(shape, ordered=True).forked(world.journal, "echo.1").run() == ("succeeded", ["r1", 2])


@pytest.mark.parametrize(
    "value",
    [
        object(),
        {1, 2},
        "x" * 10_000_000,
        [{}] * 1_000_000,
        b"x" * 10,
        uuid.UUID(int=1),
        datetime(2026, 1, 1, tzinfo=UTC),
        Path("x"),
        Decimal("1.5"),
        1 << 80,
        float("nan"),
        "\ud83d",
        {1: 2},
        lambda: 1,
        [[[[[[[[[[]]]]]]]]]],
    ],
    ids=lambda value: type(value).__name__,
)
def test_digest_is_short_and_stable_for_any_step_argument(value: Any) -> None:
    sketch = sketched(len, (value,), {})
    assert sketch == sketched(len, (value,), {})
    assert all(len(digest) == 6 for digest in sketch.values())


def test_different_argument_values_have_different_digests() -> None:
    values = [
        1,
        2,
        "1",
        1.0,
        [1],
        [1, 1],
        {"a": 1},
        b"1",
        b"2",
        uuid.UUID(int=1),
        Decimal("1.5"),
        None,
        True,
        [[1]],
        "x" * 1001,
        "x" * 1002,
    ]
    assert len({str(sketched(len, (value,), {})) for value in values}) == len(values)
    # As a replay reads it: what another step returned is a list there.
    assert sketched(len, ((1, 2),), {}) == sketched(len, ([1, 2],), {})
    assert sketched(len, (), {}) == {}
    assert digested(object()) == {}


def _price(name: str) -> str:
    return name


def _cached(function: Any) -> Any:
    """A decorator with a cache, which is another one in each process."""
    cache: dict[str, str] = {}

    def inner(name: str) -> Any:
        cache[name] = name
        return function(name)

    return inner


_cached_price = _cached(_price)


async def _steps(name: str) -> dict[str, Any]:
    """A workflow's ways to hide from `run.step` what it is given."""

    def inner() -> str:
        return _price(name)

    def outer() -> str:
        return inner()

    return {
        "lambda": lambda: _price(name),
        "default": lambda given=name: _price(given),
        "partial": functools.partial(_price, name),
        "inner": inner,
        "inner of inner": outer,
        "inner of lambda": lambda: inner(),
    }


@pytest.mark.parametrize("way", ["lambda", "default", "partial", "inner", "inner of inner", "inner of lambda"])
@pytest.mark.anyio
async def test_replay_detects_a_changed_closure_value_default_or_partial_argument(way: str) -> None:
    known, same, other = [sketched((await _steps(name))[way], (), {}) for name in ("ada", "ada", "bob")]
    assert difference(known, same) == ""
    assert "uses" in difference(known, other)
    assert difference({}, other) == "", "a journal of before has nothing to compare"


@pytest.mark.anyio
async def test_step_still_matches_the_journal_if_a_captured_list_or_dict_changes() -> None:
    async def step(rates: dict[str, int], seen: list[str]) -> dict[str, str]:
        began = time.monotonic()
        return sketched(lambda: (rates, seen, _price("a"), began), (), {})

    known = await step({}, [])
    assert difference(known, await step({"eur": 7}, ["ada"])) == ""
    assert known["uses"] == "_price"


def test_replay_detects_a_lambda_step_that_calls_a_different_function() -> None:
    known = sketched(lambda: _price("a"), (), {})
    assert difference(known, sketched(lambda: _cached("a"), (), {}))
    # A release may add something, or leave something out.
    assert difference(known, sketched(lambda: _price(str("a")), (), {})) == ""  # noqa: UP018
    assert sketched(_price, (), {}) == {} == sketched(_cached_price, (), {}), "a cache differs from process to process"


def test_step_arguments_that_are_different_enum_members_do_not_match() -> None:
    one, other = uuid.SafeUUID.safe, uuid.SafeUUID.unsafe
    known = sketched(identity, (one,), {})
    assert (difference(known, sketched(identity, (one,), {})), "uses" in known) == ("", True)
    assert difference(known, sketched(identity, (other,), {}))
    # An earlier journal.
    assert not difference({"digest": known["digest"]}, known)


async def inner_functions(name: str) -> list[Any]:
    def by_default(name: str = name) -> str:
        return name

    @tenacity.retry
    def decorated() -> str:
        return name

    return [by_default, decorated]


@pytest.mark.parametrize("which", [0, 1])
def test_replay_detects_a_changed_default_of_an_inner_or_decorated_function(which: int) -> None:
    def record(name: str) -> dict[str, str]:
        with pytest.raises(StopIteration) as made:
            inner_functions(name).send(None)
        return sketched(made.value.value[which], (), {})

    assert not difference(record("ada"), record("ada"))
    assert difference(record("ada"), record("bob"))


def test_digests_of_nested_arguments_match_earlier_releases() -> None:
    values = [
        {"a": "it's"},
        {"b": ['say "hi"', {"c": "\\ é\n", "d": 1.5}], 1: None},
        [{1: 2}, {"'": '"'}, 2**60, "x" * 1001, (b"z",)],
    ]
    assert [sketched(len, (value,), {})["digest"] for value in values] == ["bac00a", "acf0a3", "a17d9a"]
    assert sketched(len, tuple(values), {"k": values}) == {"digest": "deed4a"}
