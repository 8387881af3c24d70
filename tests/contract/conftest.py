"""The assertions are outside the test module, so pytest must be told to explain them."""

import pytest

pytest.register_assert_rewrite(*(f"tests.contract.{name}" for name in ("promises", "lives", "lab", "jobs")))
