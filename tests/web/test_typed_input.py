"""Handlers get the input that a person enters in a schema form or on the start page."""

from __future__ import annotations

import json
import shlex
from dataclasses import dataclass
from datetime import date, datetime
from random import Random
from typing import Any, Literal

import click
import pytest
from playwright.async_api import expect

from streammesh import Agent, Mesh, Run, TaskContext
from streammesh.cli.param_types import payload_of
from streammesh.errors import InvalidPayload
from streammesh.web.access import Access
from streammesh.web.application import application_of
from streammesh.web.console import Console
from streammesh.web.schema_form import fields_of_schema, value_of_form
from streammesh.web.server import listen, served
from tests.support.chromium import browsing, needs_chromium
from tests.support.seeds import SEED
from tests.support.serving import Serve
from tests.web.browser import Answer, Browser
from tests.web.form_trip import Form, form_with, typed_text
from tests.web.test_pages import parked

BOOK = "/start?capability=book"


@dataclass
class Mail:
    verdict: Literal["approve", "M  L", "a\rb", ""]
    cc: str = "boss@example.com"
    limit: int | None = 100
    copies: int = 1
    body: str = "\nDear\xa0customer,\r\nthank you"
    urgent: bool = True


@pytest.fixture
async def shop(serve: Serve) -> None:
    agent = Agent("shop")

    @agent.capability("echo")
    async def echo(ctx: TaskContext, text: str, tags: list[str]) -> Any:
        return [text, tags, ctx.headers["note"]]

    @agent.workflow("repeat")
    async def repeat(run: Run, text: str, tags: list[str]) -> Any:
        return await run.call("echo", text=text, tags=tags)

    @agent.capability("book")
    async def book(
        day: date, at: datetime, price: float, note: str, seats: int = 2, meal: bool | None = None, code: str = "x"
    ) -> Any:
        return [day, at, price, note, seats, meal, code]

    @agent.workflow("mail")
    async def mail(run: Run) -> Any:
        return await run.ask("Send?", schema=Mail)

    await serve(agent)


def start_form(page: Answer) -> Form:
    return form_with("headers", page, "/start")


@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
@pytest.mark.parametrize("target", ["capability=echo", "workflow=repeat"])
async def test_generated_text_reaches_the_handler_unchanged(mesh: Mesh, browser: Browser, target: str) -> None:
    random = Random(f"{SEED} {target}")
    ways = [(raw, detour) for raw in ("", "&raw=1") for detour in ("", "error", "tab")]
    for number, (raw, detour) in enumerate(ways * 2):
        text, tags = typed_text(random, lines=True), [typed_text(random, lines=True)]
        # Spaces and tabs around a header's value are not part of it.
        note = typed_text(random, lines=False).strip(" \t")
        entered = {"headers": f"tenant=acme\nnote={note}\n"}
        if raw:
            entered["input"] = "\n" + json.dumps({"text": text, "tags": tags}, ensure_ascii=False, indent=1)
        else:
            entered |= {"field.text": text, "field.tags": json.dumps(tags, ensure_ascii=False, indent=1)}
        form = start_form(await browser.get(f"/start?{target}{raw}"))
        if detour:
            change = {"id": "not an ID"} if detour == "error" else {"tab": form.choices["tab"][0]}
            page = await form.send(browser, entered | change)
            form, entered = start_form(page), {}
            assert page.status == (400 if detour == "error" else 200)
            assert ("input" in form.kinds) == (bool(raw) == (detour == "error"))
        assert "Started." in (await form.send(browser, entered | {"id": f"w-{number}"})).text
        handle = mesh.task if target == "capability=echo" else mesh.run
        assert await handle(f"w-{number}").result(20) == [text, tags, note], (raw, detour)


@pytest.mark.usefixtures("shop")
async def test_untouched_defaults_arrive_and_cleared_defaults_do_not(mesh: Mesh, browser: Browser) -> None:
    run, url = await mesh.start("mail", id="m-1"), "/inbox/m-1/ask.0"
    await parked(mesh, "m-1", "ask.0")
    form = form_with("field.cc", await browser.get(url), url)
    assert "verdict: expected one of the options" in (await form.send(browser, {})).words

    changes = {"field.verdict": form.choices["field.verdict"][3], "field.cc": "", "field.limit": "", "field.copies": ""}
    rejected = await form.send(browser, changes)
    assert "copies: expected an integer" in rejected.words
    await form_with("field.cc", rejected, url).send(browser, {"field.copies": "3"})
    assert await run.result(20) == vars(Mail("a\rb", cc="", limit=None, copies=3))


def parsed(schema: dict[str, Any], text: str) -> Any:
    fields = fields_of_schema({"properties": {"x": schema}, "required": ["x"]}) or []
    return value_of_form(fields, {"field.x": text})["x"]


@pytest.mark.parametrize(
    ("schema", "text", "value"),
    [
        ({"type": "number"}, ".5", 0.5),
        ({"type": "number"}, "2.0", 2.0),
        ({"type": "number"}, "-007", -7),
        ({"type": "integer"}, "1e3", 1000),
        ({"type": "integer"}, "9007199254740993", 2**53 + 1),
        ({"format": "decimal"}, "1.50", "1.50"),
        ({"enum": [1, "1"]}, "1", 1),
        ({"enum": ["M  L", " x"]}, " x", " x"),
    ],
)
def test_field_converts_its_text(schema: dict[str, Any], text: str, value: Any) -> None:
    assert repr(parsed(schema, text)) == repr(value)


