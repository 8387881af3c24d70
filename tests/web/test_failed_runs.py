"""The console groups failed runs, and retries them after a preview."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
from contextlib import closing
from html import unescape

import pytest

from streammesh import Agent, Mesh, Reject, Run
from streammesh.errors import RunFailed
from streammesh.testing import run_until_idle
from streammesh.web import previewed
from streammesh.web.access import Access
from streammesh.web.application import application_of
from streammesh.web.console import Console
from streammesh.web.pages import failed_runs
from tests.cli.conftest import Cli
from tests.support.acl_users import Users
from tests.support.payment_outage import Outage, outage
from tests.web.browser import Answer, Browser

__all__ = ["outage"]


async def follow(browser: Browser, text: str) -> Answer:
    """Open the first link on the current page whose text starts with `text`."""
    link = re.search(rf'href="([^"]*)">{re.escape(text)}', browser.page.text)
    assert link, browser.page.words
    return await browser.get(unescape(link[1]))


def shown_command(page: Answer) -> list[str]:
    command = re.search(r"Equivalent commands</span>\s*<code>streammesh (.*?)</code>", page.text, re.DOTALL)
    assert command
    return shlex.split(unescape(command[1]))


async def test_failed_runs_are_grouped_by_cause_and_retrying_a_group_retries_only_its_runs(
    mesh: Mesh, browser: Browser, outage: Outage
) -> None:
    for number in range(2):
        await outage.start("buggy", f"field-{number}", text=f"no field in row {number}")
    await outage.start("buggy", "other", text="<b>no table</b>")
    await outage.start("payment", "p-1")
    page = await browser.get("/failed")
    assert "2 LookupError: no field in row … buggy" in page.words
    assert "1 LookupError: <b>no table</b> buggy" in page.words
    assert "<b>no table" not in page.text
    assert "field-0" in (await follow(browser, "LookupError: no field")).words
    preview = await follow(browser, "Retry all with this cause")
    assert "2 runs would be retried" in preview.words
    assert await outage.retries("field-0", "field-1") == [0, 0]
    same = await asyncio.to_thread(Cli(mesh.url, mesh.namespace).ok, *shown_command(preview))
    assert sorted(same.lines) == ["field-0", "field-1"]
    assert "2 runs retried" in (await browser.submit("/failed/retry", *preview.hidden)).words
    assert await outage.retries("field-0", "field-1", "other", "p-1") == [1, 1, 0, 0]
    retry = next(record for record in await mesh.run("field-0").history() if record["what"] == "retry")
    assert retry["by"] == "ada via web"


async def test_a_group_names_the_class_of_a_rejection_and_its_pages_show_the_data(mesh: Mesh, browser: Browser) -> None:
    class NoFunds(Reject): ...

    agent = Agent("bank")

    @agent.capability("debit")
    async def debit() -> None:
        raise NoFunds("cents are missing", data={"missing": "<b>7</b>", "token": "s3cret"})

    @agent.workflow("pay")
    async def pay(run: Run) -> None:
        await run.call(debit)

    run, task = await mesh.start(pay), await mesh.enqueue(debit)
    await run_until_idle(mesh, agent)
    assert "1 NoFunds: cents are missing pay" in (await browser.get("/failed")).words
    assert run.id in (await follow(browser, "NoFunds: cents are missing")).words
    for path in (f"/runs/{run.id}", f"/tasks/{task.id}"):
        page = await browser.get(path)
        assert '"missing": "<b>7</b>"' in page.words
        assert "<b>7" not in page.text
        assert "s3cret" not in page.text
    cli = Cli(mesh.url, mesh.namespace)
    for command in (("run", "show", run.id), ("task", "show", task.id)):
        shown = await asyncio.to_thread(cli.ok, "--json", *command)
        assert json.loads(shown.out)["cause_data"]["missing"] == "<b>7</b>"


async def test_one_outage_is_one_group_across_workflows_and_wrappers(
    mesh: Mesh, browser: Browser, outage: Outage
) -> None:
    for workflow in ("order", "payment", "grouped"):
        await outage.start(workflow, workflow)
    await outage.start("buggy", "quoting", text="ConnectionError: the provider is down (request 0)")
    page = await browser.get("/failed")
    assert "4 ConnectionError: the provider is down (request …) payment 2 grouped 1 order 1" in page.words
    assert 'Failed runs <span class="count bad">5</span>' in page.text
    await follow(browser, "ConnectionError")
    preview = await follow(browser, "Retry all with this cause")
    assert "3 runs would be retried" in preview.words
    same = await asyncio.to_thread(Cli(mesh.url, mesh.namespace).ok, *shown_command(preview))
    assert sorted(same.lines) == ["grouped", "order", "payment"]
    assert "Retry the run from Failed runs (5)" in (await browser.get("/dead")).words


async def test_selected_runs_are_retried_after_a_preview(browser: Browser, outage: Outage) -> None:
    for workflow, id in (("payment", "chosen"), ("payment", "other"), ("compensating", "refunded")):
        await outage.start(workflow, id)
    await browser.get("/runs")
    preview = await browser.submit("/runs", *(("run", id) for id in ("chosen", "refunded", "gone")), act="retry")
    assert "1 run would be retried chosen" in preview.words
    assert "1 would be rejected" in preview.words
    assert shown_command(preview)[:-1] == ["run", "retry", "chosen", "--dry-run", "-N"]
    for count in ("1 run", "0 runs"):
        assert f"{count} retried" in (await browser.submit("/failed/retry", *preview.hidden)).words
        await outage.reaches("chosen", "failed")
    assert await outage.retries("chosen", "other", "refunded") == [1, 0, 0]


async def test_retry_button_is_offered_only_if_the_retry_is_accepted(browser: Browser, outage: Outage) -> None:
    for workflow, accepted in (("order", True), ("compensating", False)):
        await outage.start(workflow, workflow)
        assert ('value="retry"' in (await browser.get(f"/runs/{workflow}")).text) == accepted
        assert (await browser.submit(f"/runs/{workflow}", act="retry")).status == (200 if accepted else 409)
    assert "charge compensation" in (await browser.get("/runs/compensating")).words


async def test_observer_sees_recovery_advice(mesh: Mesh, access: Access, outage: Outage) -> None:
    await outage.start("order", "o-1")
    with closing(Users(mesh.url)) as users:
        url = users.role("observer", mesh.namespace)
        async with Mesh(
            url, mesh.namespace, shards=None, patience=3, name="console", unsafe=True, looking=True
        ) as observer:
            console = Console(observer, access)
            browser = Browser(application_of(console))
            await browser.get(f"/login?code={access.code('ada')}")
            assert "streammesh run retry o-1" in (await browser.get("/runs/o-1")).words
            await console.close()


async def test_retry_all_skips_child_runs_and_explains_why_a_run_cannot_be_retried(
    browser: Browser, outage: Outage
) -> None:
    await outage.start("with-fallback", "handled", "succeeded")
    await outage.start("order", "o-1")
    await outage.start("compensating", "refunded")
    outage.down = False
    assert "payment 2 compensating 1 order 1 2 children" in (await browser.get("/failed")).words
    preview = await follow(browser, "Retry all")
    for words in ("1 run would be retried", "2 left to their parents", "1 would be rejected", "compensations"):
        assert words in preview.words
    report = await browser.submit("/failed/retry", *preview.hidden)
    for words in ("1 run retried", "2 left to their parents", "1 rejected"):
        assert words in report.words
    await outage.reaches("o-1", "succeeded")
    assert await outage.retries("handled:pay", "refunded") == [0, 0]


async def test_retry_confirmation_skips_runs_that_failed_after_the_preview(browser: Browser, outage: Outage) -> None:
    await outage.start("payment", "seen")
    preview = await browser.get("/failed/retry")
    await outage.start("payment", "later")
    for count in ("1 run", "0 runs"):
        assert f"{count} retried" in (await browser.submit("/failed/retry", *preview.hidden)).words
        await outage.reaches("seen", "failed")
    assert await outage.retries("seen", "later") == [1, 0]


async def test_bulk_retry_is_limited_in_size_and_requires_typing_the_count(
    browser: Browser, outage: Outage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failed_runs, "MAX_RETRIED", 2)
    monkeypatch.setattr(previewed, "TYPED_CONFIRMATION_ABOVE", 1)
    ids = ["p-1", "p-2", "p-3"]
    for id in ids:
        await outage.start("payment", id)
    preview = await browser.get("/failed/retry")
    assert "More runs match" in preview.words
    assert (await browser.submit("/failed/retry", *preview.hidden)).status == 400
    assert (await browser.submit("/failed/retry", count="1")).status == 400
    assert await outage.retries(*ids) == [0, 0, 0]
    await browser.submit("/failed/retry", *preview.hidden, typed="2")
    assert await outage.retries(*ids) == [1, 1, 0]


async def test_time_and_error_filters_carry_over_from_the_list_of_failed_runs_to_the_retry_all_page(
    mesh: Mesh, browser: Browser, outage: Outage
) -> None:
    for workflow, id in (("order", "o-1"), ("payment", "earlier"), ("buggy", "b-1")):
        await outage.start(workflow, id)
    await mesh.store.command("HSET", mesh.keys.run("earlier"), "finished_at", "2020-01-01T00:00:00.000Z")
    page = await browser.get("/runs?state=failed&error_type=ConnectionError&ended_since=2021-01-01T00:00&top_level=1")
    assert re.findall(r'href="/runs/([^"]+)"', page.text) == ["o-1"]
    assert (await asyncio.to_thread(Cli(mesh.url, mesh.namespace).ok, "-q", *shown_command(page))).lines == ["o-1"]
    await follow(browser, "Group by cause")
    assert "1 run would be retried o-1" in (await follow(browser, "Retry all")).words
    assert "1 run would be retried earlier" in (await browser.get("/failed/retry?ended_until=2021-01-01T00:00")).words
    assert (await browser.get("/failed?ended_since=yesterday")).status == 400


async def test_console_warns_that_retrying_a_child_run_does_not_resume_its_parent(
    browser: Browser, outage: Outage
) -> None:
    await outage.start("order", "o-1")
    outage.down = False
    warning = "The parent does not continue"
    assert warning not in (await browser.get("/runs/o-1")).words
    assert warning in (await browser.get("/runs/o-1:pay")).words
    assert warning in (await browser.submit("/runs/o-1:pay", act="retry")).words
    await outage.reaches("o-1:pay", "succeeded")


async def test_console_suggests_forking_a_run_if_a_retry_would_rerun_no_step(
    mesh: Mesh, browser: Browser, outage: Outage
) -> None:
    await outage.start("buggy", "b-1")
    preview = await browser.get("/failed/retry")
    report = await browser.submit("/failed/retry", *preview.hidden)
    # Only a failed run can be retried again.
    with pytest.raises(RunFailed):
        await mesh.run("b-1").result(30)
    for page in (preview, report, await browser.submit("/runs/b-1", act="retry")):
        for words in ("step runs again", "fails the same way", "streammesh run fork b-1 --from"):
            assert words in page.words
