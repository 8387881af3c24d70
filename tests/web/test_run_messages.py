"""The run page says what an action did, and sends signals and updates."""

from __future__ import annotations

import asyncio
import json
import re
from html import unescape
from random import Random

import pytest

from streammesh import Agent, Mesh, Reject, Run
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.inspection.runs.run_history import RunHistory
from tests.support.eventually import eventually
from tests.support.serving import Serve, serving
from tests.web.browser import Answer, Browser
from tests.web.form_trip import form_with, typed_text

pytestmark = pytest.mark.parametrize("mesh", [1, 4], indirect=True)


def notice(page: Answer) -> str:
    found = re.search(r'id="done"[^>]*>([^<]*)', page.text)
    assert found, f"no message on the page: {page.words}"
    return unescape(found[1])


async def reaches(mesh: Mesh, id: str, state: str) -> None:
    async def has() -> bool:
        return (await mesh.journal.head(id)).state == state

    await eventually(has)


def shop() -> Agent:
    agent = Agent("shop")

    @agent.workflow("cart")
    async def cart(run: Run) -> list[str]:
        items: list[str] = []

        @run.update("add")
        def add(item: str) -> dict[str, int]:
            if item == "bomb":
                raise Reject("we do not sell that")
            items.append(item)
            return {"count": len(items)}

        await run.signal("checkout")
        return items

    return agent


@pytest.mark.parametrize("action", ["signal", "update"])
async def test_generated_text_reaches_the_workflow_directly_and_after_an_error(
    mesh: Mesh, serve: Serve, browser: Browser, action: str
) -> None:
    agent, random = Agent("shop"), Random(action)
    texts = [typed_text(random, lines=True) for _ in range(6)]

    @agent.workflow("notes")
    async def notes(run: Run) -> list[str]:
        @run.update("edit")
        def edit(text: str) -> None:
            received.append(text)

        received: list[str] = []
        while isinstance(note := await run.signal("note"), dict):
            received.append(note["text"])
        return received

    await serve(agent)
    run = await mesh.start("notes", id="n")
    await reaches(mesh, "n", "parked")
    control, name, field = ("name", "note", "payload") if action == "signal" else ("update", "edit", "arguments")
    for number, text in enumerate(texts):
        typed = json.dumps({"text": text}, ensure_ascii=False, indent=2)
        form = form_with(field, await browser.get("/runs/n"), "/runs/n")
        if number % 2:
            refused = await form.send(browser, {control: name, field: typed + ",", "act": action})
            form = form_with(field, refused, "/runs/n")
            assert (refused.status, dict(form.values)[field]) == (400, typed + ",")
        assert (await form.send(browser, {control: name, field: typed, "act": action})).status == 200
    await run.signal("note", "end")
    assert await run.result(10) == texts


async def test_pending_pause_is_shown_everywhere_and_can_be_undone(mesh: Mesh, serve: Serve, browser: Browser) -> None:
    agent, begun, go_on = Agent("shop"), asyncio.Event(), asyncio.Event()

    async def pack() -> None:
        begun.set()
        await go_on.wait()

    @agent.workflow("slow")
    async def slow(run: Run) -> None:
        await run.step(pack)
        await run.step(pack)

    await serve(agent)
    run = await mesh.start("slow", id="r-1")
    await begun.wait()
    await browser.get("/runs/r-1")
    for _ in range(2):
        page = await browser.submit("/runs/r-1", act="pause")
        assert notice(page).startswith("Pause requested.")
    assert "Resume Cancel running pause pending" in page.words
    assert "running pause pending" in (await browser.get("/runs")).words
    assert "a pause by ada via web is pending" in (await RunExplainer(mesh.store, mesh.keys).explain("r-1")).text
    assert "about to pause" in notice(await browser.submit("/runs/r-1", act="signal", name="hello"))

    page = await browser.submit("/runs/r-1", act="resume")
    assert (notice(page), "pause pending" in page.words) == ("Resumed.", False)
    go_on.set()
    await run.result(20)


async def test_messages_say_what_keeps_a_run_from_continuing(mesh: Mesh, browser: Browser) -> None:
    async with serving(mesh, shop()):
        await mesh.start("cart", id="r-1")
        await reaches(mesh, "r-1", "parked")
    await browser.get("/runs/r-1")
    assert notice(await browser.submit("/runs/r-1", act="pause")) == "Paused."
    sent = await browser.submit("/runs/r-1", act="signal", name="checkout")
    assert notice(sent) == "Signal sent. The run is paused, and waits until it is resumed."
    assert "no live agent" in notice(await browser.submit("/runs", ("run", "r-1"), act="resume"))
    assert "No live agent" in notice(await browser.submit("/runs/r-1", act="signal", name="checkout"))
    assert "No live agent" in notice(await browser.submit("/runs/r-1", act="cancel", sure="yes"))

    await mesh.start("cart", id="r-2")
    assert notice(await browser.submit("/runs/r-2", act="cancel", sure="yes")) == "Cancelled."
    assert "Only some" in notice(await browser.submit("/runs", ("run", "r-1"), ("run", "r-2"), act="pause"))
    await mesh.run("r-1").terminate()


