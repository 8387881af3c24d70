"""The order in which an agent reads its streams."""

from __future__ import annotations

import pytest

from streammesh.agent.claiming import streams
from streammesh.agent.claiming.streams import MAX_CACHED_NAMES, PRIORITY_ROTATION, ReadOrder, RunStreams, TaskStreams
from streammesh.wire.keys import Keys

MANY = [f"c{number}" for number in range(2 * MAX_CACHED_NAMES)]


@pytest.mark.parametrize("names", [["a"], ["a", "b", "c"], MANY], ids=len)
def test_claim_order_rotates_so_that_no_capability_starves(names: list[str]) -> None:
    lanes = TaskStreams(Keys("mesh"), "reader.1", names)
    lanes.add(0, "high")
    size = len(names) * len(PRIORITY_ROTATION)
    orders = [lanes.order(0) for _ in range(2 * size)]
    assert orders[:size] == orders[size:]
    assert [order.capabilities[1] for order in orders[: size : len(PRIORITY_ROTATION)]] == names
    for order in orders:
        assert sorted(order.capabilities) == sorted(["", *names, *names])
        assert len(order.about) == 2 * len(order.streams) == 2 * len(set(order.streams))
        assert order.about[::2] == order.capabilities


def test_queue_polling_order_is_computed_on_demand_instead_of_at_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    """All orders of a round are as many names as the square of the capabilities: nobody waits for them."""
    made = 0

    def counted(*fields: tuple[str, ...]) -> ReadOrder:
        nonlocal made
        made += 1
        return ReadOrder(*fields)

    monkeypatch.setattr(streams, "ReadOrder", counted)
    names = [f"c{number}" for number in range(1000)]
    for lanes in (TaskStreams(Keys("mesh"), "reader.1", names), RunStreams(Keys("mesh"), "client", names)):
        made = 0
        assert len([lanes.order(0) for _ in range(3)]) == made == 3
