"""The quickstart works as written. It has a separate file because it belongs to the core set."""

from tests.docs.test_pages import QUICKSTART, follow


def test_quickstart_produces_the_documented_output(tmp_path_factory):
    assert follow(QUICKSTART.blocks, tmp_path_factory.mktemp("page")) == {}
