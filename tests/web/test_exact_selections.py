"""A page of causes counts everything, and its actions and commands touch only what it shows."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable
from typing import Any

import pytest

from streammesh import Mesh
from streammesh.store.link import Link
from streammesh.web.pages import bulk_acts, dead_letters, failed_runs
from streammesh.wire.times import iso
from tests.cli.conftest import Cli, Outcome
from tests.support.eventually import eventually
from tests.support.payment_outage import Outage, outage
from tests.web.browser import Answer, Browser
from tests.web.test_failed_runs import follow, shown_command

__all__ = ["outage"]

pytestmark = pytest.mark.parametrize("mesh", [1, 4], indirect=True)
#: Each is a cause of its own, although some start like others or have characters that a form changes.
ERRORS = ("timeout", "timeout ", "timeout while charging", "bad\n  field", "bad\tfield", "row 7 lost", "row 7 is lost")


async def bury(mesh: Mesh, error: str, ids: Iterable[str], capability: str = "charge", payload: str = "{}") -> None:
    """Write dead letters as an agent does."""
    now, commands = await mesh.status.now_ms(), list[tuple[Any, ...]]()
    for id in ids:
        shard = mesh.keys.shard_of(id)
        fields = ("id", id, "payload", payload, "reason", "failed", "error", error, "at", iso(now))
        commands += [("XADD", mesh.keys.dead(capability, shard), "*", *fields)]
        commands += [("ZADD", mesh.keys.letters(shard), now, capability)]
    await mesh.store.commands(commands)


async def run_cli(mesh: Mesh, *words: str) -> Outcome:
    return await asyncio.to_thread(Cli(mesh.url, mesh.namespace).ok, *words)


async def remaining(mesh: Mesh) -> set[str]:
    return {letter.id async for letter in mesh.dead.letters()}


async def confirm(mesh: Mesh, browser: Browser, preview: Answer) -> Answer:
    page = await browser.submit("/bulk/new", *preview.hidden)

    async def ended() -> bool:
        return all(act.state == "done" for act in await mesh.bulk.all())

    await eventually(ended)
    return page


async def after(mesh: Mesh, preview: Answer) -> None:
    """Wait until the preview's millisecond has passed."""

    async def passed() -> bool:
        return iso(await mesh.status.now_ms()) >= dict(preview.hidden)["until"]

    await eventually(passed)


async def test_page_command_and_action_of_a_cause_select_the_same_dead_letters(mesh: Mesh, browser: Browser) -> None:
    for number, error in enumerate(ERRORS):
        await bury(mesh, error, [f"t-{number}-{copy}" for copy in range(3)])
    await bury(mesh, ERRORS[0], [f"other-{copy}" for copy in range(3)], "refund")
    printed = {row["id"]: row["cause_id"] for row in (await run_cli(mesh, "dead", "ls", "--json")).objects}
    causes = re.findall(r'href="/dead/(\w+)"', (await browser.get("/dead")).text)
    assert sorted(causes) == sorted(set(printed.values()))
    assert len(causes) == len(ERRORS) + 1
    for cause in causes:
        page = await browser.get(f"/dead/{cause}")
        shown = set(re.findall(r'href="/tasks/([^"]+)"', page.text))
        assert shown == {id for id in printed if printed[id] == cause}
        assert ("checked" in page.text, 'class="selectable"' in page.text) == (False, True)
        assert set((await run_cli(mesh, "-q", *shown_command(page))).lines) == shown
        preview = await follow(browser, "Delete</a>")
        assert set((await run_cli(mesh, "-q", *shown_command(preview), "--dry-run")).lines) == shown
        before = await remaining(mesh)
        await confirm(mesh, browser, preview)
        assert before - await remaining(mesh) == shown
        gone = await browser.get(f"/dead/{cause}")
        assert (gone.status, "No dead letters with this cause remain" in gone.words) == (200, True)


async def test_dead_letters_that_arrive_after_the_preview_are_kept(mesh: Mesh, browser: Browser) -> None:
    await bury(mesh, "timeout", ["a", "b", "c"])
    preview = await browser.get("/bulk/new?verb=remove")
    assert ("Delete 3 dead letters" in preview.words, "data-final" in preview.text) == (True, True)
    await after(mesh, preview)
    await run_cli(mesh, "dead", "rm", "c")
    await bury(mesh, "timeout", ["c", "d"])
    assert sorted((await run_cli(mesh, "-q", *shown_command(preview), "--dry-run")).lines) == ["a", "b"]
    assert "Some items of the preview no longer matched" in (await confirm(mesh, browser, preview)).text
    await browser.get("/bulk/new?verb=remove")
    again = await confirm(mesh, browser, preview)
    assert (again.status, "Nothing was changed" in again.text) == (200, True)
    assert await remaining(mesh) == {"c", "d"}


@pytest.mark.leaves_work
async def test_tasks_that_match_only_after_the_preview_are_not_cancelled(mesh: Mesh, browser: Browser) -> None:
    for id in ("seen", "delayed"):
        await mesh.enqueue("read", id=id)
    await mesh.store.command("HSET", mesh.keys.task("delayed"), "state", "delayed")
    preview = await browser.get("/bulk/new?verb=cancel&state=queued")
    await after(mesh, preview)
    await mesh.enqueue("read", id="later")
    assert (await run_cli(mesh, *shown_command(preview), "--dry-run")).lines == ["seen"]
    await mesh.store.command("HSET", mesh.keys.task("delayed"), "state", "queued")
    await confirm(mesh, browser, preview)
    states = [(await mesh.queue.record(id)).state for id in ("seen", "delayed", "later")]
    assert states == ["cancelled", "queued", "queued"]


