"""The question pages deliver what was typed to the question that was shown, and say what became of it."""

from __future__ import annotations

import asyncio
import random
import re
import time
from dataclasses import dataclass
from datetime import date
from html import unescape
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import StoreUnavailable
from streammesh.inspection.runs import answer_verdict
from streammesh.web.access import Access, QuestionLink
from tests.cli.conftest import Cli
from tests.runs.test_question_cases import work
from tests.support.eventually import eventually
from tests.support.seeds import SEED
from tests.support.serving import Serve
from tests.web.browser import Answer, Browser
from tests.web.test_pages import parked

pytestmark = pytest.mark.leaves_work
shards = pytest.mark.parametrize("mesh", [1, 4], indirect=True)
channels = pytest.mark.parametrize("via", ["web", "link"])


@dataclass
class Refund:
    amount: int
    reason: str

    def __post_init__(self) -> None:
        if self.amount == 13:
            raise ValueError("13 is unlucky")
        if self.amount == 14:
            raise ConnectionError("cannot reach db.internal")


SCHEMAS = {"refund": Refund, "text": str, "bool": bool, "date": date, "int": int, "list": list[str]}


def desk() -> Agent:
    agent = Agent("desk", gossip=False)

    @agent.workflow("ask")
    async def ask(run: Run, schema: str = "", options: list[str] | None = None, text: str = "Well?") -> Any:
        answer = await run.ask(text, schema=SCHEMAS.get(schema), options=options, details=True)
        return [answer.value, answer.note]

    return agent


async def place_of(mesh: Mesh, access: Access, via: str, run: str = "r") -> str:
    await parked(mesh, run, "ask.0")
    question = await mesh.inbox.question(run)
    key = access.question_key(question.id, QuestionLink(int(time.time()) + 600, question.asked_ms, "carl", False))
    return f"/inbox/{question.id}" if via == "web" else f"/answer/{question.id}?key={key}"


def controls(page: Answer) -> dict[str, str]:
    """Return the fields that a browser would submit from the answer form."""
    form = re.search(r'(?s)<form method="post"[^>]*answer">.*?</form>', page.text)
    assert form, page.words
    inputs = re.findall(r'<input[^>]* name="([^"]*)"[^>]* value="([^"]*)"', form[0])
    areas = re.findall(r'(?s)<textarea[^>]* name="([^"]*)"[^>]*>\n?(.*?)</textarea>', form[0])
    return {name: unescape(text) for name, text in inputs + areas if name != "word"}


async def send(browser: Browser, place: str, page: Answer, **typed: str) -> Answer:
    action = re.search(r'<form method="post" action="([^"]*)" class="fields answer"', page.text)
    fields = controls(page) | {name.replace("_", "."): text for name, text in typed.items()}
    sent = [(name, text.replace("\n", "\r\n")) for name, text in fields.items()]
    return await browser.submit(action[1] if action else place, *sent)


@shards
@channels
async def test_answer_that_only_the_workflow_rejects_can_be_corrected(
    mesh: Mesh, serve: Serve, browser: Browser, access: Access, via: str
) -> None:
    await serve(desk())
    run = await mesh.start("ask", schema="refund", id="r")
    place = await place_of(mesh, access, via)
    first = page = await browser.get(place)
    for _ in range(2):
        page = await send(browser, place, page, field_amount="13", field_reason="torn", note="sorry")
        assert (page.status, "13 is unlucky" in page.words, "recorded" in page.words) == (400, True, False)
        assert [controls(page)[name] for name in ("field.amount", "field.reason", "note")] == ["13", "torn", "sorry"]
    if via == "link":
        assert "13 is unlucky" in (await browser.get(place)).words
    # A tab that still shows the first question does not answer the third.
    stale = await browser.submit(place, ("field.amount", "1"), asked=controls(first)["asked"])
    assert (stale.status, "Nothing was sent" in stale.words) == (400, True)
    assert "the run continues" in (await send(browser, place, page, field_amount="12")).text
    assert await run.result(10) == [{"amount": 12, "reason": "torn"}, "sorry"]
    assert (await browser.get("/runs/r")).words.count("13 is unlucky rejected") == 2


