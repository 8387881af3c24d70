"""Console pages and their actions, used without JavaScript against a real server."""

from __future__ import annotations

import asyncio
import json
import shlex
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, Literal

import click
import pytest
from redis.asyncio import Redis

from streammesh import Agent, Ballot, CallForBids, Mesh, Refusal, Run, __version__
from streammesh.cli.main import root
from streammesh.errors import NoBids, RunFailed
from streammesh.voting.motion import Motion
from streammesh.web.access import Access
from streammesh.web.application import PAGES, application_of
from streammesh.web.console import Console
from tests.support.acl_users import Users
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.serving import Serve
from tests.web.browser import Browser

#: The cause of the dead letters of the shop, as a command takes it.


@dataclass
class Paid:
    amount: int
    reason: str
    fast: bool = False


class Way(Enum):
    CARD = "card"
    BANK = "bank"


@dataclass
class Photo:
    action: Literal["keep", "drop"]
    price: Decimal
    note: str | None = None
    title: str = "untitled"


def shop() -> Agent:
    agent = Agent("shop", slots=4)
    agent.limit("till", concurrency=3)

    @agent.capability("charge", limits=["till"])
    async def charge(order: int, password: str = "") -> dict[str, int]:
        """Charges an order."""
        if order > 100:
            raise ValueError(f"order {order} is too large")
        return {"paid": order}

    @agent.workflow("refund")
    async def refund(run: Run, order: int) -> list[object]:
        first = await run.call("charge", order=order)
        answer = await run.ask("Refund <b>all</b>?", options=["refund", "refuse"], to="finance")
        paid = await run.ask("How much?", schema=Paid)
        return [first, answer, paid.amount, paid.fast, await run.signal("shipped")]

    return agent


async def parked(mesh: Mesh, id: str, at: str) -> None:
    async def there() -> bool:
        head = await mesh.journal.head(id)
        return head.state == "parked" and (at in head.open or at in head.fields.get("waits", ""))

    await eventually(there, what=f"{id} waits at {at}")


