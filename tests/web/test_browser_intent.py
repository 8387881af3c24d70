"""In a real browser, an action applies to what its user saw, and a page says when it has stopped updating."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from playwright.async_api import Page, Route, expect

from streammesh import Agent, Mesh
from streammesh.web.access import Access
from streammesh.web.application import application_of
from streammesh.web.console import Console
from streammesh.web.server import listen, served
from tests.support.chromium import browsing, needs_chromium
from tests.support.eventually import eventually
from tests.support.serving import Serve
from tests.web.test_access import WEB
from tests.web.test_forms_apply_once import START, TOKEN, queued
from tests.web.test_pages import shop

pytestmark = [needs_chromium, pytest.mark.full, pytest.mark.timeout(180)]
LATENCY_S = 0.15


@asynccontextmanager
async def opened(mesh: Mesh, *, scripts: bool, posts: list[str]) -> AsyncIterator[Page]:
    """Yield a logged-in page. The response to each POST arrives late, and `posts` collects their paths."""
    access = Access(TOKEN)
    app = application_of(Console(mesh, access))

    async def distant(scope: Any, receive: Any, send: Any) -> None:
        async def late(message: Any) -> None:
            if scope["method"] == "POST" and message["type"] == "http.response.start":
                posts.append(scope["path"])
                await asyncio.sleep(LATENCY_S)
            await send(message)

        await app(scope, receive, late)

    async def quick(route: Route) -> None:
        script = (WEB / "static" / "console.js").read_text().replace("INTERVAL_MS = 2000", "INTERVAL_MS = 100")
        await route.fulfill(body=script, content_type="text/javascript")

    with listen("127.0.0.1", 0) as listening:
        place = f"http://127.0.0.1:{listening.getsockname()[1]}"
        options = {"base_url": place, "java_script_enabled": scripts}
        async with served(distant, listening), browsing(place, but="Failed to load resource", **options) as context:
            await context.route("**/console.js*", quick)
            await context.add_cookies([{"name": access.cookie, "value": access.session("ada"), "url": place}])
            yield await context.new_page()


async def double_click(page: Page, name: str) -> None:
    """Click twice as two separate taps, which the browser does not report as a double click."""
    button = page.get_by_role("button", name=name)
    await button.hover()
    for _ in range(2):
        await page.mouse.down()
        await page.mouse.up()
        await asyncio.sleep(0.04)


async def ticked(page: Page) -> list[str]:
    return [str(await box.get_attribute("value")).split()[-1] for box in await page.locator("td :checked").all()]


@pytest.mark.costly
@pytest.mark.parametrize("scripts", [True, False])
async def test_back_never_ticks_other_letters_and_a_double_click_enqueues_once(
    mesh: Mesh, serve: Serve, scripts: bool
) -> None:
    agent, posts = Agent("shop"), list[str]()

    @agent.capability("charge", retries=0)
    async def charge() -> None:
        raise RuntimeError("declined")

    async def die(*ids: str) -> None:
        for id in ids:
            await mesh.results([await mesh.enqueue("charge", id=id)], raising=False)

    await serve(agent)
    await die("a", "b", "c", "d")
    async with opened(mesh, scripts=scripts, posts=posts) as page:
        await page.goto("/dead")
        await page.locator("main a[href^='/dead/']").first.click()
        await expect(page.locator("td [type=checkbox]")).to_have_count(4)
        assert await ticked(page) == []
        group = page.url
        for id in "dc":
            await page.get_by_label(id, exact=True).check()
        await page.get_by_role("link", name="d", exact=True).click()
        await page.wait_for_url("**/tasks/d")
        await die("e", "f")
        # The console shares its reads for a moment.
        await eventually(lambda: _has_row(page, group, "f"))
        await page.go_back()
        await expect(page.locator("td [type=checkbox]")).to_have_count(6)
        assert await ticked(page) in ([], ["d", "c"])

        for id in "ab":
            await page.get_by_label(id, exact=True).check()
        if scripts:
            delete = page.get_by_role("button", name="Delete selected (2)")
            assert await page.get_by_label("Select all").evaluate("box => box.indeterminate")
            await expect(page.locator("#away")).to_contain_text("paused while rows are selected")
            await delete.dblclick()
            await expect(delete).to_contain_text("click again")
            await delete.evaluate("button => (disarm(), button.click(), button.click())")
            assert posts == []
            await delete.click()
            await expect(page.locator("#done")).to_contain_text("Deleted")
            await page.goto(group)
            await expect(page.locator("td.id")).to_have_text(["f", "e", "d", "c"])

        await page.goto(START)
        await page.locator("[name=input]").fill("{}")
        await double_click(page, "Enqueue task")
        await expect(page).to_have_url(re.compile("/tasks/"))
        assert await queued(mesh) == 1


async def _has_row(page: Page, url: str, id: str) -> bool:
    return f'/tasks/{id}"' in await (await page.request.get(url)).text()


@pytest.mark.costly
async def test_page_updates_around_an_edited_form_or_says_why_not(mesh: Mesh, serve: Serve) -> None:
    await serve(shop())
    await mesh.start("digest", id="r-1")
    async with opened(mesh, scripts=True, posts=[]) as page:
        notice, state = page.locator("#away"), page.locator("main .state").first
        await page.goto("/limits")
        till = page.locator("#limit-till")
        await till.get_by_label("Concurrency").fill("7")
        hidden = await till.locator("[type=hidden]").evaluate_all("all => all.map((one) => one.value)")
        earlier = Agent("earlier")
        earlier.limit("door", concurrency=1)
        earlier.capability("enter", limits=["door"])(lambda: None)
        await serve(earlier)
        await mesh.limits.set("till", concurrency=5)
        await expect(page.locator("#limit-door").get_by_label("Concurrency")).to_have_value("1")
        await expect(till).to_contain_text("0 of 5 in use")
        await expect(till.get_by_label("Concurrency")).to_be_focused()
        await expect(till.get_by_label("Concurrency")).to_have_value("7")
        assert await till.locator("[type=hidden]").evaluate_all("all => all.map((one) => one.value)") == hidden
        # A form whose edit was undone follows the mesh again.
        await till.get_by_label("Concurrency").fill("3")
        await expect(till.get_by_label("Concurrency")).to_have_value("5")

        await page.goto("/agents/earlier")
        await expect(page.get_by_role("button", name="Drain")).to_be_visible()
        earlier.stop()
        await expect(page.get_by_role("button", name="Drain")).to_have_count(0)

        await page.goto("/runs/r-1")
        await page.get_by_text("Send a signal").click()
        await page.mouse.move(0, 0)
        await page.get_by_label("Signal", exact=True).fill("x")
        await mesh.run("r-1").terminate()
        await expect(notice).to_contain_text(re.compile(r"is not updating\. It shows the state at 20.* UTC"))
        await page.get_by_label("Signal", exact=True).fill("")
        await expect(state).to_have_text("cancelled")
        await expect(notice).to_be_hidden()


@pytest.mark.costly
async def test_form_survives_a_lost_login(mesh: Mesh) -> None:
    async with opened(mesh, scripts=True, posts=[]) as page:
        await page.goto(START)
        await page.locator("[name=input]").fill("{,}")
        await page.get_by_role("button", name="Enqueue task").click()
        await expect(page.locator("#away")).to_contain_text("This page does not update")
        await page.locator("[name=input]").fill('{"text":\n"a & <b>"}')
        await page.context.clear_cookies()
        await page.get_by_role("button", name="Enqueue task").click()
        await page.get_by_label("Token").fill(TOKEN)
        await page.get_by_role("button", name="Log in").click()
        await expect(page.get_by_role("heading")).to_have_text("Your form was not applied")
        assert await queued(mesh) == 0
        await page.get_by_role("button", name="Send again").click()
        await expect(page.locator("main")).to_contain_text('"a & <b>"')
        assert await queued(mesh) == 1


def test_browsers_do_not_restore_ticks_by_position() -> None:
    for path in (WEB / "templates").iterdir():
        for form in re.findall(r'<form[^>]*class="selectable"[^>]*>', path.read_text()):
            assert 'autocomplete="off"' in form, path.name


@pytest.mark.costly
async def test_mistyped_count_keeps_the_preview(mesh: Mesh) -> None:
    await mesh.enqueue_many("mail", [{}] * 101)
    posts = list[str]()
    async with opened(mesh, scripts=False, posts=posts) as page:
        await page.goto("/bulk/new?verb=cancel")
        for text in ("10", "101"):
            await page.get_by_label("Type 101 to confirm").fill(text)
            await page.get_by_role("button", name="Cancel 101 tasks").click()
        await page.wait_for_url(re.compile(r"/bulk/(?!new)"))
        assert posts == ["/bulk/new"]

        async def cancelled() -> bool:
            return not await mesh.tasks("queued")

        await eventually(cancelled)