async def test_link_shows_no_internal_error(
    mesh: Mesh, serve: Serve, browser: Browser, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    await serve(desk())
    await mesh.start("ask", schema="refund", id="r")
    place = await place_of(mesh, access, "link")
    form = await browser.get(place)
    invalid = await browser.submit(place, answer="[]")
    assert (invalid.status, "streammesh" in invalid.words) == (400, False)
    for page in (await send(browser, place, form, field_amount="14"), await browser.get(place)):
        assert ("could not be validated" in page.words, "db.internal" in page.text) == (True, False)
    assert "db.internal" in (await mesh.inbox.question("r")).problem

    async def fail(id: str) -> None:
        raise StoreUnavailable("no answer from redis.internal")

    monkeypatch.setattr(mesh.inbox, "question", fail)
    for page in (await browser.get(place), await browser.submit(place, answer="{}")):
        assert (page.status, "redis.internal" in page.text) == (503, False)


async def test_link_does_not_open_the_next_question_of_a_loop(
    mesh: Mesh, serve: Serve, browser: Browser, access: Access
) -> None:
    agent = Agent("desk")

    @agent.workflow("twice")
    async def twice(run: Run) -> Any:
        return [await run.ask("Well?", schema=Refund) for _ in range(2)]

    await serve(agent)
    await mesh.start("twice", id="r")
    place = await place_of(mesh, access, "link")
    await send(browser, place, await browser.get(place), field_amount="1")
    await mesh.inbox.answer("r/ask.1", {"amount": 13, "reason": ""})
    await parked(mesh, "r", "ask.2")
    assert (await browser.get(place)).status == 410


async def test_cli_reports_a_rejection(mesh: Mesh, serve: Serve) -> None:
    await serve(desk())
    await mesh.start("ask", schema="refund", id="r")
    await parked(mesh, "r", "ask.0")
    said = await asyncio.to_thread(Cli(mesh.url, mesh.namespace), "inbox", "answer", "r", "amount:=13", "reason=x")
    assert (said.code, said.out) == (2, "")
    assert re.search(r"13 is unlucky.* inbox answer r/ask\.1", said.err)


@shards
async def test_old_tab_and_link_cannot_reach_a_new_run_with_the_same_id(
    mesh: Mesh, browser: Browser, access: Access
) -> None:
    run = await mesh.start("ask", schema="refund", id="r", text="Refund 5?", headers={"tenant": "a"})
    await work(mesh, desk())
    link, old = await place_of(mesh, access, "link"), await browser.get("/inbox/r/ask.0")
    assert [name for name, _ in old.hidden].count("asked") == 2
    await mesh.erase(header={"tenant": "a"})
    run = await mesh.start("ask", schema="refund", id="r", text="Refund 5000?")

    async def link_is_gone() -> bool:
        return (await browser.get(link)).status == 410

    for path in ("ask.0", "ask.1"):
        await work(mesh, desk())
        refused = await send(browser, "", old, field_amount="5", field_reason="5 is fine")
        assert (refused.status, "5 is fine" in refused.words) == (409, True)
        declined = await browser.submit("/inbox/r/ask.0", asked=controls(old)["asked"], act="decline", sure="yes")
        assert declined.status == 409
        # A page may share a read that is up to a second old.
        await eventually(link_is_gone)
        await browser.get("/inbox/r")
        await mesh.inbox.answer(f"{run.id}/{path}", {"amount": 13, "reason": ""})


@channels
async def test_message_says_why_the_run_does_not_continue(
    mesh: Mesh, serve: Serve, browser: Browser, access: Access, via: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def answered(id: str) -> str:
        place = places[id]
        return (await send(browser, place, await browser.get(place), answer="yes")).text

    runs = [await mesh.start("ask", id=id) for id in ("paused", "alone", "busy")]
    await work(mesh, desk())
    places = {run.id: await place_of(mesh, access, via, run.id) for run in runs}
    await runs[0].pause()
    assert "is paused until" in await answered("paused")
    assert "no agent is running" in await answered("alone")
    monkeypatch.setattr(answer_verdict, "POLLS", 0)
    assert "has not confirmed it yet" in await answered("busy")


@channels
async def test_loser_of_a_race_sees_their_text_and_the_decline(
    mesh: Mesh, browser: Browser, access: Access, via: str
) -> None:
    await mesh.start("ask", id="r")
    await work(mesh, desk())
    place = await place_of(mesh, access, via)
    page = await browser.get(place)
    await mesh.inbox.decline("r", by="ann")
    words = (await send(browser, place, page, answer="my long answer", note="my note")).words
    assert re.search("ann has (already )?declined.*my long answer.*my note", words)


@pytest.mark.parametrize(
    ("schema", "control", "typed", "value"),
    [
        ("bool", '<button name="answer" value="false">No', {"answer": "false"}, False),
        ("date", 'type="date"', {"field_answer": "2027-12-31"}, "2027-12-31"),
        ("int", 'type="number"', {"field_answer": "007"}, 7),
        ("list", "Answer (JSON)", {"answer": '["a"]'}, ["a"]),
    ],
)
async def test_simple_question_has_a_fitting_control(
    mesh: Mesh, browser: Browser, schema: str, control: str, typed: dict[str, str], value: Any
) -> None:
    run = await mesh.start("ask", schema=schema, id="r")
    await work(mesh, desk())
    page = await browser.get("/inbox/r/ask.0")
    assert control in page.text
    if schema == "list":
        assert "not JSON: trailing comma" in (await send(browser, "", page, answer='["a",]')).words
    await send(browser, "", page, **typed)
    await work(mesh, desk())
    assert await run.result(0) == [value, ""]


PIECES = [
    *" \t\n\xa0\u3000\u202f\u200c\u200d\u2028\u202e\\\"'<>&%+=",
    "&amp;",
    "</textarea>",
    "می",
    "山田",
    "👨‍👩‍👧",
    "é",
]


def generated(chance: random.Random) -> str:
    return "".join(chance.choice([*PIECES, chr(chance.randrange(0xA0, 0xD800))]) for _ in range(chance.randint(1, 24)))


@channels
async def test_generated_text_arrives_unchanged(
    mesh: Mesh, serve: Serve, browser: Browser, access: Access, via: str
) -> None:
    await serve(desk())
    chance = random.Random(f"{SEED} {via}")
    # No error, an error of the schema, and a rejection by the workflow.
    for n, wrong in enumerate(["", "x", "13"] * 2):
        text, note = "\n" * (n % 2) + generated(chance), generated(chance)
        run = await mesh.start("ask", schema="refund", id=f"field-{n}")
        page = await browser.get(place := await place_of(mesh, access, via, run.id))
        page = await send(browser, place, page, field_amount=wrong or "1", field_reason=text, note=note)
        if wrong:
            await send(browser, place, page, field_amount="1")
        assert await run.result(10) == [{"amount": 1, "reason": text}, note]

        run = await mesh.start("ask", schema="text", id=f"text-{n}")
        page = await browser.get(place := await place_of(mesh, access, via, run.id))
        page = await send(
            browser, place, page, answer=text, note=note, **({"asked": "1"} if wrong and via == "link" else {})
        )
        if wrong and via == "link":
            await send(browser, place, page)
        assert await run.result(10) == [text, note]

        run = await mesh.start("ask", options=[text, "no"], id=f"option-{n}")
        page = await browser.get(place := await place_of(mesh, access, via, run.id))
        if wrong:
            page = await send(browser, place, page, answer="perhaps", note=note)
        option = unescape(re.findall(r'<button name="answer" value="([^"]*)"', page.text)[0])
        await send(browser, place, page, answer=option, **({} if wrong else {"note": note}))
        assert await run.result(10) == [text, note]
