"""One seed decides every random choice of the tests, so the same tree runs the same tests.

The seed is in tests/seed.txt. STREAMMESH_TEST_SEED overrides it. ops/release and ops/soak use it for new cases.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

VARIABLE = "STREAMMESH_TEST_SEED"
SEED = int(os.environ.get(VARIABLE) or (Path(__file__).parents[1] / "seed.txt").read_text())
#: Generated cases are numbered from here.
FIRST_CASE = SEED * 10_000


def seeds(count: int, with_slow: int = 0) -> list:
    """Parameters for ``count`` generated cases, or ``with_slow`` cases in a run that includes the slow tests."""
    return [
        pytest.param(FIRST_CASE + number, marks=pytest.mark.slow if number >= count else ())
        for number in range(max(count, with_slow))
    ]


def seed_hypothesis() -> None:
    from hypothesis import HealthCheck, core, settings
    from hypothesis.internal.conjecture import providers

    unhurried = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
    settings.register_profile("seeded", database=None, derandomize=False, print_blob=True, **unhurried)
    settings.load_profile("seeded")
    core.global_force_seed = SEED
    # Hypothesis also draws the literals of all imported modules, so its cases would depend on the earlier tests.
    providers._get_local_constants = providers.Constants
