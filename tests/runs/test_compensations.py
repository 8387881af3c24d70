"""A compensation runs once, whatever the size of the collection that holds its object."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from streammesh.errors import StepFailed
from streammesh.runs.replay import read, replay
from streammesh.runs.run import Run
from streammesh.runs.step_arguments import named_objects
from tests.runs.corpus import workflows as released
from tests.runs.shapes import Function, Shape
from tests.runs.world import World, replayed

REFUNDS: list[str] = []


class Gateway:
    def refund(self, payment: str) -> None:
        REFUNDS.append(payment)


class Cart:
    emptied = False

    def refund(self, payment: str) -> None:
        self.emptied = True


class Services:
    def __init__(self) -> None:
        self.by_name: dict[Any, Gateway] = {}


BY_KEY: dict[int, Gateway] = {}
IN_ORDER: list[Gateway] = []
SERVICES = Services()


@cache
def cached(key: int) -> Gateway:
    return Gateway()


def fill(size: int) -> None:
    for collection in (BY_KEY, IN_ORDER, SERVICES.by_name):
        collection.clear()
    cached.cache_clear()
    for key in range(size):
        BY_KEY[key] = Gateway()
        IN_ORDER.append(Gateway())
        SERVICES.by_name[key or "payments"] = Gateway()
        cached(key)


@pytest.fixture(autouse=True)
def clean() -> Iterator[None]:
    yield
    fill(0)
    REFUNDS.clear()


async def refunds(run: Run) -> bool:
    cart = Cart()
    with contextlib.suppress(StepFailed):
        async with run.saga() as saga:
            saga.undo(BY_KEY[0].refund, "dict")
            # The same name and arguments as the step above, but the object belongs to the run.
            saga.undo(cart.refund, "dict")
            saga.undo(IN_ORDER[0].refund, "list")
            saga.undo(cached(0).refund, "cache")
            saga.undo(SERVICES.by_name["payments"].refund, "named")
            await run.call("refuse")
    await run.call("echo", v=cart.emptied)
    return cart.emptied


def record(workflow: Function) -> list[dict[str, Any]]:
    world = World(Shape("refunds", workflow), ordered=True)
    assert world.run() == ("succeeded", True)
    return world.journal


@pytest.mark.parametrize(("recorded", "replayed_with"), [(1_001, 1_001), (1_000, 1_001), (1_001, 1_000), (5_000, 1)])
def test_compensation_on_an_object_in_a_global_collection_runs_once_even_if_the_collection_resizes(
    recorded: int, replayed_with: int
) -> None:
    fill(recorded)
    journal = record(refunds)
    fill(replayed_with)
    for length in range(1, len(journal)):
        replayed(refunds, journal[:length])
    assert replayed(refunds, journal) == ([], [], ("succeeded", b"true"))
    assert REFUNDS == ["named", "cache", "list", "dict"]


async def refunds_through_any_gateway(run: Run) -> bool:
    with contextlib.suppress(StepFailed):
        async with run.saga() as saga:
            saga.undo(BY_KEY.get(0, Gateway()).refund, "p1")
            await run.call("refuse")
    return await run.call("echo", v=True)


def test_journaled_compensation_replays_after_its_object_is_removed_from_a_global_collection() -> None:
    fill(1)
    journal = record(refunds_through_any_gateway)
    fill(0)
    assert replayed(refunds_through_any_gateway, journal) == ([], [], ("succeeded", b"true"))
    assert REFUNDS == ["p1"]


def test_compensation_runs_once_even_if_the_scan_of_global_variables_reaches_its_object_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(named_objects, "MAX_OBJECTS", 1)
    replayed(refunds_through_any_gateway, record(refunds_through_any_gateway))
    assert REFUNDS == ["p1"]


def test_saga_parked_by_release_0_2_still_replays_after_a_global_dict_that_it_uses_has_shrunk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(released, "MANY_GATEWAYS", {7: released.Gateway()})
    journal = read(Path(released.__file__).with_name("53baeb4f") / "saga-large-dict.waiting.jsonl")
    result = replay(released.agent.workflows["saga-large-dict"], journal, id="saga-large-dict", rested="1 1")
    assert result.asks == ("unpatched/undo 0/0",)