async def test_bulk_action_beyond_the_limit_takes_only_the_counted_items(
    mesh: Mesh, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk_acts, "MAX_ITEMS", 2)
    await bury(mesh, "timeout", "abcde")
    preview = await browser.get("/bulk/new?verb=remove")
    assert "More items match" in preview.words
    await confirm(mesh, browser, preview)
    assert await remaining(mesh) == set("abcde") - set(re.findall(r'href="/tasks/(\w)"', preview.text))
    assert len(await remaining(mesh)) == 3


async def test_every_cause_is_counted_and_reachable_without_reading_payloads(
    mesh: Mesh, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    await bury(mesh, "rare", [f"rare-{n}" for n in range(20)], payload='{"text": "bulky"}')
    assert "data-final" not in (await browser.get("/dead")).text
    for n in range(210):
        await bury(mesh, f"user {'x' * n} is unknown", [f"user-{n}"])
    await bury(mesh, "common", [f"common-{n}" for n in range(1100)], payload='{"text": "bulky"}')
    replies, call = [], Link.call

    async def recorded(link: Link, *args: Any, **options: Any) -> Any:
        replies.append(await call(link, *args, **options))
        return replies[-1]

    monkeypatch.setattr(Link, "call", recorded)
    # A change clears the console's cache.
    await browser.submit("/dead/none", ("letter", "0 1-1 charge none"), act="replay")
    page = await browser.get("/dead")
    assert "data-final" in page.text
    assert re.search("1100 failed: common .* 20 failed: rare", page.words)
    causes = re.findall(r'href="/dead/(\w+)"', page.text + (await follow(browser, "Next page")).text)
    assert len(set(causes)) == len(causes) == 212
    assert "20 matches" in (await browser.get(f"/bulk/new?verb=replay&cause={causes[1]}")).words
    assert ("common-1099" in str(replies), "bulky" in str(replies)) == (True, False)
    assert "100 dead letters, the newest of 1100" in (await browser.get(f"/dead/{causes[0]}")).words


async def test_causes_of_old_capabilities_are_counted(mesh: Mesh, browser: Browser) -> None:
    await bury(mesh, "forgotten", ["old"])
    newer = [word for n in range(dead_letters.LIVE_UP_TO + 200) for word in (2**50, f"emptied{n}")]
    await mesh.store.command("ZADD", mesh.keys.letters(mesh.keys.shard_of("old")), *newer)
    assert "1 failed: forgotten" in (await browser.get("/dead")).words


async def test_failed_runs_of_a_cause_are_all_counted_and_selected_exactly(
    mesh: Mesh, browser: Browser, outage: Outage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failed_runs, "LIVE_UP_TO", 2)
    for id, text in {
        "a-1": "row 1 lost",
        "a-2": "row 2 lost",
        "b": "row 3 lost for good",
        "c": "row 4 is lost",
    }.items():
        await outage.start("buggy", id, text=text)
    page = await browser.get("/failed")
    assert ("2 LookupError: row … lost buggy" in page.words, "data-final" in page.text) == (True, True)
    command = shown_command(await follow(browser, "LookupError: row … lost<"))
    assert sorted((await run_cli(mesh, *command)).lines) == ["a-1", "a-2"]
    cause = command[command.index("--cause") + 1]
    listed = await run_cli(mesh, "run", "ls", "--cause", cause, "--json")
    assert [(row["id"], row["cause_id"]) for row in listed.objects] == [("a-2", cause), ("a-1", cause)]
    newest = await run_cli(mesh, "run", "ls", "--cause", cause, "-n", "1")
    assert (cause in newest.out, "newest 1 of 2" in newest.err) == (True, True)


async def test_retry_does_not_take_other_runs_in_place_of_previewed_ones(
    mesh: Mesh, browser: Browser, outage: Outage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failed_runs, "MAX_RETRIED", 2)
    for id in ("p-1", "p-2", "p-3"):
        await outage.start("payment", id)
    preview = await browser.get("/failed/retry")
    await run_cli(mesh, "run", "retry", "p-1")
    assert "1 run of the preview was skipped" in (await browser.submit("/failed/retry", *preview.hidden)).words
    assert await outage.retries("p-1", "p-2", "p-3") == [1, 1, 0]


async def test_previews_and_confirmations_reject_an_empty_filter(mesh: Mesh, browser: Browser, outage: Outage) -> None:
    await outage.start("payment", "p-1")
    for path, names in (
        ("/bulk/new?verb=remove", ("capability", "cause", "state")),
        ("/failed/retry?top_level=1", ("group", "ids", "workflow", "prefix", "header", "error_type", "since")),
    ):
        for name in names:
            assert (await browser.get(f"{path}&{name}=")).status == 400
            preview = await browser.get(path)
            assert (await browser.submit(path, *preview.hidden, (name, ""))).status == 400
    assert (await outage.retries("p-1"), len(await remaining(mesh))) == ([0], 1)
