"""The form of a question shows defaults, keeps a Decimal exact, and never guesses a required boolean."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pydantic
import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import Declined
from tests.support.serving import Serve
from tests.web.browser import Browser
from tests.web.test_pages import parked


@dataclass
class Refund:
    amount: Decimal
    fee: Decimal = Decimal("1.50")
    notify: bool = True


class RefundModel(pydantic.BaseModel):
    amount: Decimal
    fee: Decimal = Decimal("1.50")
    notify: bool = True


@pytest.mark.parametrize("schema", [Refund, RefundModel])
async def test_form_shows_defaults_and_keeps_decimals_exact(
    mesh: Mesh, serve: Serve, browser: Browser, schema: Any
) -> None:
    agent = Agent("shop")

    @agent.workflow("refund")
    async def refund(run: Run) -> list[Any]:
        answer = await run.ask("How much?", schema=schema)
        return [str(answer.amount), str(answer.fee), answer.notify]

    await serve(agent)
    run = await mesh.start("refund", id="r-1")
    await parked(mesh, "r-1", "ask.0")
    form = (await browser.get("/inbox/r-1/ask.0")).text
    assert 'value="true" checked' in form
    assert 'name="field.fee" value="1.50"' in form
    assert "JSON" not in form

    # The choice stays when the form comes back with an error.
    incomplete = await browser.submit("/inbox/r-1/ask.0", ("field.amount", ""), ("field.notify", "false"))
    assert incomplete.status == 400
    assert 'value="false" checked' in incomplete.text

    await browser.submit("/inbox/r-1/ask.0", ("field.amount", "12345678901234567.10"), ("field.notify", "true"))
    assert await run.result(20) == ["12345678901234567.10", "1.50", True]


@dataclass
class Review:
    approved: bool


@pytest.mark.parametrize(("choice", "expected"), [("true", True), ("false", False)])
async def test_form_is_rejected_if_a_required_boolean_field_is_left_unselected(
    mesh: Mesh, serve: Serve, browser: Browser, choice: str, expected: bool
) -> None:
    agent = Agent("shop")

    @agent.workflow("review")
    async def review(run: Run) -> bool:
        return (await run.ask("Publish?", schema=Review)).approved

    await serve(agent)
    run = await mesh.start("review", id="r-1")
    await parked(mesh, "r-1", "ask.0")
    form = (await browser.get("/inbox/r-1/ask.0")).text
    assert form.count('type="radio" name="field.approved"') == 2
    assert " checked" not in form

    rejected = await browser.submit("/inbox/r-1/ask.0")
    assert rejected.status == 400
    assert await mesh.inbox.count() == 1

    await browser.submit("/inbox/r-1/ask.0", ("field.approved", choice))
    assert await run.result(20) is expected


async def test_declining_needs_a_confirmation_and_passes_the_note_to_the_workflow(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    agent = Agent("shop")

    @agent.workflow("refund")
    async def refund(run: Run) -> Any:
        try:
            return await run.ask("How much?", schema=Refund)
        except Declined as declined:
            return [declined.by, declined.note]

    await serve(agent)
    run = await mesh.start("refund", id="r-1")
    await parked(mesh, "r-1", "ask.0")
    assert 'name="act" value="decline"' in (await browser.get("/inbox/r-1/ask.0")).text
    confirmation = await browser.submit("/inbox/r-1/ask.0", act="decline", note="not mine")
    assert await mesh.inbox.count() == 1
    assert "by ada: not mine" in (await browser.submit("/inbox/r-1/ask.0", *confirmation.hidden, sure="yes")).words
    assert await run.result(20) == ["ada", "not mine"]
    assert (await browser.submit("/inbox/r-1/ask.0", act="decline", sure="yes")).status == 409
