"""A bulk enqueue gives every payload its own well-formed ID."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from streammesh.tasks.payload_batches import batches
from streammesh.wire.keys import Keys
from streammesh.wire.names import new_id


class Miscounted:
    """Payloads whose length is wrong, like that of a progress bar with an estimated total."""

    def __init__(self, count: int) -> None:
        self._count = count

    def __len__(self) -> int:
        return 2

    def __iter__(self) -> Iterator[dict[str, int]]:
        return ({"n": n} for n in range(self._count))


@pytest.mark.parametrize("count", [0, 1, 3, 1000, 1001, 2500])
@pytest.mark.parametrize("kind", [list, iter, None])
def test_ids_are_distinct_and_sort_by_creation_time(count: int, kind) -> None:
    payloads = kind([{"n": n} for n in range(count)]) if kind else Miscounted(count)
    before = new_id()
    ids = [id for batch in batches(payloads, None, new_id, {}) for id, _ in batch]
    assert len(set(ids)) == len(ids) == count
    assert all(re.fullmatch("[0-9a-f]{23}", id) for id in ids)
    times = [id[:11] for id in (before, *ids, new_id())]
    assert times == sorted(times)


def test_ids_of_tasks_with_limits_stay_in_the_first_shard() -> None:
    keys = Keys("mesh", 4)
    assert {keys.shard_of(id) for batch in batches([{}] * 50, None, keys.new_id, {}) for id, _ in batch} == {0}
