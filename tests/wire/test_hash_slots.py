"""Hash slots match Redis Cluster, and a mesh's shards spread evenly over the primaries."""

from __future__ import annotations

import pytest

from streammesh.wire.hash_slots import SLOTS, shard_tags, slot_of


@pytest.mark.parametrize(
    ("key", "slot"),
    [
        ("foo", 12182),
        ("123456789", 0x31C3),  # the specification's own example
        ("{user1000}.following", slot_of("user1000")),
        ("foo{}{bar}", 8363),
        ("foo{{bar}}zap", slot_of("{bar")),
        ("foo{bar}{zap}", slot_of("bar")),
    ],
)
def test_slot_is_computed_from_the_hash_tag(key: str, slot: int) -> None:
    assert slot_of(key) == slot


@pytest.mark.parametrize("primaries", [2, 3, 4, 6, 12])
def test_every_primary_has_the_same_number_of_shards(primaries: int) -> None:
    for number in range(200):
        held = [0] * primaries
        for tag in shard_tags(f"mesh-{number}", 12):
            held[slot_of(tag) * primaries // SLOTS] += 1
        assert set(held) == {12 // primaries}, number


def test_shard_hash_tags_are_stable_and_start_with_the_namespace() -> None:
    assert shard_tags("mesh", 1) == ("mesh",)
    assert shard_tags("mesh", 6) == ("mesh", "mesh/1", "mesh/2d", "mesh/3b", "mesh/4b", "mesh/5ab")
