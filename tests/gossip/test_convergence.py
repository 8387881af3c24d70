"""The rounds and bytes needed to converge stay within bounds that depend on the number of participants."""

from __future__ import annotations

from collections.abc import Callable
from math import ceil, log2

import pytest

from tests.gossip.network import Network, settled

pytestmark = pytest.mark.slow

Figure = Callable[[str, object], None]


def bound(n: int, loss: float) -> int:
    return ceil(1.5 * log2(n)) + 4 if loss else ceil(log2(n)) + 2


def rounds_until_known(network: Network, limit: int) -> int:
    n = len(network.names)
    network.nodes["a.0"].set("status", "new")
    return network.rounds(limit + 1, lambda: network.knows("a.0", "status", "new") == n)


@pytest.mark.parametrize("loss", [0.0, 0.2], ids=["lossless", "loss"])
@pytest.mark.parametrize(
    ("n", "seeds"),
    [
        (50, 100),
        pytest.param(200, 100, marks=pytest.mark.timeout(900)),
        pytest.param(500, 30, marks=pytest.mark.timeout(900)),
    ],
)
def test_change_reaches_every_node_within_the_expected_number_of_gossip_rounds(
    n: int, seeds: int, loss: float, record_property: Figure
) -> None:
    taken = []
    for seed in range(seeds):
        network = settled(n, seed, loss=loss, checked=False)
        assert len(network.nodes) == n
        taken.append(rounds_until_known(network, bound(n, loss)))
    record_property("rounds", f"median {sorted(taken)[seeds // 2]}, most {max(taken)}, bound {bound(n, loss)}")
    assert max(taken) <= bound(n, loss), taken


@pytest.mark.parametrize(
    ("n", "seeds"),
    [(50, 20), (200, 10), (500, 5)],
)
def test_partitioned_halves_converge_after_healing(n: int, seeds: int) -> None:
    for seed in range(seeds):
        network = settled(n, seed, checked=False)
        network.cut(network.names[: n // 2])
        network.nodes["a.0"].set("side", "left")
        network.nodes[f"a.{n - 1}"].set("side", "right")
        network.rounds(50)
        assert network.knows("a.0", "side", "left") == network.knows(f"a.{n - 1}", "side", "right") == n // 2
        network.cut([])
        taken = network.rounds(bound(n, 0) + 4, network.converged)
        assert taken <= bound(n, 0) + 3, f"seed {seed}: {taken} rounds"
        network.check_views()


@pytest.mark.parametrize("n", [50, 200])
def test_gossip_traffic_stays_within_its_byte_budget(n: int, record_property: Figure) -> None:
    network = settled(n, 1, checked=False)
    network.rounds(10)
    begun = sum(node.counters.begun for node in network.nodes.values())
    equal = sum(node.counters.equal for node in network.nodes.values())
    record_property("at rest", f"{equal / begun:.1%} end at the hash, {network.sent / begun:.0f} B each")
    assert equal >= 0.95 * begun
    assert network.sent <= 600 * begun
    before = network.sent
    rounds_until_known(network, bound(n, 0))
    assert network.converged()
    record_property("one changed key", f"{(network.sent - before) / n:.0f} B for each participant")
    assert network.sent - before <= 4096 * n


def test_frames_never_exceed_the_size_cap() -> None:
    network = Network(60, 3, frame=4096)
    for number, node in enumerate(network.nodes.values()):
        for key in range(10):
            node.set(f"key-{key}", f"{number} " * 20)
    network.rounds(60, network.converged)
    assert network.converged()
    network.check_views()
    assert 2048 < network.largest <= 4096
