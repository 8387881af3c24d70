"""Bulk operations from the console are counted first, then applied once per item, even if the console is killed."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh
from streammesh.inspection.letter_groups import digest_of
from tests.support.eventually import eventually
from tests.support.serving import Serve
from tests.web.browser import Browser

LETTERS = 10_000
#: The console as it is, but that it is killed before its twentieth step of an act.
CONSOLE = """
import os, signal, sys
from streammesh.cli.main import run
from streammesh.tasks.bulk_acts import BulkActs

step, left = BulkActs._step, [20]

async def dying(self, *args):
    left[0] -= 1
    if not left[0]:
        os.kill(os.getpid(), signal.SIGKILL)
    return await step(self, *args)

BulkActs._step = dying
sys.exit(run(["--url", URL, "--namespace", SPACE, "--json", "web", "--port", "0"]))
"""


def replay_all(link: str) -> str:
    """Do what a person does in the console; return the address of the act."""
    parts = urlsplit(link)
    place = f"/bulk/new?verb=replay&cause={digest_of('charge failed: ValueError: order … is too large')}"
    with closing(HTTPConnection(parts.hostname or "", parts.port, timeout=60)) as line:

        def ask(verb: str, path: str, body: str = "", **headers: str) -> tuple[str, str, str]:
            named = {"accept": "text/html", "sec-fetch-site": "same-origin", **headers}
            line.request(verb, path, body.encode(), named)
            answer = line.getresponse()
            return answer.read().decode(), answer.getheader("set-cookie", ""), answer.getheader("location", "")

        cookie = ask("GET", f"{parts.path}?{parts.query}")[1].partition(";")[0]
        page, _, _ = ask("GET", place, cookie=cookie)
        assert f"<b>{LETTERS}</b> match" in page
        fields = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page))
        return ask("POST", place, urlencode({**fields, "typed": str(LETTERS)}), cookie=cookie)[2]


@pytest.mark.costly
@pytest.mark.full
async def test_dead_letters_are_replayed_once_even_if_the_console_is_killed(
    mesh: Mesh, serve: Serve, redis: Redis, script: Callable[[str], subprocess.Popen[str]]
) -> None:
    ran: Counter[int] = Counter()
    agent = Agent("worker", slots=100)

    @agent.capability("charge")
    async def charge(n: int) -> None:
        ran[n] += 1

    await serve(agent)
    pipe = redis.pipeline(transaction=False)
    for n in range(LETTERS + 1):
        error = f"ValueError: order {n} is too large" if n < LETTERS else "OSError: another cause"
        letter: dict[Any, Any] = {"id": f"t-{n}", "payload": json.dumps({"n": n}), "reason": "failed", "error": error}
        pipe.xadd(mesh.keys.dead("charge"), letter)
    pipe.zadd(mesh.keys.letters(), {"charge": 1})
    await pipe.execute()
    console = script(CONSOLE)
    assert console.stdout
    said = json.loads(await asyncio.to_thread(console.stdout.readline))
    act = (await asyncio.to_thread(replay_all, said["link"])).partition("?")[0].rpartition("/")[2]
    assert await asyncio.to_thread(console.wait, 60) == -9
    assert (await mesh.bulk.get(act)).done < LETTERS

    await eventually(lambda: len(ran) == LETTERS, timeout=60)
    one = await mesh.bulk.get(act)
    assert (one.state, one.done, one.refused) == ("done", LETTERS, 0)
    assert set(ran.values()) == {1}
    assert await mesh.dead.counts() == {"charge": 1}


async def test_bulk_operation_must_be_confirmed_by_typing_the_number_of_matching_tasks(
    mesh: Mesh, browser: Browser
) -> None:
    await mesh.enqueue_many("read", [{"n": n} for n in range(101)])
    await mesh.enqueue("write", id="t-1")
    assert (
        "/bulk/new?verb=cancel&amp;state=queued&amp;capability=read"
        in (await browser.get("/tasks?state=queued&capability=read")).text
    )
    place = "/bulk/new?verb=cancel&state=queued&capability=read"
    assert "101 matches: capability read, state queued" in (await browser.get(place)).words
    assert "streammesh task cancel --state queued -c read" in browser.page.words
    choice = dict(browser.page.hidden)
    refused = await browser.submit(place, **choice)
    assert (refused.status, "type the number 101" in refused.words) == (400, True)
    await browser.get(place)
    begun = await browser.submit(place, **choice, typed="101")
    assert "Cancel: capability read, state queued" in begun.words
    assert "Started." not in begun.text
    assert 'href="/tasks?state=all&amp;capability=read"' in begun.text

    async def done() -> bool:
        return "101 of 101" in (await browser.get("/bulk")).words

    await eventually(done)
    acts = (await browser.get("/events?kind=acts")).words
    assert re.search(r"task\.cancelled task \S+ capability read by ada via web and 100 more", acts)
    assert "verb cancel count 101 by ada via web capability read, state queued" in acts
    assert (await mesh.queue.record("t-1")).state == "queued"
    assert (await browser.get("/bulk/new?verb=explode")).status == 400
    assert (await browser.get("/bulk/none")).status == 404
