"""Open runs of release 0.3 still replay. Never record these journals again."""

from pathlib import Path

import pytest

from streammesh.testing import assert_replays

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("dropped_runs")]


@pytest.mark.costly
def test_open_runs_of_0_3_keep_the_behavior_that_they_have_recorded():
    from tests.integrations.open_runs_of_0_3 import CASES, worker

    for case in CASES:
        assert_replays(worker, Path(__file__).with_name("journals") / "0.3" / f"{case}.jsonl", id=case)
