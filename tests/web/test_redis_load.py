"""Redis load from the console: one call per page load, one per second for all open pages, and none when idle."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.store import shared_reads
from streammesh.store.link import Link
from streammesh.store.shared_reads import KEEP_WARM_S
from streammesh.web import shared_looks
from tests.support.serving import Serve
from tests.web.browser import Browser

LISTS = (
    *("/", "/inbox", "/dead", "/tasks", "/tasks?state=all", "/runs", "/schedules", "/capabilities", "/agents"),
    *("/limits", "/decisions", "/events", "/start"),
)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The commands that this process sends."""
    words: list[str] = []
    call, pipeline = Link.call, Link.pipeline

    async def called(link: Link, *args: Any, **options: Any) -> Any:
        words.append(str(args[0]))
        return await call(link, *args, **options)

    async def piped(link: Link, commands: Any, **options: Any) -> Any:
        words.extend(str(one[0]) for one in commands)
        return await pipeline(link, commands, **options)

    monkeypatch.setattr(Link, "call", called)
    monkeypatch.setattr(Link, "pipeline", piped)
    return words


class Clock:
    """It stands still until a test moves it: a busy machine makes no page old."""

    now = 1000.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    one = Clock()
    monkeypatch.setattr(shared_reads, "time", one)
    monkeypatch.setattr(shared_looks, "time", one)
    return one


async def test_all_open_pages_share_one_redis_call_per_second(
    mesh: Mesh, browser: Browser, sent: list[str], clock: Clock
) -> None:
    await mesh.enqueue("read", id="t-1")
    await mesh.start("digest", id="r-1")
    pages = [path for path in LISTS if path != "/"] + ["/tasks/t-1", "/runs/r-1"]
    for path in pages:
        await browser.get(path)
    for _ in range(3):
        clock.now += 2.0
        sent.clear()
        for path in pages:
            assert (await browser.get(path)).status == 200
        assert sent == ["EVALSHA_RO"]
    clock.now += KEEP_WARM_S
    sent.clear()
    await browser.get("/tasks")
    assert sent == ["EVALSHA_RO"], "what nobody looks at any more is not read again"


async def test_page_load_makes_one_redis_call(mesh: Mesh, browser: Browser, sent: list[str], clock: Clock) -> None:
    await mesh.enqueue("read", id="t-1")
    await mesh.start("digest", id="r-1")
    await browser.get("/")
    calls = {}
    for path in LISTS:
        clock.now += 2 * KEEP_WARM_S
        sent.clear()
        await browser.get(path)
        calls[path] = len(sent)
    assert calls == dict.fromkeys(LISTS, 1)


async def test_all_viewers_of_the_map_share_one_redis_read(
    mesh: Mesh, serve: Serve, browser: Browser, monkeypatch: pytest.MonkeyPatch, clock: Clock
) -> None:
    agent = Agent("docs")

    @agent.capability("read")
    async def read(page: int) -> None: ...

    @agent.workflow("digest")
    async def digest(run: Run) -> None:
        await run.map("read", [{"page": page} for page in range(60)])

    await serve(agent)
    await (await mesh.start(digest)).result(20)
    clock.now += 2 * KEEP_WARM_S
    read_together = AsyncMock(wraps=mesh.store.read_together)
    monkeypatch.setattr(mesh.store, "read_together", read_together)
    for _ in range(3):
        assert "docs digest read docs" in (await browser.get("/map")).words
    assert read_together.await_count == 3, "the overview, the sampled records and their runs"
