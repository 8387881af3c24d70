"""The page of a step, and the conversation of a run."""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.client.storage_url import open_storage
from streammesh.errors import StepFailed
from tests.support.archived_runs import LARGE, move_to_archive
from tests.support.billed_models import billing_agent, openai_response, retry_until_done
from tests.support.run_ids import made
from tests.support.serving import Serve
from tests.web.browser import Answer, Browser

MARKUP = '<img src="x" onerror="document.title=1"> **bold**'


async def step_pages(browser: Browser, id: str) -> dict[str, Answer]:
    """Follow every step link of a run's timeline and conversation, and return the pages by their heading."""
    views = "".join([(await browser.get(f"/runs/{id}{view}")).text for view in ("", "?view=conversation")])
    pages = [await browser.get(link) for link in set(re.findall(r'href="([^"]*\?step=\d+)"', views))]
    assert {page.status for page in pages} == {200}
    return {re.findall(r'<h1 class="id">(.*)</h1>', page.text)[0]: page for page in pages}


async def downloaded(browser: Browser, page: Answer, name: str) -> Any:
    [link] = re.findall(rf'href="([^"]*)&amp;download={name}"', page.text)
    return json.loads((await browser.get(f"{link}&download={name}")).text)


async def archive(mesh: Mesh, folder: Path, id: str) -> None:
    mesh.store.external = open_storage(folder.as_uri(), mesh.namespace)
    await move_to_archive(mesh, id)


def chatting() -> Agent:
    """An agent whose workflow ``chat`` records markup in every place that a model or a user controls."""
    agent, arguments = Agent("chat"), json.dumps({"order": MARKUP, "password": "s3cret"})
    call = {"type": "function_call", "name": "refund", "call_id": "c1", "arguments": arguments}
    response = openai_response(f"{MARKUP}\n{'y' * 5000} the end", {"input_tokens": 1200, "output_tokens": 30}, call)
    output = {"$result": {"json": '{"token": "s3cret", "paid": 7}'}, "tokens": {"requests": 2, "input_tokens": 4}}

    @agent.workflow("chat")
    async def chat(run: Run) -> None:
        prompt = {"model": MARKUP, "instructions": "Be brief.", "messages": [{"role": "user", "content": MARKUP}]}
        tool = {"tool": "refund", "arguments": arguments}
        with run.section("support"):
            await run.library_step("model", partial(asyncio.sleep, 0, response), shown_input=lambda: prompt)
            await run.library_step("tool.refund", partial(asyncio.sleep, 0, output), shown_input=lambda: tool)

    return agent


async def test_conversation_shows_prompts_calls_and_tokens_as_text(mesh: Mesh, serve: Serve, browser: Browser) -> None:
    await serve(chatting())
    await (await mesh.start("chat", id="c")).result(20)
    timeline, conversation = await browser.get("/runs/c"), await browser.get("/runs/c?view=conversation")
    steps = await step_pages(browser, "c")
    for page in (timeline, conversation):
        assert "Tokens 1,234 (1,204 input, 30 output) in 3 requests" in page.words
    assert f"instructions Be brief. user {MARKUP} model {MARKUP} yyy" in conversation.words
    assert 'output {"token": "(hidden)", "paid": 7}' in conversation.words
    assert 'the end calls refund {"order"' in steps["support:model.0"].words
    assert await downloaded(browser, steps["support:tool.refund.0"], "input") == {
        "order": MARKUP,
        "password": "(hidden)",
    }
    for page in (timeline, conversation, *steps.values()):
        assert not re.search(r'<img src="x"|s3cret|\$result', page.text)


