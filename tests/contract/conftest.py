"""The assertions are outside the test module, so pytest must be told to explain them."""

import pytest

pytest.register_assert_rewrite("tests.contract.promises", "tests.contract.lab")
