"""The metrics and the console show how close each Redis server is to its memory limit."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.inspection.metrics.prometheus_text import memory_metrics, read_metrics
from streammesh.inspection.server_memory import ServerMemory, fullest, memory_text, read_server_memory
from streammesh.web.access import Access
from streammesh.web.application import application_of
from streammesh.web.console import Console
from tests.support.acl_users import Users
from tests.support.eventually import eventually
from tests.support.hosted_proxy import HostedProxy
from tests.support.servers import Server
from tests.support.topologies import ask
from tests.web.browser import Browser


@pytest.fixture(scope="module")
def small(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    folder: Path = tmp_path_factory.mktemp("small")
    server = Server("valkey", folder, {"maxmemory": "64mb"})
    server.start()
    yield server
    server.kill()


async def scraped(url: str, *, looking: bool = False) -> dict[str, float]:
    async with Mesh(url, "mesh", shards=None, patience=10, name="test", unsafe=False, looking=looking) as mesh:
        found = await read_metrics(mesh.store, mesh.keys, await mesh.status.overview(), await mesh.runlist.numbers())
    return {one.name.split("_")[3]: value for one in found if "memory" in one.name for *_, value in one.samples}


async def test_an_observer_scrapes_the_memory_use_and_limit(small: Server) -> None:
    await scraped(small.url)
    users = Users(small.url)
    try:
        found = await scraped(users.role("observer", "mesh"), looking=True)
    finally:
        users.close()
    assert found["limit"] == 64 * 2**20
    assert 500_000 < found["used"] < 16 * 2**20


async def test_a_hidden_limit_has_no_sample(small: Server) -> None:
    with HostedProxy(small.port, hidden=["maxmemory"]) as proxy:
        assert list(await scraped(proxy.url)) == ["used"]


async def test_a_user_without_info_gets_no_samples_and_no_error(small: Server) -> None:
    users = Users(small.url)
    try:
        async with Mesh.connect(url := users("+@all")) as mesh:
            users.change(url, "-info")
            assert await read_server_memory(mesh.store, mesh.keys) == []
    finally:
        users.close()


def test_each_primary_has_its_own_share_without_the_buffers_that_redis_does_not_count() -> None:
    large = ServerMemory.of("a:1", {"used_memory": "900", "mem_not_counted_for_evict": "400", "maxmemory": "1000"})
    tight = ServerMemory.of("b:1", {"used_memory": "90", "maxmemory": "100"})
    assert (large.share, fullest([large, tight, ServerMemory.of("c:1", {})])) == (0.5, tight)
    used, _ = memory_metrics([large, tight])
    assert [(labels["server"], value) for _, labels, value in used.samples] == [("a:1", 500), ("b:1", 90)]


def test_sizes_are_shown_in_the_units_of_maxmemory() -> None:
    sizes = (570, 1024, 3500, 2**30 - 1, 2**41)
    assert list(map(memory_text, sizes)) == ["570 B", "1 KiB", "3.4 KiB", "1 GiB", "2 TiB"]


@pytest.mark.parametrize(("limit", "words"), [("64mb", "% memory"), ("0", "MiB memory")])
async def test_the_overview_has_a_memory_tile_and_the_checks_name_the_users(
    small: Server, limit: str, words: str
) -> None:
    ask(small, "CONFIG", "SET", "maxmemory", limit)
    async with Mesh.connect(small.url) as mesh:
        console = Console(mesh, access := Access("a-token-of-the-tests"))
        browser = Browser(application_of(console))

        async def shown() -> bool:
            return words in (await browser.get("/")).words

        try:
            await browser.get(f"/login?code={access.code('ada')}")
            await eventually(shown)
            await mesh.enqueue("send")
            assert "unfinished tasks of send" in (await browser.get("/checks")).words
        finally:
            await console.close()
            ask(small, "CONFIG", "SET", "maxmemory", "64mb")