async def test_every_kind_of_step_opens_or_says_why_its_input_is_unknown(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    agent = Agent("shop")

    @agent.capability("echo")
    async def echo(text: str) -> str:
        return text + text[0]

    @agent.workflow("part")
    async def part(run: Run, text: str) -> None:
        if text == "again":
            await run.continue_as_new(text="later input")

    @agent.workflow("order")
    async def order(run: Run) -> None:
        for length in (20_000, LARGE, 300, 0):
            with suppress(StepFailed):
                await run.call("echo", text="a" * length)
        await run.child("part", text="b" * 20_000)
        await run.child("part", text="again")
        await run.step(len, "abc", at_most_once=True)
        with suppress(TimeoutError):
            await run.ask("Ship it?", timeout=0.001)
        await run.sleep(0.001)
        await run.signal("paid")

    await serve(agent)
    run = await mesh.start("order", id="o")
    await run.signal("paid", {"euros": 5})
    await run.result(30)
    expired = await made(mesh, "o", "echo.2")
    assert f'href="/tasks/{expired}"' in (await browser.get("/runs/o")).text.replace("%2F", "/")
    await mesh.store.command("DEL", mesh.keys.task(expired))
    pages = await step_pages(browser, "o")
    for path, text in {
        "echo.0": f'"text": "{"a" * 20_000}"',
        "echo.1": "large value, 1.4 MiB",
        "echo.2": "The input is no longer available",
        "echo.3": "return text + text[0]",
        "part.0": "b" * 20_000,
        "part.1": "continued as new",
        "len.0": "record_arguments=True",
        "ask.0": "Ship it?",
        "timer.0": "fired",
        "signal paid": '"euros": 5',
    }.items():
        assert text in pages[path].words, path
    assert await downloaded(browser, pages["echo.1"], "input") == {"text": "a" * LARGE}
    assert await downloaded(browser, pages["echo.1"], "output") == "a" * (LARGE + 1)
    begin = [record["what"] for record in await run.history()].index("begin")
    assert "len.0" in (await browser.get(f"/runs/o?step={begin}")).words
    for query in ("0", "-1", "x", "999", f"{begin}&download=input"):
        assert (await browser.get(f"/runs/o?step={query}")).status == 404


@pytest.mark.parametrize("archived", [False, True])
async def test_failed_local_step_shows_its_recorded_arguments_as_text(
    mesh: Mesh, serve: Serve, browser: Browser, tmp_path: Path, archived: bool
) -> None:
    agent = Agent("shop")

    def rent(tool: str, arguments: str) -> None:
        raise OSError("sold out")

    @agent.workflow("order", record_arguments=True)
    async def order(run: Run) -> None:
        with suppress(StepFailed):
            await run.step(rent, MARKUP, "a" * 20_000)

    await serve(agent)
    await (await mesh.start("order", id="o")).result(20)
    if archived:
        await archive(mesh, tmp_path, "o")
    page = (await step_pages(browser, "o"))["rent.0"]
    assert re.search(r'sold out.*"tool": "<img', page.words)
    assert "<img src" not in page.text.partition("<main")[2]
    assert await downloaded(browser, page, "input") == {"tool": MARKUP, "arguments": "a" * 20_000}


@pytest.mark.parametrize("archived", [False, True])
async def test_replaced_and_large_responses_open_in_a_long_conversation(
    mesh: Mesh, browser: Browser, tmp_path: Path, archived: bool
) -> None:
    requests = [["openai", 1, "invalid", 1], ["pydantic", LARGE, "", 0], ["tool", LARGE, "", 0]]
    await mesh.start("chat", requests=requests + [["openai", 1, "", 0]] * 50, id="c")
    await retry_until_done(mesh, billing_agent(Counter()), "c")
    if archived:
        await archive(mesh, tmp_path, "c")
    first, last = [await browser.get(f"/runs/c?view=conversation&page={page}") for page in (1, 9)]
    assert (first.text.count("<article"), last.text.count("<article"), len(first.text) < 100_000) == (50, 4, True)
    assert (first.words.count("replaced by a retry"), "in 54 requests" in first.words) == (1, True)
    replaced, _, large, tool = [await browser.get(link) for link in re.findall(r"/runs/c\?step=\d+", first.text)[:4]]
    assert "model xinvalid" in replaced.words
    assert ("Model small-1 Tokens 103 " in large.words, "model xxx" in large.words) == (True, True)
    assert await downloaded(browser, tool, "output") == "x" * LARGE


async def test_long_archived_run_keeps_its_tokens_and_prompts(
    mesh: Mesh, serve: Serve, browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.inspection.large_value_sizes.KEPT_BYTES", 0)
    monkeypatch.setattr("streammesh.inspection.large_value_sizes.SMALL_BYTES", 20)
    await serve(chatting())
    await (await mesh.start("chat", id="c")).result(20)
    await archive(mesh, tmp_path, "c")
    assert "Tokens 1,234 " in (await browser.get("/runs/c")).words
    assert "instructions Be brief." in (await step_pages(browser, "c"))["support:model.0"].words


async def test_journals_of_release_0_3_show_only_arguments_that_they_prove(mesh: Mesh, browser: Browser) -> None:
    for id in ("openai_agents", "pydantic_ai_refund"):
        await mesh.start("ticket", id=id)
        records = (Path(__file__).parents[1] / f"integrations/journals/{id}.jsonl").read_text().splitlines()
        await mesh.store.command("RPUSH", mesh.keys.journal(id), *records[1:])
    assert "30 (18 input, 12 output) in 6 requests" in (await browser.get("/runs/openai_agents")).words
    assert re.search(r"calls lookup.*tool.lookup × 9.*calls refund.*tool.refund", browser.page.words)
    pages = await step_pages(browser, "openai_agents")
    assert await downloaded(browser, pages["openai-triage-desk:tool.lookup.3"], "input") == {"kind": "integer keys"}
    assert await downloaded(browser, pages["openai-triage-desk:tool.refund.0"], "input") == {"amount": 5}
    assert "Model not recorded" in pages["openai-triage-desk:model.0"].words

    assert "227 (179 input, 48 output) in 3 requests" in (await browser.get("/runs/pydantic_ai_refund")).words
    tool = (await step_pages(browser, "pydantic_ai_refund"))["support:tool.find_order.1"]
    assert re.search(r'input is not recorded.*does not say which.*{"number": 1}.*{"number": 2}', tool.words)
    assert await downloaded(browser, tool, "output") == {"number": 2, "shipped": "2026-01-02"}
