"""A small run of `tests.chaos.full`."""

from pathlib import Path

import pytest

from tests.chaos import full
from tests.support import seeds


@pytest.mark.costly
@pytest.mark.full
async def test_accepted_work_finishes_within_the_headroom_while_producers_never_slow_down(tmp_path: Path) -> None:
    report = await full.run(
        tmp_path, "valkey", 6, seed=seeds.SEED, size=128_000, agents=1, rounds=1.1, kills=1, shards=1
    )
    assert report.problems() == []
    assert report.kills == 1
