"""A form applies once, and keeps its input if it could not be applied."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from html import unescape
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from streammesh import Mesh
from streammesh.errors import ServerFull, StoreUnavailable
from streammesh.store.store import Store
from streammesh.web import once
from streammesh.web.access import Access, QuestionLink
from streammesh.web.application import PAGES, application_of
from streammesh.web.console import Console
from tests.support.acl_users import Users
from tests.support.cutting_proxy import Line
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.serving import Serve
from tests.web.browser import Answer, Browser
from tests.web.test_pages import parked, shop

TOKEN = "a-token-of-the-tests"
START = "/start?capability=read&raw=1"
INPUT = '{"text":\n"private\u00a0\u200c\u202e words"}'


def form_in(page: Answer) -> dict[str, str]:
    """Return the hidden fields of a page's last form, and the form ID of its first button."""
    form = page.text.rpartition("<form")[2]
    fields = re.findall(r'<(?:input type="hidden"|button[^>]*?) name="([^"]*)" value="([^"]*)"', form)
    return {unescape(name): unescape(text) for name, text in reversed(fields) if name != "act"}


async def filled(browser: Browser) -> dict[str, str]:
    form = form_in(await browser.get(START))
    return {"word": form["word"], "form_id": form["form_id"], "input": INPUT}


async def post(browser: Browser, path: str, form: dict[str, str]) -> Answer:
    body = urlencode({name: text.replace("\n", "\r\n") for name, text in form.items()})
    return await browser.request("POST", path, body, sec_fetch_site="same-origin")


async def queued(mesh: Mesh) -> int:
    replies = await mesh.store.commands(
        ("XLEN", f"{mesh.keys.prefix(shard)}tasks:read") for shard in range(mesh.keys.shards)
    )
    return int(sum(replies))


def logged_in(mesh: Mesh) -> Browser:
    access = Access(TOKEN)
    return Browser(application_of(Console(mesh, access)), cookie=f"{access.cookie}={access.session('ada')}")


@pytest.fixture
def other(mesh: Mesh, browser: Browser) -> Browser:
    """The same session, served by a second console that shares only Redis and the token."""
    return replace(browser, app=application_of(Console(mesh, Access(TOKEN))))


@pytest.fixture
def own(tmp_path: Path) -> Iterator[Server]:
    server = Server("redis", tmp_path)
    server.start()
    yield server
    server.kill()


@pytest.fixture
async def impatient(own: Server) -> AsyncIterator[Mesh]:
    async with Mesh.connect(own.url, patience=0.1) as mesh:
        yield mesh


@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
async def test_repeated_form_returns_the_first_result_in_every_console(
    mesh: Mesh, browser: Browser, other: Browser
) -> None:
    form = await filled(browser)
    answers = await asyncio.gather(*(post(sender, START, form) for sender in (browser, other) * 3))
    answers.append(await post(other, START, form))
    assert {(one.status, one.headers["location"]) for one in answers} == {(303, answers[0].headers["location"])}
    assert await queued(mesh) == 1
    # Other content, a fresh page and a script without a form ID are new actions.
    await post(browser, START, form | {"input": "{}"})
    await post(browser, START, await filled(browser))
    del form["form_id"]
    await post(browser, START, form)
    await post(browser, START, form)
    assert await queued(mesh) == 5


async def test_records_expire_and_hold_no_readable_text(mesh: Mesh, browser: Browser, redis: Any) -> None:
    await post(browser, START, await filled(browser) | {"id": "private-id"})
    await browser.submit("/logout")
    keys = [key async for key in redis.scan_iter(mesh.keys.console("*", "*"))]
    assert len(keys) == 2
    for key in keys:
        assert await redis.ttl(key) > 0
        assert re.fullmatch("[0-9a-f ]+", stored := await redis.get(key))
        assert b"private".hex() not in stored


