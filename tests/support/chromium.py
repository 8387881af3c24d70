"""Launches the installed Chromium for browser tests."""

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
#: Only guards against a hang. Playwright's assertions wait 5 seconds by default, and a busy machine needs more.
TIMEOUT_MS = 60_000

needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium (apt-get install chromium)")


@asynccontextmanager
async def browsing(
    place: str, *, but: str = "nothing", arguments: Sequence[str] = (), **options: Any
) -> AsyncIterator[BrowserContext]:
    """Yield a browser context, created with Playwright's ``new_context(**options)``.

    The test fails if a page requests a URL outside ``place``, raises an error, or logs a console message that does not
    contain ``but``.
    """
    from playwright.async_api import async_playwright, expect

    expect.set_options(timeout=TIMEOUT_MS)
    problems: list[str] = []
    async with async_playwright() as playwright:
        # Chromium's sandbox is unavailable to root in a container.
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox", *arguments])
        context = await browser.new_context(**options)
        context.set_default_timeout(TIMEOUT_MS)
        context.on(
            "request", lambda request: problems.append(request.url) if not request.url.startswith(place) else None
        )
        context.on("console", lambda message: problems.append(message.text) if but not in message.text else None)
        context.on("weberror", lambda error: problems.append(str(error.error)))
        yield context
        await browser.close()
    assert not problems, problems
