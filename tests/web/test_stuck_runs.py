"""The console shows what a stuck run blocks, and how to end it."""

from __future__ import annotations

import base64
from collections.abc import Callable

import pytest

from streammesh import Agent, Encrypted, Mesh, Run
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
    assert "accept" not in page.lower()
    assert "stuck cancellation pending" in (await browser.submit("/runs/acme:holder", act="cancel", sure="yes")).words
    assert "wait for it" not in (await browser.submit("/runs/acme:holder", act="terminate", sure="yes")).words
    assert "a stuck run" not in (await browser.get("/limits")).words


def summarize(prompt: str, api_key: str) -> None: ...


def prompting(prompt: str, *, records: bool) -> Agent:
    agent = Agent("desk", gossip=False)

    @agent.capability("notify")
    async def notify(text: str, password: str, card: Encrypted[str]) -> None: ...

    @agent.workflow("review", record_arguments=records)
    async def review(run: Run, card: Encrypted[str]) -> None:
        await run.step(summarize, f"{prompt} step", "hunter2")
        await run.call("notify", text=f"{prompt} task", password="hunter2", card=card)
        await run.signal("go")

    return agent


@pytest.mark.parametrize("records", [False, True])
async def test_changed_arguments_are_shown_without_secrets_and_can_be_accepted(
    mesh: Mesh, browser: Browser, records: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STREAMMESH_ENCRYPTION_KEYS", base64.b64encode(bytes(range(32))).decode())
    run = await mesh.start("review", card=Encrypted.of("4242-4242"), id="claim")
    await run_until_idle(mesh, prompting("<b>old", records=records))
    await run.signal("go")
    await run_until_idle(mesh, prompting("<b>new", records=records))
    page, stored = await browser.get("/runs/claim"), str((await run.head()).fields)
    shown = page.words.partition("Changed arguments")[2].partition("Accept changes and resume")[0]
    assert "<b>old task" in shown
    assert "<b>new task" in shown
    assert ("<b>old step" in shown, "<b>new step" in shown, "new step" in stored) == (records,) * 3
    assert not [secret for secret in ("hunter2", "4242-4242") if secret in page.text + stored]
    assert "<b>new" not in page.text
    assert "Accept the changes" in (await browser.submit("/runs/claim", act="accept")).words
    assert "Changed arguments" not in (await browser.submit("/runs/claim", act="accept", sure="yes")).words
    await run_until_idle(mesh, prompting("<b>new", records=records))
    await run.result(0)
