"""The run list: counts per state, keys, wait reasons, and actions on selected runs."""

from __future__ import annotations

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.testing import run_until_idle
from tests.web.browser import Browser


def billing() -> Agent:
    agent = Agent("billing")
    agent.limit("customer", concurrency=1, each="key")

    @agent.workflow("invoice", limits=["customer"])
    async def invoice(run: Run, paid: bool = False) -> None:
        if not paid:
            await run.signal("paid")

    @agent.workflow("report")
    async def report(run: Run, pages: int) -> None:
        await run.map("render", [{"page": page} for page in range(pages)], limit=pages)

    return agent


@pytest.mark.sharded
@pytest.mark.leaves_work
async def test_list_counts_states_and_shows_keys_and_wait_reasons(mesh: Mesh, browser: Browser) -> None:
    agent = billing()
    await mesh.start("invoice", {"paid": True}, id="globex:paid", key="globex")
    await run_until_idle(mesh, agent)
    for id in ("acme:first", "acme:second"):
        await mesh.start("invoice", {}, id=id, key="acme")
    await mesh.start("report", pages=30, id="wide")
    await mesh.start("report", pages=400, id="widest")
    await mesh.start("unserved", id="queued")
    await run_until_idle(mesh, billing())
    words = (await browser.get("/runs")).words
    assert "all 6 open 5 queued 1 running 0 parked 4 paused 0 stuck 0 succeeded 1 failed 0 cancelled 0" in words
    for text in ("parked invoice acme", "waits for signal paid", "waits for the limit customer (key acme)"):
        assert text in words
    assert "render.0; and 26 more" in words
    assert "see the run for what it waits for" in words, "a large record is not searched"
    assert "all 3 open 2 queued 0" in (await browser.get("/runs?workflow=invoice%401&state=open")).words
    assert "all open queued" in (await browser.get("/runs?prefix=wide")).words, "no count is known for a search"


async def test_time_filters_are_folded_unless_they_are_set(browser: Browser) -> None:
    assert "<details><summary>Time range" in (await browser.get("/runs?prefix=a")).text
    assert "<details open><summary>Time range" in (await browser.get("/runs?ended_since=2020-01-01T00:00")).text


async def test_actions_change_only_the_selected_runs_and_return_to_the_same_list(mesh: Mesh, browser: Browser) -> None:
    async def states() -> list[str]:
        return [(await mesh.run(id).head()).state for id in "abc"]

    for id in "abc":
        await mesh.start("invoice", id=id)
    url, chosen = "/runs?state=paused", (("run", "a"), ("run", "b"))
    await browser.get("/runs")
    assert (await browser.submit(url, act="pause")).status == 400
    assert "/runs/c" not in (await browser.submit(url, *chosen, act="pause")).text
    assert "Only some" in (await browser.submit(url, ("run", "b"), ("run", "gone"), act="resume")).text
    await mesh.store.command("HSET", mesh.keys.run("a"), "client", "gone")  # It has begun.
    assert "stays open until" in (await browser.submit(url, ("run", "a"), act="cancel", sure="yes")).text
    question = await browser.submit(url, *chosen, act="terminate")
    assert "2 selected: a b" in question.words
    assert await states() == ["paused", "queued", "queued"]
    await browser.submit(url, *question.hidden)
    assert await states() == ["cancelled", "cancelled", "queued"]