async def test_retry_says_that_no_agent_has_the_workflow(mesh: Mesh, browser: Browser) -> None:
    agent = Agent("shop")

    async def charge() -> None:
        raise Reject("declined")

    @agent.workflow("pay")
    async def pay(run: Run) -> None:
        await run.step(charge)

    async with serving(mesh, agent):
        run = await mesh.start("pay", id="r-1")
        await reaches(mesh, "r-1", "failed")
    await browser.get("/runs/r-1")
    assert re.fullmatch("Retrying.* No live agent .*", notice(await browser.submit("/runs/r-1", act="retry")))
    await run.terminate()


async def test_update_shows_its_result_or_rejection_or_that_it_is_pending(
    mesh: Mesh, serve: Serve, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.web.pages.runs.UPDATE_WAIT_S", 20)
    await serve(shop())
    run = await mesh.start("cart", id="r-1")
    await reaches(mesh, "r-1", "parked")
    assert '<option value="add">' in (await browser.get("/runs/r-1")).text
    added = await browser.submit("/runs/r-1", act="update", update="add", arguments='{"item": "lamp"}')
    assert re.search(r'Result of the update \{"count": ?1\}', added.words)

    await reaches(mesh, "r-1", "parked")
    for fields, error in [
        ({"act": "update", "update": "add", "arguments": '{"item": "bomb"}'}, "we do not sell that"),
        ({"act": "update", "update": "add", "arguments": "[1]"}, "expected an object"),
        ({"act": "update", "update": " ", "arguments": "{ }"}, "enter the name"),
        ({"act": "signal", "name": "checkout", "payload": "lamp shade"}, "JSON"),
        ({"act": "signal", "name": "add", "payload": '"rug"'}, "is an update"),
        ({"act": "signal", "name": "update add", "payload": '"rug"'}, "is an update"),
    ]:
        page = await browser.submit("/runs/r-1", **fields)
        form = unescape(page.text.partition("<details open>")[2].partition("</form>")[0])
        _, name, text = fields.values()
        assert (page.status, error in form, f'value="{name}"' in form, f"{text}</textarea>" in form) == (
            400,
            *[True] * 3,
        )

    await reaches(mesh, "r-1", "parked")
    await run.pause()
    monkeypatch.setattr("streammesh.web.pages.runs.UPDATE_WAIT_S", 0.05)
    pending = await browser.submit("/runs/r-1", act="update", update="add", arguments='{"item": "rug"}')
    assert "still pending" in pending.words
    (id,) = (name[7:] for name in (await run.head()).fields if name.startswith("update "))
    await run.resume()

    async def is_answered() -> bool:
        return bool(re.search(r'the update \{"count": ?2\}', (await browser.get(f"/runs/r-1?update={id}")).words))

    await eventually(is_answered)
    await run.signal("checkout")
    assert await run.result(20) == ["lamp", "rug"]
    assert "already ended" in notice(await browser.submit("/runs/r-1", act="update", update="add"))
    assert (await browser.get("/events?kind=acts")).words.count("update run r-1 name add by ada") == 3


async def test_reload_after_a_failed_update_does_not_run_it_again(
    mesh: Mesh, serve: Serve, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.web.pages.runs.UPDATE_WAIT_S", 20)
    agent, charges = Agent("shop"), []

    def charge() -> None:
        charges.append("card")

    @agent.workflow("tab")
    async def tab(run: Run) -> None:
        @run.update("pay")
        async def pay() -> None:
            await run.step(charge)
            raise Reject("the receipt was not sent")

        await run.signal("close")

    await serve(agent)
    run = await mesh.start("tab", id="t")
    await reaches(mesh, "t", "parked")
    await browser.get("/runs/t")
    for form_id, count in [("first", 1), ("first", 1), ("second", 2)]:
        page = await browser.submit("/runs/t", act="update", update="pay", form_id=form_id)
        assert (page.status, "the receipt was not sent" in page.words, len(charges)) == (400, True, count)
        # The console forgets a refusal after a moment.
        for key in await mesh.store.command("KEYS", mesh.keys.console("form", "*")):
            await mesh.store.command("DEL", key)
    await run.signal("close")
    await run.result(10)


async def test_step_after_a_pause_begins_at_the_resume(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("shop")

    async def pack() -> None: ...

    @agent.workflow("order")
    async def order(run: Run) -> None:
        await run.step(pack)
        for _ in range(2):
            await run.signal("paid")
            await run.step(pack)

    await serve(agent)
    run, resumes = await mesh.start("order", id="r-1"), []
    for _ in range(2):
        await reaches(mesh, "r-1", "parked")
        await run.pause()
        await run.signal("paid")
        await asyncio.sleep(0.02)
        resumes.append(await mesh.status.now_ms())
        await run.resume()
    await run.result(20)
    steps = [step for step in (await RunHistory(mesh.store, mesh.keys).read("r-1")).steps if step.what == "step"]
    first, second, third = (step.began or 0 for step in steps)
    assert first < resumes[0] <= second < resumes[1] <= third
