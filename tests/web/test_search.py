"""Filters, paging and search in the console's run and task lists."""

from __future__ import annotations

import html
import re

import pytest

from streammesh import Mesh
from tests.web.browser import Browser


async def listed(browser: Browser, path: str) -> list[str]:
    """Return the IDs on a list page and on all following pages."""
    text = (await browser.get(path)).text
    following = re.search(r'rel="next" href="([^"]+)"', text)
    ids = re.findall(r'<td class="id"><a [^>]+>([^<]+)', text)
    return ids + (await listed(browser, html.unescape(following[1])) if following else [])


async def test_the_next_page_keeps_the_filters(mesh: Mesh, browser: Browser) -> None:
    for n in range(110):
        await mesh.start("order", id=f"r{n:03}", headers={"tenant": "a&b" if n % 2 else "c"})
        await mesh.enqueue("mail", id=f"t{n:03}")
    assert await listed(browser, "/runs?header=tenant%3Da%26b") == [f"r{n:03}" for n in range(109, 0, -2)]
    assert await listed(browser, "/tasks") == [f"t{n:03}" for n in range(109, -1, -1)]
    assert await listed(browser, "/runs?prefix=r00&since=2020-01-01T00:00") == [f"r00{n}" for n in range(9, -1, -1)]
    assert await listed(browser, "/runs?until=2020-01-01T00:00") == []
    # The bulk action knows only the state and the capability, so it would cancel more than the list shows.
    assert "Cancel all matching" not in (await browser.get("/tasks?prefix=t00")).words


async def test_search_finds_id_prefixes_and_headers(mesh: Mesh, browser: Browser) -> None:
    await mesh.start("order", id="big-1", headers={"tenant": "acme"})
    await mesh.start("order", id="small-1")
    await mesh.enqueue("mail", id="welcome-1", headers={"user": "ada"})
    for search, found in {"big": "big-1", "tenant=acme": "big-1", "wel": "welcome-1", "user=ada": "welcome-1"}.items():
        assert await listed(browser, f"/find?id={search}") == [found]
    assert (await browser.get("/find?id=tenant=other")).status == 404


@pytest.mark.parametrize("query", ["header=acme", "since=yesterday", "cursor=2", "prefix=a*"])
async def test_an_invalid_filter_is_explained(browser: Browser, query: str) -> None:
    page = await browser.get(f"/runs?{query}")
    assert page.status == 400
    assert "invalid" in page.words.lower()