async def test_every_action_passes_through_the_claim(mesh: Mesh, browser: Browser, monkeypatch: Any) -> None:
    form, claimed = await filled(browser), []
    monkeypatch.setattr(type(mesh.keys), "console", lambda _, kind, name: claimed.append(kind) or f"{{x}}:{name}")
    paths = [re.sub(r"{[^}]*}", "some", path) for path, _, act in PAGES if act]
    for path in paths:
        await post(browser, path, form)
    assert claimed.count("form") == len(paths)


async def test_refused_form_can_be_sent_again(mesh: Mesh, browser: Browser) -> None:
    form = await filled(browser)
    assert (await post(browser, START, form | {"input": "{,}"})).status == 400
    assert (await post(browser, START, form)).status == 303
    form |= {"act": "run-now"}
    assert (await post(browser, "/schedules/daily", form)).status == 404
    await mesh.schedule("daily", task="read", every=86400)
    assert (await post(browser, "/schedules/daily", form)).status == 303


async def test_confirmation_keeps_the_form_id(mesh: Mesh, browser: Browser) -> None:
    await mesh.enqueue("read", id="t-1")
    form = form_in(await browser.get("/tasks/t-1")) | {"act": "cancel", "note": INPUT}
    asked = form_in(await post(browser, "/tasks/t-1", form)) | {"act": "cancel"}
    assert asked == form | {"sure": "yes"}
    for _ in range(2):
        assert (await post(browser, "/tasks/t-1", asked)).headers["location"].endswith("done=cancelled")


async def test_repeated_answer_by_link_returns_the_first_page(mesh: Mesh, serve: Serve, access: Access) -> None:
    await serve(shop())
    await mesh.start("refund", order=7, id="r")
    await parked(mesh, "r", "ask.0")
    key = access.question_key("r/ask.0", QuestionLink(2**40, (await mesh.inbox.question("r")).asked_ms, "jane"))
    link, guest = f"/answer/r/ask.0?key={key}", Browser(application_of(Console(mesh, access)))
    form = form_in(await guest.get(link)) | {"answer": "refund"}
    first, second = await asyncio.gather(post(guest, link, form), post(guest, link, form))
    assert (first.status, first.text) == (200, second.text)
    assert (await post(guest, link, form | {"answer": "refuse"})).status == 410


@pytest.mark.parametrize("fault", [asyncio.CancelledError(), StoreUnavailable("Redis is unavailable")], ids=repr)
async def test_interrupted_action_has_an_unknown_outcome(
    mesh: Mesh, browser: Browser, other: Browser, monkeypatch: pytest.MonkeyPatch, fault: BaseException
) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise fault

    monkeypatch.setattr(once, "WAIT_FOR_FIRST_S", 0)
    form = await filled(browser)
    with monkeypatch.context() as patch:
        # The task is enqueued before this call.
        patch.setattr(type(mesh.registry), "record_act", fail)
        (first,) = await asyncio.gather(post(browser, START, form), return_exceptions=True)
    again = await post(other, START, form)
    for page in (again, *[first] * isinstance(fault, StoreUnavailable)):
        assert isinstance(page, Answer)
        assert (page.status, "The outcome is unknown" in page.words, form_in(page)) == (503, True, form)
    assert await queued(mesh) == 1
    new_id = re.findall(r'name="form_id" value="([^"]*)"', again.text)[-1]
    assert (await post(other, START, form | {"form_id": new_id})).status == 303


async def test_claim_whose_reply_was_lost_still_applies(own: Server) -> None:
    async with Line(own.port) as line, Mesh.connect(line.url) as mesh:
        browser = logged_in(mesh)
        form = await filled(browser)
        line.lose_reply_to("console:form")
        assert (await post(browser, START, form)).status == 303
        assert (line.cuts, await queued(mesh)) == (1, 1)


