"""The documentation site has every page, its links resolve, and it loads nothing from other hosts."""

from __future__ import annotations

from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from ops import site
from tests.docs.test_pages import PAGES, Page
from tests.support.chromium import browsing, needs_chromium

HIDDEN_PIXELS = "blocks => blocks.map(code => code.scrollWidth - code.clientWidth)"


class Quiet(SimpleHTTPRequestHandler):
    def log_message(self, *words: object) -> None: ...


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("built") / "site"
    site.build(folder)
    return folder


@pytest.mark.costly
@pytest.mark.full
def test_every_page_is_built_and_in_the_menu(folder: Path) -> None:
    menu = site.navigation()
    for page in PAGES:
        path = Path(str(page))
        built = path.with_name("index.html") if path.name == "README.md" else path.with_suffix(".html")
        assert (folder / built).exists(), built
        assert f'"{path}"' in menu


def test_broken_anchors_and_external_resources_are_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "README.md").write_text("# Start\n")
    (tmp_path / "docs" / "README.md").write_text("# Index\n\n## All pages\n\n| Start | [Tasks](tasks.md) |\n")
    (tmp_path / "docs" / "tasks.md").write_text("# Tasks\n\nSee [dead letters](#dead-letters).\n")
    monkeypatch.setattr(site, "ROOT", tmp_path)
    monkeypatch.setattr(site, "SOURCES", ("README.md", "docs"))
    with pytest.raises(SystemExit, match=r"anchor does not exist(\n|.)*docs/tasks\.md:3"):
        site.build(tmp_path / "site")
    (tmp_path / "a.html").write_text(
        '<script src="https://elsewhere.example/a.js"></script><a href="https://b.example">'
    )
    assert site.foreign(tmp_path) == ["a.html: https://elsewhere.example/a.js"]


@pytest.mark.costly
@needs_chromium
@pytest.mark.timeout(180)
@pytest.mark.full
async def test_the_widest_code_blocks_are_not_cut_off(folder: Path) -> None:
    def longest_line(page: Page) -> int:
        return max((len(line) for block in page.blocks for line in block.text.splitlines()), default=0)

    guides = [page for page in PAGES if page.path.name != "README.md"]
    widest = [Path(str(page)).with_suffix(".html") for page in sorted(guides, key=longest_line)[-3:]]
    # A page that is opened as a file logs that it cannot load the search index.
    async with browsing(folder.as_uri(), but="") as context:
        page = await context.new_page()
        for path in ("index.html", *widest):
            await page.goto((folder / path).as_uri())
            for width in (1024, 1280, 1440):
                await page.set_viewport_size({"width": width, "height": 900})
                hidden = await page.locator("pre > code").evaluate_all(HIDDEN_PIXELS)
                assert set(hidden) == {0}, (path, width)


@pytest.mark.costly
@needs_chromium
@pytest.mark.timeout(180)
@pytest.mark.full
async def test_site_search_finds_a_page(folder: Path) -> None:
    from playwright.async_api import expect

    server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Quiet, directory=folder))
    thread = Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    place = f"http://127.0.0.1:{server.server_port}/"
    try:
        async with browsing(place, but="Autofocus processing") as context:
            page = await context.new_page()
            await page.goto(f"{place}docs/concepts.html")
            await page.keyboard.press("/")
            await page.locator("input:focus").fill("noeviction")
            found = page.locator("a[href*='servers.html?h=noeviction']").first
            await found.click()
            await page.wait_for_url(f"{place}docs/operations/servers.html?*")
            await expect(page.get_by_role("heading", name="server", exact=False).first).to_be_visible()
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
