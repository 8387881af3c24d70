"""Only a few tests depend on a short real interval, and they are marked, so that CI runs them on an idle machine."""

import pytest

from tests.conventions.clock_races import Suite

MAX_REALTIME_TESTS = 80


def test_only_realtime_tests_use_a_short_lease_or_bound_elapsed_time(suite):
    assert suite.races() == {}, "keep the default lease; see 'Tests and the clock' in docs/CONTRIBUTING.md"


def test_few_tests_are_marked_realtime(suite):
    assert 0 < sum("realtime" in marks for marks in suite.marks().values()) <= MAX_REALTIME_TESTS


@pytest.mark.parametrize(
    "source",
    [
        "{mark}def test_it(): Agent('a', lease={seconds})",
        "LEASE = {seconds}\ndef agent(): return Agent('a', lease=LEASE)\n{mark}def test_it(agent): ...",
        "{mark}def test_it(): spawn('agent', '--lease', '{seconds}s')",
        "from tests.app import shop\n{mark}def test_it(): shop()",
        "{mark}def test_it(): spawn('-m', 'tests.app')",
    ],
)
def test_the_check_finds_a_short_lease_unless_the_test_is_marked(source, tmp_path):
    def races(seconds, mark=""):
        (tmp_path / "tests").mkdir(exist_ok=True)
        (tmp_path / "tests" / "app.py").write_text(f"def shop(lease: float = {seconds}): ...")
        (tmp_path / "tests" / "test_shop.py").write_text(source.format(seconds=seconds, mark=mark))
        return list(Suite(tmp_path).races())

    assert races(0.5) == races(2) == ["tests.test_shop.test_it"]
    assert races(10) == races(2, "@pytest.mark.realtime\n") == []
