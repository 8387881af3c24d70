"""The Chromium of this machine, for tests of pages."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from playwright.async_api import BrowserContext

__all__ = ["browsing", "needs_chromium"]

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")

needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium (apt-get install chromium)")


@asynccontextmanager
async def browsing(
    place: str, *, but: str = "nothing", arguments: Sequence[str] = (), **options: Any
) -> AsyncIterator[BrowserContext]:
    """A browser with these ``options`` of Playwright's ``new_context``. Its pages may ask nobody but ``place``, and
    complain of nothing, ``but`` of what has this in its text."""
    from playwright.async_api import async_playwright

    wrong: list[str] = []
    async with async_playwright() as playwright:
        # As root in a container there is no sandbox.
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox", *arguments])
        context = await browser.new_context(**options)
        context.on("request", lambda one: wrong.append(one.url) if not one.url.startswith(place) else None)
        context.on("console", lambda said: wrong.append(said.text) if but not in said.text else None)
        context.on("weberror", lambda error: wrong.append(str(error.error)))
        yield context
        await browser.close()
    assert not wrong, wrong