async def test_outage_keeps_the_form_and_claims_no_logout(own: Server, impatient: Mesh) -> None:
    browser = logged_in(impatient)
    form = await filled(browser)
    own.kill()
    kept, logout = await post(browser, START, form), await post(browser, "/logout", {})
    assert (kept.status, "Nothing was done" in kept.words, "http-equiv" in kept.text) == (503, True, False)
    assert (logout.status, "may still be logged in" in logout.words) == (503, True)
    assert "set-cookie" not in logout.headers
    own.start()

    async def applied() -> bool:
        return (await post(browser, START, form_in(kept))).status == 303

    await eventually(applied)
    assert (form_in(kept), await queued(impatient)) == (form, 1)


@pytest.mark.parametrize("refuses_all", [False, True])
async def test_full_server_lets_an_operator_cancel(
    impatient: Mesh, monkeypatch: pytest.MonkeyPatch, refuses_all: bool
) -> None:
    write = Store._write_when_full

    async def refuse(store: Store, command: Any, link: Any) -> Any:
        if refuses_all and ":console:" in command[1]:
            raise ServerFull("OOM")
        return await write(store, command, link)

    browser = logged_in(impatient)
    form = await filled(browser)
    await impatient.enqueue("read", id="t-1")
    await impatient.store.command("CONFIG", "SET", "maxmemory", "1")
    full = await post(browser, START, form)
    assert ("Redis is full" in full.words, form_in(full)) == (True, form)
    monkeypatch.setattr(Store, "_write_when_full", lambda store, command, link=None: refuse(store, command, link))
    assert (await post(browser, "/tasks/t-1", form | {"act": "cancel", "sure": "yes"})).status == 303
    assert (await impatient.queue.record("t-1")).state == "cancelled"
    await impatient.store.command("CONFIG", "SET", "maxmemory", "0")
    assert (await post(browser, START, form)).status == 303


@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
async def test_logout_ends_the_session_in_every_console_and_login_offers_the_form(
    mesh: Mesh, browser: Browser, other: Browser
) -> None:
    form, bystander = await filled(browser), logged_in(mesh)
    await browser.submit("/logout")
    for path in ("/", "/tasks/none", "/metrics"):
        assert (await other.request("GET", path)).headers["location"].startswith("/login?to=")
    assert "<nav" not in (await other.request("GET", "/nowhere")).text
    assert (await bystander.get("/tasks")).status == 200

    login = await post(other, START, form)
    assert (login.status, "nothing was done" in login.words) == (401, True)
    wrong = await post(other, "/login", form_in(login) | {"token": "wrong", "name": "Ada L"})
    assert (form_in(wrong), 'value="Ada L"' in wrong.text, "wrong" in wrong.text) == (form_in(login), True, False)
    offer = await post(other, "/login", form_in(wrong) | {"token": TOKEN, "name": "Ada L"})
    other.cookie = offer.headers["set-cookie"].partition(";")[0]
    assert (f'action="{START}"' in unescape(offer.text), "http-equiv" in offer.text) == (True, False)
    # The old CSRF token is worthless in the new session, but the input is not lost.
    stale = await post(other, START, form)
    assert (stale.status, form_in(stale), await queued(mesh)) == (403, form_in(offer), 0)
    assert form_in(offer) | {"word": form["word"]} == form
    assert (await post(other, START, form_in(offer))).status == 303
    assert await queued(mesh) == 1


async def test_acl_roles_need_nothing_new(own: Server, impatient: Mesh) -> None:
    users = Users(own.url)
    async with Mesh.connect(users.role("operator", impatient.namespace)) as mesh:
        browser = logged_in(mesh)
        assert (await post(browser, START, await filled(browser))).status == 303
        assert ((await post(browser, "/logout", {})).status, users.refused()) == (303, [])
        users.change(mesh.url, "-set")
        left = await post(logged_in(mesh), "/logout", {})
        assert ("stays valid" in left.words, "Max-Age=0" in left.headers["set-cookie"]) == (True, True)
    users.close()