@pytest.mark.parametrize(
    ("schema", "text"),
    [
        *(({"type": "integer"}, text) for text in ("1.5", "1e999999999", "nan", "")),
        *(({"type": "number"}, text) for text in ("1e999", "nan", "1,5")),
        *(({"type": "string", "format": "date"}, text) for text in ("5/1/2027", "2027-02-30", "")),
        ({"type": "string", "format": "date-time"}, "noon"),
        ({"type": "array"}, "[1,]"),
        ({"type": "boolean"}, "yes"),
    ],
)
def test_error_names_the_field(schema: dict[str, Any], text: str) -> None:
    with pytest.raises(InvalidPayload, match=r"^x: expected|field x is not JSON"):
        parsed(schema, text)


def test_form_does_not_show_a_default_that_holds_a_secret() -> None:
    fields = fields_of_schema({"properties": {"login": {"type": "object", "default": {"password": "s3cret"}}}}) or []
    assert (fields[0].default, value_of_form(fields, {"field.login": ""})) == (None, {})


@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize("at", ["2027-01-05T12:30:00Z", "2027-01-05T12:30:00", "2027-01-05T12:30:00.000001+02:00"])
async def test_input_survives_a_change_of_tab_in_both_directions(browser: Browser, at: str) -> None:
    value = {"day": "2027-01-05", "at": at, "price": 0.5, "note": "", "seats": 3, "meal": False}
    form = start_form(await browser.get(f"{BOOK}&raw=1"))
    form = start_form(await form.send(browser, {"input": json.dumps(value), "id": "b-1", "tab": "Form"}))
    values = dict(start_form(await form.send(browser, {"tab": "JSON"})).values)
    assert (json.loads(values["input"]), values["id"]) == (value, "b-1")


@pytest.mark.usefixtures("shop")
async def test_tab_stays_if_the_other_tab_would_lose_input(browser: Browser) -> None:
    form = start_form(await (start_form(await browser.get(BOOK))).send(browser, {"tab": "JSON"}))
    for text in ('{"other": 1}', '{"code": ""}', '{"note": "a\\rb"}', '{"note": 5}', '{"day": "5/1/2027"}', "{,"):
        page = await form.send(browser, {"input": text, "tab": "Form"})
        assert (page.status, dict(start_form(page).values)["input"]) == (400, text)


@pytest.mark.usefixtures("shop")
async def test_bad_date_and_ids_that_browsers_resolve_start_nothing(mesh: Mesh, browser: Browser) -> None:
    form = start_form(await browser.get(BOOK))
    entered = {"field.day": "2027-01-05", "field.at": "2027-01-05T12:30", "field.price": "1"}
    assert "day: expected a date" in (await form.send(browser, entered | {"field.day": "20270-01-05"})).words
    for id in (".", ".."):
        assert "choose another ID" in (await form.send(browser, entered | {"id": id})).words
    assert not any(status.entered for status in (await mesh.status.overview()).capabilities)


@pytest.mark.usefixtures("shop")
async def test_message_says_why_new_work_waits(mesh: Mesh, browser: Browser) -> None:
    await mesh.pause("echo")
    for target, reason in (
        ("capability=echo", "the capability is paused"),
        ("capability=other", "no live agent"),
        ("workflow=repeat@2", "no live agent"),
    ):
        form = start_form(await browser.get(f"/start?{target}&raw=1"))
        assert f"Enqueued, but {reason}" in (await form.send(browser, {})).text


@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize("target", ["capability=echo", "workflow=repeat", "capability=unknown"])
async def test_cli_rejects_the_input_placeholder_of_the_footer(browser: Browser, target: str) -> None:
    words = shlex.split((await browser.get(f"/start?{target}")).words.partition(" streammesh ")[2])
    with pytest.raises((click.UsageError, InvalidPayload)):
        payload_of(words[words.index("-p") + 1], [])


@pytest.mark.costly
@needs_chromium
@pytest.mark.usefixtures("shop")
async def test_form_is_corrected_and_sent_again_in_a_browser(mesh: Mesh, access: Access) -> None:
    note = "\nPrix\xa0: 👨\u200d👩\u200d👧\tمی\u200cخواهم\n\n\x1b\x9b\u202e</textarea>"
    with listen("127.0.0.1", 0) as listening:
        place = f"http://127.0.0.1:{listening.getsockname()[1]}"
        async with served(application_of(Console(mesh, access)), listening), browsing(place, but="400") as context:
            page = await context.new_page()
            await page.goto(f"{place}/login?code={access.code('ada')}")
            await expect(page).to_have_url(f"{place}/")
            await page.goto(place + BOOK)
            entered = {"day": "2027-01-05", "at": "2027-01-05T12:30", "price": ".5", "note": note, "seats": "007"}
            for name, text in entered.items():
                await page.locator(f'[name="field.{name}"]').fill(text)
            await page.get_by_label("No", exact=True).check()
            await page.get_by_label("Headers").fill("tenant=acme\nregion eu")
            await page.get_by_role("button", name="JSON").click()
            await page.get_by_role("button", name="Form").click()
            await expect(page.get_by_role("button", name="JSON")).to_be_visible()
            await page.get_by_label("Task ID").fill("b-1")
            await page.get_by_label("Task ID").press("Enter")
            await expect(page.get_by_role("alert")).to_contain_text("line 2 of the headers")
            await page.get_by_label("Headers").fill("tenant=acme\nregion=eu")
            await page.get_by_role("button", name="Enqueue task").click()
            await expect(page.locator("h1")).to_have_text("b-1")
    assert await mesh.task("b-1").result(20) == ["2027-01-05", "2027-01-05T12:30:00+00:00", 0.5, note, 7, False, "x"]
