"""A test that is skipped for a missing program fails in CI, and is reported elsewhere."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

TESTS = """
import pytest

@pytest.fixture
def browser(): pytest.skip("needs Chromium")

def test_fixture(browser): pass

@pytest.mark.skipif(True, reason="needs promtool")
def test_marker(): pass

def test_import(): pytest.importorskip("a_missing_package")

def test_platform(): pytest.skip("not applicable: needs Linux")

@pytest.mark.xfail
def test_known_bug(): assert False
"""


@pytest.fixture(autouse=True)
def _project(pytester: pytest.Pytester) -> None:
    pytester.makeconftest("pytest_plugins = ['tests.support.skips']")
    pytester.makepyfile(test_tests=TESTS, test_module="import pytest; pytest.importorskip('a_missing_package')")


def test_skipped_test_fails_in_ci_unless_the_skip_is_on_the_allowlist(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CI", "true")
    result = pytester.runpytest("--continue-on-collection-errors")
    result.assert_outcomes(errors=3, failed=1, skipped=1, xfailed=1)


def test_skip_summary_outside_ci_lists_the_missing_programs(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CI", raising=False)
    result = pytester.runpytest()
    result.assert_outcomes(skipped=5, xfailed=1)
    result.stdout.fnmatch_lines(["1 skipped: needs Chromium", "1 skipped: needs promtool", "Run .ci/install *"])
    result.stdout.no_fnmatch_line("*needs Linux")
