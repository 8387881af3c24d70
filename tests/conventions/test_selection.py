"""A renamed file must not drop out of a set of tests unnoticed."""

from tests.support.selection import SETS, TESTS


def test_every_path_in_a_set_exists():
    assert [name for names in SETS.values() for name in names if not (TESTS / name.lstrip("!")).exists()] == []
