"""Payload keys keep their order, even if the same payload is submitted again in a different order."""

from __future__ import annotations

from collections import OrderedDict
from decimal import Decimal
from typing import Any, TypeVar, get_origin

import pytest

from streammesh import Agent, Mesh
from streammesh.serialization.value_builders import shape_of
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

COLUMNS, SORTED = {"by": {"z": 1, "a": 2}}, {"by": {"a": 2, "z": 1}}


def sorting(seen: list[list[str]]) -> Agent:
    agent = Agent("sorter")

    @agent.capability("sort")
    async def sort(by: dict[str, int]) -> None:
        seen.append([*by])

    return agent


async def test_auction_preserves_payload_key_order(mesh: Mesh, serve: Serve) -> None:
    seen: list[list[str]] = []
    await serve(sorting(seen))
    for payload in (COLUMNS, SORTED):
        await (await mesh.auction("sort", payload, id="a-1")).result(10)
    assert seen == [["z", "a"]]


@pytest.mark.leaves_work
async def test_schedule_preserves_payload_key_order(mesh: Mesh, serve: Serve) -> None:
    seen: list[list[str]] = []
    await serve(sorting(seen))
    await mesh.schedule("hourly", task="sort", input=SORTED, every=3600)
    schedule = await mesh.schedule("hourly", task="sort", input=COLUMNS, every=3600)
    assert await mesh.store.command("HGET", mesh.keys.schedule("hourly"), "revision") == "1"
    await schedule.run_now()
    assert await eventually(lambda: seen) == [["z", "a"]]


_Item = TypeVar("_Item")


class Prices(OrderedDict[int, Decimal]): ...


class ById(OrderedDict[int, _Item]): ...


class Cheap(Prices): ...


@pytest.mark.parametrize("kind", [OrderedDict[int, Decimal], Prices, Cheap, ById[Decimal]])
def test_ordered_dict_keys_and_values_are_deserialized(kind: Any) -> None:
    shape = shape_of(kind)
    assert shape is not None
    built = shape.build({"7": "1.5", "2": "3"})
    assert type(built) is (get_origin(kind) or kind)
    assert [*built.items()] == [(7, Decimal("1.5")), (2, Decimal(3))]
