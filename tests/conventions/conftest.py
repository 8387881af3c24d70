"""Parses the tests once for all checks."""

from pathlib import Path

import pytest

from tests.conventions.clock_races import Suite


@pytest.fixture(scope="package")
def suite():
    return Suite(Path(__file__).parents[2])
