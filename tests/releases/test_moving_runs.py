"""Endless runs of the previous release move to version 2."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases import moving_runs
from tests.support.seeds import SEED

pytestmark = pytest.mark.full


@pytest.mark.costly
async def test_endless_runs_move_to_version_2_under_signals_and_kills(tmp_path: Path) -> None:
    counts = await moving_runs.run(tmp_path, seed=SEED, runs=10, kills=1)
    assert (counts["signals"], counts["kills"]) == (120, {"agent": 1})
