"""The pages of limits, agents, events and schedules say what happened."""

from __future__ import annotations

import asyncio
import re
import shlex
from contextlib import closing
from html import unescape
from pathlib import Path

import pytest

import streammesh.web
from streammesh import Agent, Mesh
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.registry.registry import Card
from streammesh.voting.motion import Motion
from streammesh.web.outcomes import DONE
from tests.cli.conftest import Cli
from tests.support.acl_users import Users
from tests.support.eventually import eventually
from tests.support.serving import Serve
from tests.web.browser import Browser
from tests.web.test_run_messages import notice

sharded = pytest.mark.parametrize("mesh", [1, 4], indirect=True)


async def shows(browser: Browser, path: str, *texts: str) -> None:
    async def has() -> bool:
        page = (await browser.get(path)).words
        assert all(text in page for text in texts), page
        return True

    # The checks are cached for longer than this.
    await eventually(has, 12)


@sharded
@pytest.mark.leaves_work
async def test_overview_and_doctor_name_each_limit_that_holds_a_backlog(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    agent, release = Agent("shop"), asyncio.Event()
    agent.limit("one", concurrency=1)
    agent.limit("rated", rate=(1, 3600))
    agent.limit("tenant", concurrency=1, each="key")
    agent.limit("roomy", concurrency=50)

    async def work() -> None:
        await release.wait()

    for name in ("one", "rated", "tenant"):
        agent.capability(f"use-{name}", limits=[name, "roomy"])(work)
    await serve(agent)
    await browser.get("/")
    tasks = [await mesh.enqueue(f"use-{name}", key="acme") for name in ("one", "rated", "tenant") * 3]
    texts = [
        "one has reached its concurrency, and 2 tasks wait",
        "rated has reached its rate, and 2 tasks wait",
        "tenant has reached its concurrency for keys such as acme, and 2 tasks wait",
    ]
    await shows(browser, "/", *texts, "use-one limit one 2")
    await shows(browser, "/checks", *texts)
    found = [finding for finding in await examine_mesh(mesh.store, mesh.keys) if finding.subject.startswith("limit")]
    assert [finding.verdict for finding in found] == ["note"] * 3
    await mesh.queue.cancel([task.id for task in tasks])
    release.set()


async def test_overview_names_a_missing_agent_without_waiting_for_the_next_check(mesh: Mesh, browser: Browser) -> None:
    await shows(browser, "/", "no agent is running")
    await mesh.enqueue("read")
    await shows(browser, "/", "1 waiting for read, which no live agent offers")


async def test_limit_form_applies_only_edited_fields_or_keeps_them(mesh: Mesh, serve: Serve, browser: Browser) -> None:
    agent = Agent("shop")
    agent.limit("rated", concurrency=2, rate=(1, 60), burst=3)
    agent.limit("plain", concurrency=2)

    @agent.capability("read", limits=["rated", "plain"])
    async def read() -> None: ...

    def form(page: str, limit: str) -> dict[str, str]:
        text = page.partition(f'name="limit" value="{limit}">')[2].partition("</form>")[0]
        return dict(re.findall(r'<input[^>]* name="(\w+)"[^>]* value="([^"]*)"', text))

    async def values(name: str) -> tuple[object, ...]:
        limit = await mesh.limits.get(name)
        assert limit
        return limit.concurrency, limit.rate, limit.burst, limit.by

    await serve(agent)
    page = (await browser.get("/limits")).text
    for limit, edits, error in [
        ("rated", {"rate": "", "per": "", "burst": ""}, "enter Rate and Period and Burst again"),
        ("rated", {"concurrency": "", "rate": "9"}, "enter Concurrency again"),
        ("rated", {"per": "0"}, "period"),
        ("plain", {"per": "60", "burst": "4"}, "enter a Rate too"),
    ]:
        before = await values(limit)
        refused = await browser.submit("/limits", limit=limit, act="set", **form(page, limit) | edits)
        assert (refused.status, error in refused.words, await values(limit)) == (400, True, before)
        assert form(refused.text, limit) == form(page, limit) | edits
    for act in ("set", "reset"):
        assert (
            notice(await browser.submit("/limits", limit="rated", act=act, **form(page, "rated"))) == DONE["unchanged"]
        )

    await mesh.limits.set("rated", rate=(100, 60), burst=5, by="olga")
    await browser.submit("/limits", limit="rated", act="set", **form(page, "rated") | {"concurrency": "7"})
    assert await values("rated") == (7, (100, 60), 5, "ada via web")
    await browser.submit("/limits", limit="rated", act="set", **form(page, "rated") | {"per": "30"})
    assert await values("rated") == (7, (100, 30), 5, "ada via web")


@sharded
async def test_drain_that_runs_out_of_time_says_so(mesh: Mesh, serve: Serve, browser: Browser) -> None:
    agent, begun = Agent("shop", grace=0.05), asyncio.Event()

    @agent.capability("render")
    async def render() -> None:
        begun.set()
        await asyncio.Event().wait()

    id, task = await serve(agent), await mesh.enqueue("render")
    await begun.wait()
    await browser.get(f"/agents/{id}")
    assert "grace period" in notice(await browser.submit(f"/agents/{id}", act="drain", sure="yes"))
    await shows(browser, f"/agents/{id}", "Its grace period ran out, so it handed back 1 of its tasks")
    await task.cancel()


async def test_page_of_an_absent_agent_claims_only_what_is_known(mesh: Mesh, browser: Browser) -> None:
    id, _ = await mesh.registry.join(Card("shop", "boot", 0.05, (), {"state": "ready"}))
    await shows(browser, f"/agents/{id}", "not running Its lease has expired")
    assert (browser.page.status, "Drain" in browser.page.text, 'id="fault"' in browser.page.text) == (200, False, False)

    # Release 0.7 has stored such entries.
    await mesh.store.command("XADD", mesh.keys.members, "*", "type", "left", "agent", "old.1", "reason", "left")
    assert re.search(r"It left \S+ ago\.(?!,)", (await browser.get("/agents/old.1")).words)
    assert (await browser.get("/agents/never.1")).status == 404


@sharded
async def test_events_include_every_action_and_the_command_prints_the_same(mesh: Mesh, browser: Browser) -> None:
    await mesh.pause("echo", by="ada")
    await (await mesh.enqueue("echo", id="t-1")).cancel()
    await mesh.registry.record_act("drain", agent="shop.1", by="ada")
    await mesh.registry.record_act("remove", letter="t-2", capability="echo", by="olga")
    await mesh.registry.record_act("beat", by="shop.1")
    for query, expected in {
        "": {"pause", "task.cancelled", "drain", "remove"},
        "word=echo": {"pause", "task.cancelled", "remove"},
        "kind=acts&word=drain": {"drain"},
        "kind=agent.": {"drain"},
        "kind=task.": {"task.cancelled", "remove"},
    }.items():
        page = await browser.get(f"/events?{query}")
        assert set(re.findall(r'class="event">([^<]*)', page.text)) == expected
        command = re.search(r"<code>(streammesh events[^<]*)", page.text)
        assert command
        printed = await asyncio.to_thread(
            Cli(mesh.url, mesh.namespace).ok, *shlex.split(unescape(command[1]))[1:], "--json"
        )
        assert sorted(event["type"] for event in printed.objects) == sorted(expected)


async def test_command_of_a_full_events_page_starts_at_its_oldest_event(mesh: Mesh, browser: Browser) -> None:
    entries = [f"{1_700_000_000_001 + n}-0" for n in range(205)]
    await mesh.store.commands([("XADD", mesh.keys.events(), entry, "type", "task.dead") for entry in entries])
    command = re.search(r"<code>streammesh (events[^<]*)", (await browser.get("/events")).text)
    assert command
    printed = await asyncio.to_thread(Cli(mesh.url, mesh.namespace).ok, *shlex.split(unescape(command[1])), "--json")
    assert [event["entry"] for event in printed.objects] == entries[5:]


async def test_vote_is_cancelled_only_once(mesh: Mesh, browser: Browser) -> None:
    await mesh.votes.open_for_roles(Motion.make("Sign?", ["yes"]), ["legal"], id="v-1")
    await browser.get("/votes/v-1")
    for outcome in ("cancelled", "closed"):
        assert notice(await browser.submit("/votes/v-1", act="cancel", sure="yes")) == DONE[outcome]


async def test_schedule_messages_follow_the_schedule(mesh: Mesh, browser: Browser) -> None:
    await mesh.schedule("often", task="read", every=3600)
    assert "Upcoming" in (await browser.get("/schedules/often")).words
    paused = await browser.submit("/schedules/often", act="pause")
    assert (notice(paused), "Upcoming" in paused.words) == ("Paused.", False)
    assert notice(await browser.submit("/schedules/often", act="pause")) == DONE["unchanged"]
    for _ in range(2):
        assert notice(await browser.submit("/schedules/often", act="run-now")).startswith("Enqueued, but no live agent")
    await mesh.schedules.put("morning", task="read", cron="0 7 * * *", declared="reader")
    await mesh.store.run("schedule_stop", [mesh.keys.prefix()], ["morning", "stop", 1])
    await browser.submit("/schedules/morning", act="pause")
    assert notice(await browser.submit("/schedules/morning", act="resume")) == DONE["undeclared"]


def test_every_reply_that_a_page_passes_on_has_a_message() -> None:
    folder = Path(streammesh.web.__file__).parents[1] / "lua"
    # The clients turn these into errors, or the pages into other keys. The last one is an argument.
    translated = {"ok", "running", "conflict", "full", "unlinked", "unhandled"}
    for script in ("auction_cancel", "run_act", "run_deliver", "task_cancel", "task_retry"):
        returns = re.search(r"(?s)-- Returns(.*?)-- Called by", (folder / f"{script}.lua").read_text())
        assert returns
        replies = set(re.findall(r"\B'([a-z]+)[ ']", returns[1]))
        assert "ok" in replies
        assert replies - translated <= DONE.keys(), script


async def test_events_command_works_for_a_role_that_cannot_read_the_control_stream(mesh: Mesh) -> None:
    await (await mesh.enqueue("echo")).cancel()
    with closing(Users(mesh.url)) as users:
        printed = await asyncio.to_thread(Cli(users.role("producer", mesh.namespace), mesh.namespace).ok, "events")
    assert ("task.cancelled" in printed.out, "actions are left out" in printed.err) == (True, True)
