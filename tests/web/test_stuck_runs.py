"""The console shows what a stuck run blocks, and how to end it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.testing import run_until_idle, working
from tests.support.library import reaches
from tests.web.browser import Browser


def open_invoice() -> None: ...
def create_invoice() -> None: ...


def release(step: Callable[[], None]) -> Agent:
    agent = Agent("billing")
    agent.limit("customer", concurrency=1, each="key")

    @agent.workflow("invoice", limits=["customer"])
    async def invoice(run: Run) -> None:
        await run.step(step)
        await run.signal("approved")
        await run.signal("paid")

    return agent


@pytest.mark.sharded
@pytest.mark.leaves_work
async def test_stuck_run_shows_its_key_its_waiters_and_a_pending_cancellation(mesh: Mesh, browser: Browser) -> None:
    holder = await mesh.start("invoice", {}, id="acme:holder", key="acme")
    await run_until_idle(mesh, release(open_invoice))
    for id in ("acme:second", "acme:third"):
        await mesh.start("invoice", {}, id=id, key="acme")
    await holder.signal("approved")
    async with working(mesh, release(create_invoice)):
        await reaches(holder, "stuck")
    limits = (await browser.get("/limits")).words
    assert "customer a stuck run holds a slot" in limits
    assert "acme 1 2 acme:holder stuck" in limits
    assert "Limits customer Held by acme:holder" in (await browser.get("/runs/acme:third")).words

    page = (await browser.get("/runs/acme:holder")).words
    for words in ("acme:holder Resume Terminate stuck", "Key acme", "2 runs wait for it: acme:second , acme:third"):
        assert words in page
    assert "pending" not in page
    assert "stuck cancellation pending" in (await browser.submit("/runs/acme:holder", act="cancel", sure="yes")).words
    assert "wait for it" not in (await browser.submit("/runs/acme:holder", act="terminate", sure="yes")).words
    assert "a stuck run" not in (await browser.get("/limits")).words
