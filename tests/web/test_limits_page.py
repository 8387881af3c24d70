"""The limits page shows which of a capability's limits is blocking tasks, and for which keys."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from streammesh import Agent, Mesh
from tests.support.eventually import eventually
from tests.support.serving import Serve
from tests.web.browser import Browser


@pytest.mark.parametrize(
    ("options", "cause"), [({"concurrency": 1}, "concurrency"), ({"rate": (1, 3600), "burst": 1}, "rate")]
)
async def test_only_the_exhausted_limit_is_marked_as_blocking(
    mesh: Mesh, serve: Serve, browser: Browser, options: dict[str, Any], cause: str
) -> None:
    agent, release = Agent("shop"), asyncio.Event()
    agent.limit("api", concurrency=10)
    agent.limit("tenant", each="key", **options)

    @agent.capability("summarize", limits=["api", "tenant"])
    async def summarize() -> None:
        await release.wait()

    async def shows(*texts: str) -> bool:
        page = (await browser.get("/limits")).words
        return all(text in page for text in texts)

    await serve(agent)
    for key in ("acme", "acme", "acme", "globex", "globex"):
        await mesh.enqueue("summarize", key=key)
    await eventually(
        lambda: shows(
            "api 2 of 10 in use · 3 waiting, not blocked by this limit",
            "acme 2 no globex 1 no",
            "tenant blocking tasks",
            f"acme 2 yes, by {cause} globex 1 yes, by {cause}",
        )
    )

    await browser.submit("/limits", limit="api", act="set", concurrency="2")
    assert await shows("via web blocking tasks 2 of 2 in use · 3 waiting summarize")
    release.set()