@pytest.mark.full
async def test_operator_can_replay_dead_letters_answer_questions_signal_runs_set_limits_and_drain(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    """Find what died of one cause and run it again, answer questions, signal a run, change a limit, drain an agent."""
    agent = await serve(shop())
    tasks = [await mesh.enqueue("charge", order=101 + n, id=id) for n, id in enumerate(("a-1", "b-2", "c-3"))]
    await mesh.results(tasks, raising=False)
    assert "3 dead" in (await browser.get("/")).words
    for place in ("/", "/capabilities/charge"):
        await eventually(lambda place=place: _reads(browser, place, "0 tasks succeeded, 3 did not succeed"))  # type: ignore[misc]
        assert '<path class="bad" d="M287 ' in browser.page.text
    causes = await browser.get("/dead")
    assert "failed: ValueError: order … is too large charge" in causes.words
    group = causes.text.partition("/dead/")[2][:12]
    letters = await browser.get(f"/dead/{group}")
    listed = [one.partition('"')[0] for one in letters.text.split('name="letter" value="')[1:]]
    places = {place.split()[-1]: place for place in listed}
    assert sorted(places) == ["a-1", "b-2", "c-3"]
    assert "Latest payload" in letters.words
    assert "order: 103" in letters.words or '"order": 103' in letters.words
    assert f"streammesh dead ls -c charge --cause {group} -N {mesh.namespace} streammesh" in letters.words
    asked = await browser.submit(f"/dead/{group}", ("letter", places["c-3"]), act="remove")
    assert (
        "Delete these dead letters? They are deleted permanently, and their tasks are not retried. c-3" in asked.words
    )
    assert await mesh.dead.counts() == {"charge": 3}
    kept = await browser.submit(f"/dead/{group}", *asked.hidden)
    assert "Deleted." in kept.text
    assert "c-3" not in kept.words
    assert "its dead letter was removed, but `streammesh task retry c-3 -N" in (await browser.get("/tasks/c-3")).words
    await browser.get(f"/dead/{group}")
    await browser.submit(f"/dead/{group}", ("letter", places["a-1"]), ("letter", places["b-2"]), act="replay")
    assert (await mesh.queue.record("a-1")).attempt >= 1
    acts = (await browser.get("/events?kind=acts")).words
    assert "replay letters 2 letter a-1 b-2 capability charge by ada via web" in acts
    assert "remove letter c-3 capability charge by ada via web" in acts

    run = await mesh.start("refund", order=7, id="r-1")
    await parked(mesh, "r-1", "ask.0")
    assert "Refund <b>all</b>? to finance" in (await browser.get("/inbox")).words
    await browser.get("/inbox/r-1/ask.0")
    wrong = await browser.submit("/inbox/r-1/ask.0", answer="perhaps")
    assert (wrong.status, "expected one of refund, refuse" in wrong.words) == (400, True)
    on = await browser.submit("/inbox/r-1/ask.0", answer="refund", note="it was broken")
    assert "Your answer was recorded" in on.text
    late = await browser.submit("/inbox/r-1/ask.0", answer="refuse")
    assert (late.status, "ada has already answered question" in late.words) == (409, True)
    await parked(mesh, "r-1", "ask.1")
    form = await browser.get("/inbox/r-1/ask.1")
    assert 'name="field.amount"' in form.text
    fields = [("field.amount", "480"), ("field.reason", ""), ("field.fast", "true")]
    await browser.submit("/inbox/r-1/ask.1", *fields)
    await parked(mesh, "r-1", "shipped")
    await eventually(lambda: _reads(browser, "/runs/r-1", "waits for signal shipped"))
    page = browser.page
    assert "by ada: it was broken" in page.words
    assert page.text.count("<rect") >= 3
    await browser.submit("/runs/r-1", act="signal", name="shipped", payload='{"by": "post"}')
    assert await run.result(20) == [{"paid": 7}, "refund", 480, True, {"by": "post"}]

    await eventually(lambda: _reads(browser, "/limits", "0 of 3 in use"))
    assert "set by ada via web" in (await browser.submit("/limits", limit="till", act="set", concurrency="9")).words
    assert (await mesh.limits.get("till")).concurrency == 9  # type: ignore[union-attr]
    assert "Reset to code values" in (await browser.get("/limits")).words
    await browser.submit("/limits", limit="till", act="reset")
    assert (await mesh.limits.get("till")).concurrency == 3  # type: ignore[union-attr]

    acts = (await browser.get("/events?kind=acts&word=ada")).words
    assert "ask.answered run r-1 question r-1/ask.0 by ada" in acts
    assert "signal run r-1 name shipped by ada via web" in acts
    assert "limit.changed limit till by ada via web concurrency 9" in acts
    assert "limit.changed limit till by ada via web reset to the declared values" in acts
    assert "by ada" not in (await browser.get("/events?kind=acts&word=olga")).words
    assert "limit.changed limit till by ada via web" in (await browser.get("/events?word=ada")).words

    assert f"Version {__version__}" in (await browser.get(f"/agents/{agent}")).words
    assert f"ago {__version__}" in (await browser.get("/agents")).words
    assert "outlast its grace period" in (await browser.get(f"/agents/{agent}")).words
    asked = await browser.submit(f"/agents/{agent}", act="drain")
    assert f"{agent} Drain this agent Go back" in asked.words
    assert [one.state for one in await mesh.agents()] == ["ready"]
    assert "is draining" in (await browser.submit(f"/agents/{agent}", *asked.hidden)).text
    await eventually(lambda: _no_agents(mesh))
    gone = await browser.get(f"/agents/{agent}")
    assert (gone.status, "ago, after finishing its tasks." in gone.words) == (200, True)


async def _reads(browser: Browser, path: str, words: str) -> bool:
    return words in (await browser.get(path)).words


async def _no_agents(mesh: Mesh) -> bool:
    return not await mesh.agents()


async def test_operator_can_find_inspect_cancel_and_retry_a_task(mesh: Mesh, browser: Browser) -> None:
    await mesh.enqueue("read", {"text": "x", "api_key": "k-123", "max_tokens": 7}, id="t-1", headers={"token": "k-9"})
    assert "t-1 queued read" in (await browser.get("/tasks")).words
    assert "t-1" not in (await browser.get("/tasks?state=dead")).words.split()
    assert "t-1" not in (await browser.get("/tasks?state=open&capability=other")).words.split()
    page = await browser.get("/find?id=t-1")
    assert "queued waiting" in page.words
    assert "no live agent offers read" in page.words
    assert '"max_tokens": 7' in page.words
    assert "k-123" not in page.text
    assert "k-9" not in page.text
    assert f"streammesh task explain t-1 -N {mesh.namespace} redis-cli" in page.words
    assert f"HGETALL '{mesh.keys.task('t-1')}'" in page.words
    done = await browser.submit("/tasks/t-1", act="cancel", sure="yes")
    assert "cancelled by ada via web" in done.words
    again = await browser.submit("/tasks/t-1", act="retry")
    assert "Queued again" in again.text
    assert (await browser.submit("/tasks/t-1", act="explode")).status == 400
    assert (await browser.get("/tasks/none")).status == 404
    nothing = await browser.get("/find?id=none")
    assert (nothing.status, '<nav aria-label="Pages"' in nothing.text) == (404, True)
    assert "Not found nothing in this mesh has the ID, ID prefix, name or header 'none'" in nothing.words
    await mesh.enqueue_many("read", [{}] * 51)
    assert "Showing the newest 50. Show 300" in (await browser.get("/tasks")).words
    assert (await browser.get("/tasks?state=open&capability=&limit=300")).text.count('<td class="id">') == 52


async def test_capabilities_and_schedules_can_be_paused_and_resumed(mesh: Mesh, browser: Browser) -> None:
    await mesh.enqueue("read", id="t-1")
    await browser.get("/capabilities/read")
    assert "paused by ada via web" in (await browser.submit("/capabilities/read", act="pause")).words
    assert "read paused by ada via web" in (await browser.get("/")).words
    assert await mesh.registry.paused(["read"]) == {"read"}
    await browser.submit("/capabilities/read", act="resume")
    assert await mesh.registry.paused(["read"]) == frozenset()

    await mesh.schedule("morning", task="read", cron="0 7 * * *", tz="Europe/Berlin")
    assert "morning active read no agent 0 7 * * * Europe/Berlin" in (await browser.get("/schedules")).words
    await browser.get("/schedules/morning")
    assert "paused by ada via web" in (await browser.submit("/schedules/morning", act="pause")).words
    started = await browser.submit("/schedules/morning", act="run-now")
    assert "Task of read morning~" in started.words
    assert "schedule.run schedule morning by ada via web" in (await browser.get("/events?kind=acts")).words


async def test_schedule_shows_its_priority_and_deadline(mesh: Mesh, browser: Browser) -> None:
    await mesh.schedule("morning", task="read", cron="0 7 * * *", priority="high", deadline=600)
    assert "Priority high Deadline 600 s" in (await browser.get("/schedules/morning")).words


async def test_workflow_cannot_be_paused_as_a_capability(mesh: Mesh, browser: Browser) -> None:
    await mesh.start("digest")
    await browser.get("/runs")
    refused = await browser.submit("/capabilities/digest", act="pause")
    assert (refused.status, "digest is a workflow" in refused.words) == (400, True)


async def test_stopped_schedule_shows_its_cause(mesh: Mesh, browser: Browser) -> None:
    await mesh.schedules.put("morning", task="read", cron="0 7 * * *", declared="reader")
    await mesh.store.run("schedule_stop", [mesh.keys.prefix(mesh.keys.shard_of("morning"))], ["morning", "stop", 1])
    assert "morning stopped read" in (await browser.get("/schedules")).words
    page = (await browser.get("/schedules/morning")).words
    assert ("stopped because agent reader no longer declares it" in page, "Upcoming" in page) == (True, False)
    assert "schedule.stopped schedule morning" in (await browser.get("/events?kind=schedule.")).words


async def test_operator_can_pause_resume_cancel_and_terminate_a_run(mesh: Mesh, browser: Browser) -> None:
    await mesh.start("digest", id="d-1")
    assert "queued digest" in (await browser.get("/runs?state=open")).words.partition("d-1 ")[2]
    await browser.get("/runs/d-1")
    assert "paused by ada via web" in (await browser.submit("/runs/d-1", act="pause")).words
    await browser.submit("/runs/d-1", act="resume")
    await mesh.store.command("HSET", mesh.keys.run("d-1"), "client", "gone")  # It has begun.
    await browser.submit("/runs/d-1", act="cancel", sure="yes")
    assert "Terminated." in (await browser.submit("/runs/d-1", act="terminate", sure="yes")).text
    assert "has already ended" in (await browser.submit("/runs/d-1", act="cancel", sure="yes")).text
    acts = (await browser.get("/events?kind=acts")).words
    for verb in ("pause", "resume", "cancel", "terminate"):
        assert f"run.{verb} run d-1 by ada via web" in acts
    assert "cancelled digest" in (await browser.get("/find?id=digest")).words.partition("d-1 ")[2]


async def test_stored_data_is_escaped_on_every_page(mesh: Mesh, redis: Redis, browser: Browser) -> None:
    """Markup, templates, escapes of terminals and marks of direction, wherever a stranger can write."""
    evil = "<img src=x onerror=alert(1)></script>{{7*7}}\x1b[31m\u202e'\"&"
    keys = mesh.keys
    text = json.dumps({evil: evil})
    await redis.sadd(keys.caps(), evil, "read")
    await redis.hset(keys.cap("read"), mapping={"paused": evil, "description": evil, "takes": evil, evil: evil})
    names = ("capability", "error", "error_detail", "agent", "enqueued_at", "key", evil)
    fields: dict[Any, Any] = dict.fromkeys(names, evil)
    await redis.hset(keys.task("t-1"), mapping={**fields, "state": "dead", "payload": text, "result": evil})
    await redis.xadd(keys.dead("read"), {"id": evil, "reason": evil, "error": evil, "at": evil, "payload": evil})
    await redis.zadd(keys.letters(), {"read": 1})
    await redis.xadd(keys.events(), {"type": evil, "task": evil, "msg": evil, evil: evil})
    await redis.xadd(keys.control, {"type": "pause", "by": evil})
    await redis.zadd(keys.agents, {f"{evil}.1": 1, "a.1": 1})
    await redis.hset(
        keys.agent("a.1"), mapping={"state": evil, "name": evil, "host": evil, "capabilities": f"read {evil}"}
    )
    await redis.sadd(keys.limits, "till")
    await redis.hset(keys.limit("till"), mapping={"by": evil, "capabilities": "read", "concurrency": evil})
    await redis.sadd(keys.schedules(), "s")
    await redis.hset(keys.schedule("s"), mapping={"state": evil, "task": evil, "cron": evil, "tz": evil, "input": evil})
    question = json.dumps({"question": evil, "to": evil, "options": [evil]})
    await redis.hset(
        keys.run("r-1"), mapping={"state": "parked", "capability": evil, "open ask.0": f"ask 0 0 {question}"}
    )
    await redis.zadd(keys.asks(), {"r-1 ask.0": 1})
    await redis.rpush(
        keys.journal("r-1"),
        json.dumps({"what": "start", "workflow": evil, "input": {evil: evil}, "version": 1, "at": evil}),
    )
    there = ("/tasks/t-1", "/runs/r-1", "/inbox/r-1/ask.0", "/capabilities/read", "/agents/a.1", "/schedules/s")
    for path in [*(path for path, _, _ in PAGES if "{" not in path), *there, "/tasks?state=all", "/events?kind=acts"]:
        page = await browser.get(path)
        assert page.status < 500, path
        for raw in ("\x1b", "\u202e", "49\\x1b", *(["<img src=x", "</script>{"] if path != "/metrics" else [])):
            assert raw not in page.text, (path, raw)
    assert (
        "&lt;img src=x onerror=alert(1)&gt;&lt;/script&gt;{{7*7}}\\x1b[31m\\u202e"
        in (await browser.get("/events")).text
    )


async def test_answer_form_accepts_plain_text_without_json_quotes(mesh: Mesh, serve: Serve, browser: Browser) -> None:
    """Listed texts are chosen, and a text is typed as it is, whatever type of Python it stands for."""
    agent = Agent("album")

    @agent.workflow("sell")
    async def sell(run: Run) -> list[str]:
        way = await run.ask("By what way?", schema=Way)
        photo = await run.ask("And the photo?", schema=Photo)
        return [way.name, photo.action, str(photo.price), str(photo.note), photo.title]

    await serve(agent)
    run = await mesh.start("sell", id="r-1")
    await parked(mesh, "r-1", "ask.0")
    assert '<button name="answer" value="card">' in (await browser.get("/inbox/r-1/ask.0")).text
    await browser.submit("/inbox/r-1/ask.0", answer="card")
    await parked(mesh, "r-1", "ask.1")
    form = (await browser.get("/inbox/r-1/ask.1")).text
    assert '<option value="drop">drop</option>' in form
    assert "JSON" not in form
    assert 'name="field.price" value="" type="number"' in form
    fields = {"action": "drop", "price": "12.5", "note": "too dark", "title": ""}
    await browser.submit("/inbox/r-1/ask.1", *((f"field.{name}", said) for name, said in fields.items()))
    assert await run.result(20) == ["CARD", "drop", "12.5", "too dark", ""]


@pytest.mark.full
async def test_pages_get_503_during_a_redis_outage_and_then_recover(tmp_path: Path, access: Access) -> None:
    server = Server("valkey", tmp_path)
    server.start()
    try:
        async with Mesh.connect(server.url, patience=0.5) as mesh:
            browser = Browser(application_of(Console(mesh, access)))
            await browser.get(f"/login?code={access.code('ada')}")
            await mesh.enqueue("read", id="t-1")
            assert (await browser.get("/tasks/t-1")).status == 200
            server.stop()
            await eventually(lambda: _reads(browser, "/", "Redis is unavailable"))
            assert browser.page.status == 503
            probe = Browser(browser.app)
            # It may say for a second more what it saw last.
            await eventually(lambda: _reads(probe, "/healthz", "Redis is unavailable"))
            assert probe.page.status == 503
            assert server.url.partition("//")[2].partition("/")[0] in browser.page.words
            server.start()
            await eventually(lambda: _reads(browser, "/tasks/t-1", "no live agent offers read"))
    finally:
        server.stop()


async def test_votes_and_auctions_are_shown_and_an_open_vote_can_be_cancelled(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    agent, over = Agent("shop"), asyncio.Event()

    @agent.votes("taste")
    async def undecided(ballot: Ballot) -> None:
        await over.wait()

    @agent.bids("read")
    async def bid(call: CallForBids) -> Refusal:
        return Refusal("no time")

    @agent.capability("read")
    async def read() -> None: ...

    shop = await serve(agent)
    await mesh.votes.open(
        Motion.make("Which <b>?", ["first", "second"], topic="taste", deadline=60), {shop: 2}, id="v-1"
    )
    await mesh.votes.choose("v-1", shop, "second")
    await mesh.votes.open(Motion.make("And then?", ["a", "b"], topic="taste", deadline=60), {shop: 1}, id="v-2")
    auction = await mesh.auction("read", id="a-1", bidders=["shop"], fallback="none")
    page = await browser.get("/decisions")
    assert "Which <b>? decided second majority" in page.words
    assert "And then? open –" in page.words
    assert f"{shop} 2 second" in (await browser.get("/votes/v-1")).words
    assert "Options a b Ballots" in (await browser.get("/votes/v-2")).words
    assert "cancelled by ada via web" in (await browser.submit("/votes/v-2", act="cancel", sure="yes")).words
    with pytest.raises(NoBids):
        await auction.result(10)
    assert f"{shop} refusal" in (await browser.get("/auctions/a-1")).words
    assert "all_refused" in browser.page.words
    await mesh.votes.open_for_roles(Motion.make("Sign?", ["yes"]), ["legal"], id="v-3")
    assert "Deadline none Options yes Ballots Role Weight Response legal 1" in (await browser.get("/votes/v-3")).words
    await mesh.votes.cancel("v-3")
    await mesh.votes.open_for_roles(Motion.make("Sign?", ["yes", "<no>"], veto={"legal": "<no>"}), ["legal"], id="v-4")
    assert "Quorum 1 of 1 Veto legal can force <no>" in (await browser.get("/votes/v-4")).words
    await mesh.votes.cancel("v-4")
    assert (await browser.get("/votes/none")).status == 404
    over.set()


@pytest.mark.full
async def test_console_shows_which_task_holds_a_limit_slot_and_can_skip_a_dead_task_that_blocks_its_key(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    """On the page of the capability whose tasks wait. A dead task that holds up its key is skipped."""
    agent, over = Agent("ann"), asyncio.Event()
    agent.limit("ledger", concurrency=1)
    agent.limit("chat", each="key", strict=True, on_dead="stop")

    @agent.capability("book", limits=["ledger"])
    async def book() -> None:
        await over.wait()

    @agent.capability("say", limits=["chat"])
    async def say(n: int) -> None:
        if n == 0:
            raise ValueError("bad word")

    await serve(agent)
    await mesh.enqueue("book", id="b-0")
    await eventually(lambda: _reads(browser, "/limits", "1 of 1 in use · 0 waiting"))
    await mesh.enqueue("book", id="b-1")
    await eventually(lambda: _reads(browser, "/capabilities/book", "limit ledger : 1 of 1 in use. b-0 has held a slot"))
    assert 'href="/limits#limit-ledger"' in browser.page.text
    found = await browser.request("GET", "/find?id=ledger")
    assert found.headers["location"] == "/limits#limit-ledger"
    assert 'href="/capabilities/book"' in (await browser.get("/limits")).text
    changed = await browser.submit(
        "/limits", limit="ledger", act="set", concurrency="1", rate="500", per="60", burst=""
    )
    assert "1 of 1 in use · 500 in 60 s" in changed.words
    nothing = await browser.submit("/limits", limit="ledger", act="set", concurrency="", was_concurrency="1")
    assert (nothing.status, "enter Concurrency again" in nothing.words) == (400, True)

    await mesh.results([await mesh.enqueue("say", n=0, key="ada", id="s-0")], raising=False)
    last = await mesh.enqueue("say", n=1, key="ada", id="s-1")
    await eventually(lambda: _reads(browser, "/capabilities/say", "s-0 is dead and blocks key ada"))
    assert "s-0 is dead and blocks key ada Skip task" in (await browser.get("/limits")).words
    assert "Skipped" in (await browser.submit("/limits", limit="chat", key="ada", act="skip")).text
    await last.result(20)
    assert "limit.skipped limit chat key ada task s-0 by ada via web" in (await browser.get("/events?kind=acts")).words
    over.set()


async def test_failed_run_page_offers_retry_and_the_fork_command(mesh: Mesh, serve: Serve, browser: Browser) -> None:
    await serve(shop())
    with pytest.raises(RunFailed):
        await (await mesh.start("refund", order=101, id="r-1")).result(20)
    assert "streammesh run fork r-1 --from charge.0" in (await browser.get("/runs/r-1")).words
    assert 'value="retry"' in browser.page.text
    assert "Retrying." in (await browser.submit("/runs/r-1", act="retry")).text
    assert (await mesh.run("r-1").head()).fields["retries"] == "1"


@pytest.mark.full
async def test_every_page_shows_working_cli_and_redis_cli_commands(mesh: Mesh, serve: Serve, browser: Browser) -> None:
    """And that command is one, and that line works."""
    agent = await serve(shop())
    await mesh.enqueue("other", id="t-1")
    await mesh.schedule("morning", task="read", every=3600)
    await mesh.start("refund", order=7, id="r-1")
    await mesh.votes.open(Motion.make("Which?", ["a", "b"], deadline=60), {agent: 1}, id="v-1")
    await parked(mesh, "r-1", "ask.0")
    there = ("/tasks/t-1", "/runs/r-1", "/inbox/r-1/ask.0", "/capabilities/charge", f"/agents/{agent}", "/votes/v-1")
    texts = ("/metrics", "/metrics/pool", "/healthz")
    lists = [path for path, _, _ in PAGES if "{" not in path and path not in texts]
    for path in [*lists, *there, "/schedules/morning", "/flows/t-1"]:
        page = await browser.get(path)
        assert page.status == 200, path
        _, command, line = page.words.rpartition("Equivalent commands")[2].partition("streammesh ")
        words, _, asked = line.partition("redis-cli")
        assert command, path
        found: click.Command | None = root
        for word in shlex.split(words):
            if isinstance(found, click.Group):
                found = found.get_command(click.Context(root), word)
        assert found is not None, (path, words)
        said = shlex.split(asked.partition("These commands are for")[0])
        place = next(n for n, word in enumerate(said) if word.isupper())
        await mesh.store.command(*said[place:])


@pytest.mark.full
async def test_read_only_console_has_no_buttons_and_rejects_posts(
    mesh: Mesh, serve: Serve, redis: Redis, access: Access
) -> None:
    """It has no buttons, and whatever a form says, nothing is changed; its user in the server may only read."""
    agent = await serve(shop())
    await mesh.enqueue("other", id="t-1")
    await mesh.schedule("morning", task="read", every=3600)
    await mesh.start("refund", order=7, id="r-1")
    await parked(mesh, "r-1", "ask.0")
    vote = await mesh.votes.open(Motion.make("Which?", ["a", "b"], deadline=60), {agent: 1})
    access.read_only = True
    users = Users(mesh.url)
    url = users.role("observer", mesh.namespace)
    async with Mesh(url, mesh.namespace, shards=None, patience=3, name="console", unsafe=True, looking=True) as own:
        browser = Browser(application_of(Console(own, access)))
        await browser.get(f"/login?code={access.code('ada')}")
        await browser.get("/")
        things = {"id:path": "t-1", "id": agent, "name": "other"}
        shown = ["/runs/r-1", "/inbox/r-1/ask.0", "/schedules/morning", f"/votes/{vote}", "/tasks?state=all"]
        for path, _, act in PAGES:
            for name, value in things.items():
                path = path.replace(f"{{{name}}}", value)
            shown.append(path)
            if act:
                refused = await browser.submit(path, act="pause", answer="refund", limit="till", concurrency="0")
                assert (refused.status, "read-only" in refused.text) == (403, True), path
        for path in shown:
            page = await browser.get(path)
            assert page.status in (200, 404), path
            assert page.text.count('method="post"') <= 1, path  # to leave
    assert users.refused() == []
    users.close()
    assert (await mesh.queue.record("t-1")).state == "queued"


async def test_console_reports_that_the_unique_key_of_a_dead_letter_is_taken(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    await serve(shop())
    task = await mesh.enqueue("charge", order=101, unique="k")
    await mesh.results([task], raising=False)
    await mesh.enqueue("charge", order=102, unique="k", delay=3600)
    letter = await mesh.dead.letter(task.id)
    assert letter is not None
    group = (await browser.get("/dead")).text.partition("/dead/")[2][:12]
    await browser.get(f"/dead/{group}")
    replayed = await browser.submit(
        f"/dead/{group}", ("letter", f"{letter.shard} {letter.entry} charge {task.id}"), act="replay"
    )
    retried = await browser.submit(f"/tasks/{task.id}", act="retry")
    for page in (replayed, retried):
        assert "another task holds" in page.text
    assert await mesh.dead.counts() == {"charge": 1}
