"""The quickstart works as written. It has a separate file because it belongs to the core set."""

from tests.docs.test_pages import QUICKSTART, QUICKSTART_COMPOSE, follow


def test_quickstart_produces_the_documented_output(tmp_path_factory):
    without_docker = QUICKSTART.blocks[: QUICKSTART.blocks.index(QUICKSTART_COMPOSE)]
    assert follow(without_docker, tmp_path_factory.mktemp("page")) == {}
