"""The console in a real browser: live updates, no external requests, phone layout and keyboard use."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from playwright.async_api import BrowserContext, expect

from streammesh import Mesh
from streammesh.web.access import Access, QuestionLink
from streammesh.web.application import PAGES, application_of
from streammesh.web.console import Console
from streammesh.web.server import listen, served
from tests.support.chromium import browsing, needs_chromium
from tests.support.serving import Serve
from tests.web.test_pages import parked, shop
from tests.web.test_step_pages import MARKUP, chatting

pytestmark = needs_chromium

#: Pages for programs.
TEXTS = ("/metrics", "/metrics/pool", "/healthz")


@pytest.fixture
async def place(mesh: Mesh, access: Access) -> AsyncIterator[str]:
    """Where the console of the mesh is served."""
    with listen("127.0.0.1", 0) as listening:
        async with served(application_of(Console(mesh, access)), listening):
            yield f"http://127.0.0.1:{listening.getsockname()[1]}"


@pytest.fixture
async def context(place: str, access: Access) -> AsyncIterator[BrowserContext]:
    """A phone, in the dark, whose owner has opened the console. Its pages may ask nobody else, and complain of
    nothing."""
    async with browsing(place, color_scheme="dark", viewport={"width": 390, "height": 844}) as context:
        page = await context.new_page()
        await page.goto(f"{place}/login?code={access.code('ada')}")
        await expect(page).to_have_url(f"{place}/")
        yield context


@pytest.mark.timeout(180)
@pytest.mark.full
async def test_pages_update_live_and_fit_a_phone_screen(mesh: Mesh, place: str, context: BrowserContext) -> None:
    await mesh.enqueue("read", text="x" * 300, id="t-" + "1" * 120)
    await mesh.schedule("morning", task="read", every=3600)
    page = context.pages[0]
    for path in [*(path for path, _, _ in PAGES if "{" not in path and path not in TEXTS), f"/tasks/t-{'1' * 120}"]:
        await page.goto(place + path)
        wider = await page.evaluate("document.scrollingElement.scrollWidth - innerWidth")
        assert wider <= 0, f"{path} is {wider} pixels wider than a phone"

    # The address of a server may be long, and so may the error of a run.
    await page.goto(place)
    await page.evaluate("document.querySelector('.head p').textContent = 'unix:///' + 'x'.repeat(200)")
    assert await page.evaluate("document.scrollingElement.scrollWidth - innerWidth") <= 0
    await mesh.start("digest", id="r-" + "1" * 60)
    await page.set_viewport_size({"width": 1280, "height": 844})
    await page.goto(f"{place}/runs")
    await page.locator("td.about").evaluate("one => (one.textContent = 'too large '.repeat(50))")
    assert await page.evaluate("(one => one.scrollWidth - one.clientWidth)(document.querySelector('.scroll'))") <= 0
    await page.set_viewport_size({"width": 390, "height": 844})

    # The actions of a list appear with a selection.
    terminate = page.get_by_role("button", name="Terminate")
    await expect(terminate).to_be_hidden()
    await page.get_by_label("Select all").check()
    await terminate.click()
    await terminate.click()
    await expect(page.locator("td .state")).to_have_text("cancelled")

    await page.goto(f"{place}/tasks")
    await page.evaluate("window.same = true")
    await mesh.enqueue("read", id="new-one")
    await expect(page.get_by_role("link", name="new-one")).to_be_visible()
    await page.keyboard.press("/")
    await page.keyboard.type("new-one")
    assert await page.evaluate("window.same") is True
    await page.keyboard.press("Enter")
    await expect(page.locator(".cause")).to_contain_text("no live agent offers read")

    # A second click for what cannot be undone.
    cancel = page.locator("button.danger")
    await cancel.click()
    assert (await mesh.queue.record("new-one")).state == "queued"
    await cancel.click()
    await expect(page.locator(".cause")).to_contain_text("cancelled by ada via web")


@pytest.mark.costly
@pytest.mark.timeout(180)
@pytest.mark.full
async def test_emailed_answer_link_works_from_another_host(mesh: Mesh, serve: Serve, access: Access) -> None:
    """By a name of the console on plain http, where browsers say less about where a form comes from."""
    await serve(shop())
    await mesh.start("refund", order=7, id="r-1")
    await parked(mesh, "r-1", "ask.0")
    asked = (await mesh.inbox.question("r-1")).asked_ms
    key = access.question_key("r-1/ask.0", QuestionLink(2**40, asked, "jane"))
    rules = Access("a-token-of-the-tests", ["mesh.test"])
    with listen("127.0.0.1", 0) as listening:
        place = f"http://mesh.test:{listening.getsockname()[1]}"
        async with (
            served(application_of(Console(mesh, rules)), listening),
            browsing(
                place,
                but="Cross-Origin-Opener-Policy header has been ignored",
                arguments=["--host-resolver-rules=MAP mesh.test 127.0.0.1"],
            ) as context,
        ):
            page = await context.new_page()
            await page.goto(f"{place}/answer/r-1/ask.0?key={key}")
            await page.get_by_role("button", name="refund").click()
            await expect(page.get_by_role("status")).to_contain_text("Your answer was recorded")
            assert await context.cookies() == []


@pytest.mark.costly
@pytest.mark.timeout(180)
@pytest.mark.full
async def test_model_output_stays_text_and_fits_a_phone_screen(
    mesh: Mesh, serve: Serve, place: str, context: BrowserContext
) -> None:
    await serve(chatting())
    await (await mesh.start("chat", id="c")).result(20)
    page = context.pages[0]
    await page.goto(f"{place}/runs/c")
    for link, address in (("Conversation", "view=conversation"), (MARKUP, "step=1"), ("Next", "step=2")):
        await page.get_by_role("link", name=link).click()
        await page.wait_for_url(f"{place}/runs/c?{address}")
        await expect(page.locator("main")).to_contain_text("<img src=")
        assert await page.locator("main img").count() == 0
        assert await page.evaluate("document.scrollingElement.scrollWidth - innerWidth") <= 0


@pytest.mark.costly
@pytest.mark.timeout(180)
@pytest.mark.full
async def test_enter_in_a_note_chooses_no_option_and_the_question_can_be_declined(
    mesh: Mesh, serve: Serve, place: str, context: BrowserContext
) -> None:
    await serve(shop())
    await mesh.start("refund", order=7, id="r")
    await parked(mesh, "r", "ask.0")
    page = context.pages[0]
    await page.goto(f"{place}/inbox/r/ask.0")
    await page.get_by_label("Note").press("Enter")
    await page.get_by_text("Decline this question").click()
    await page.get_by_label("Reason").fill("not mine")
    await page.get_by_role("button", name="Decline").click()
    await page.get_by_role("button", name="Decline").click()
    await expect(page.locator(".waterfall")).to_contain_text("by ada: not mine")
