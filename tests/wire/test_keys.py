"""Keys never collide, even if a run, vote, auction, task and child all have the same ID."""

from __future__ import annotations

from itertools import product

import pytest

from streammesh import Mesh
from streammesh.errors import InvalidName, MeshMismatch
from streammesh.runs.child_ids import child_id
from streammesh.wire import keys
from streammesh.wire.keys import Keys
from streammesh.wire.names import check_id, check_name, check_run_id, known_id, raw_tag

WORDS = (
    "a",
    "a:journal",
    "a:large",
    "a:ballots",
    "a:bids",
    "a:audit",
    "a:work",
    "journal",
    "0",
    "g1",
    "a:0",
    "a.0",
    "x.0",
    "work",
    "agents",
)
KINDS = ("task", "run", "journal", "large", "vote", "ballots", "vote_audit", "auction", "bids", "auction_audit")


def test_different_kinds_of_object_never_share_a_key() -> None:
    keys = Keys("mesh")
    spelled = [getattr(keys, kind)(word) for kind, word in product(KINDS, WORDS)]
    assert len(set(spelled)) == len(spelled)


@pytest.mark.full
def test_user_and_generated_ids_never_collide() -> None:
    """Given ids, children by name, children and tasks by path, of runs and of such children, in several lives."""
    runs = [*WORDS, *(f"{run}/{name}" for run, name in product(WORDS, WORDS))]
    runs += [
        child_id(run, path, life, generation)
        for run, path, life, generation in product(WORDS, ("x.0", "0:x.0"), ("t1", "t2"), (0, 1))
    ]
    made = [
        child_id(run, path, life, generation)
        for run, path, life, generation in product(runs, ("y.0", "0:y.0", "0.0:x.0"), ("t1", "t3"), (0, 1))
    ]
    named = [f"{run}/{name}" for run, name in product(runs, ("b", "t1", "x.0"))]
    works = [f"{auction}/work" for auction in (*WORDS, *made)]
    schedules = [f"{name}~20261128T000000Z" for name in ("a", "r1f2e")]
    raw = [raw_tag("{mesh}:tasks:x", 0) + "~1-0"]
    tasks = [*WORDS, *made, *works, *schedules, *raw]
    assert len(set(tasks)) == len(tasks)
    others = [*WORDS, *made, *schedules, *raw, *named]
    assert len(set(others)) == len(others)
    for id in {*tasks, *others} - set(WORDS):
        known_id(id)
        for check in (check_id, check_run_id):
            with pytest.raises(InvalidName, match=r"invalid (run )?id"):
                check(id)


@pytest.mark.parametrize("shards", [1, 3, 12])
def test_hash_tag_of_a_shard_cannot_be_used_as_the_namespace_of_another_mesh(shards: int) -> None:
    for shard in range(1, shards):
        tag = Keys("shop", shards).prefix(shard)[1:-2]
        with pytest.raises(InvalidName):
            check_name(tag)


def test_ids_created_by_a_run_map_to_the_shard_of_the_run() -> None:
    keys = Keys("mesh", 7)
    for word in WORDS:
        home = keys.shard_of(word)
        for made in (
            f"{word}~t1/x.0",
            f"{word}/kid",
            f"{word}/kid~t1/x.0",
            child_id(f"{word}/kid", "x" * 120, "t1"),
            f"{word}~t1/x.0/work",
        ):
            assert keys.shard_of(made) == home, made
    for shard in range(7):
        raw = raw_tag("{mesh}:tasks:x", shard) + "~5-1"
        assert {keys.shard_of(f"{raw}{end}") for end in ("", "~t1/x.0", "/kid")} == {shard}


def test_ids_appear_only_at_the_end_of_documented_redis_key_patterns() -> None:
    for line in (keys.__doc__ or "").splitlines():
        if line.strip().startswith("{mesh}:"):
            key = line.split()[0]
            # Names of capabilities, topics and workflows hold no colon.
            assert not any(
                f"<{id}>:" in key for id in ("id", "run", "vote", "auction", "agent", "flow", "client", "message")
            ), key


@pytest.mark.parametrize(("layout", "cure"), [("9", "upgrade"), ("x", "another namespace")])
async def test_mesh_with_another_key_layout_raises_mesh_mismatch(
    url: str, namespace: str, layout: str, cure: str
) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await mesh.store.command("HSET", mesh.keys.meta, "layout", layout)
    with pytest.raises(MeshMismatch, match=f"layout '{layout}'.*{cure}"):
        async with Mesh.connect(url, namespace=namespace):
            raise AssertionError("it opened")
