"""The console, answer links and the CLI show the case of a question."""

from __future__ import annotations

import asyncio
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.testing import run_until_idle
from streammesh.web.access import Access
from streammesh.web.application import application_of
from streammesh.web.console import Console
from tests.cli.conftest import Cli
from tests.web.browser import Browser

CLAIM = {
    "text": "Hail <b>damage</b> to the roof.\nTwo windows broke.",
    "cents": 48_000,
    "advice": [{"role": "fraud", "says": "pay"}, {"role": "legal", "says": "deny"}],
    "items": [],
    "iban": {"encrypted": "v1.0123abcd.AAAAAAAAAAAAAAAAAAAAAAAA"},
    "password": "hunter2",
}


@pytest.fixture(autouse=True)
async def asked(mesh: Mesh) -> None:
    agent = Agent("claims", gossip=False)

    @agent.workflow("claim")
    async def claim(run: Run) -> str:
        return await run.child("review", id="review")

    @agent.workflow("review")
    async def review(run: Run) -> str:
        return await run.ask("Pay?", options=["pay", "deny"], data=CLAIM)

    for tenant in ("acme", "globex"):
        await mesh.start("claim", id=tenant, headers={"tenant": tenant, "api_key": "hunter2"})
    await run_until_idle(mesh, agent, timers=False)


async def test_console_filters_by_header_and_shows_the_data_as_text(mesh: Mesh, browser: Browser) -> None:
    listing = await browser.get("/inbox?header=tenant=acme")
    assert ("acme:review/ask.0" in listing.words, "globex" in listing.words) == (True, False)
    assert (await browser.get("/inbox?header=tenant")).status == 400
    page = await browser.get("/inbox/acme")
    for text in ("Hail <b>damage</b>", "48000", "legal", "(encrypted)", "tenant=acme"):
        assert text in page.words
    assert 'href="/runs/acme"' in page.text
    assert 'action="/inbox/acme:review%2Fask.0"' in page.text
    for shown in (listing.text, page.text):
        assert ("<b>damage" in shown, "hunter2" in shown) == (False, False)


async def test_link_shows_the_data_only_on_request_and_ends_with_its_case(
    mesh: Mesh, access: Access, tmp_path: Path
) -> None:
    (token := tmp_path / "token").write_text("a-token-of-the-tests\n")
    cli, stranger = Cli(mesh.url, mesh.namespace), Browser(application_of(Console(mesh, access)))
    links = []
    for options in ([], ["--show-data"]):
        printed = await asyncio.to_thread(cli.ok, "inbox", "link", "acme", "--token-file", str(token), *options)
        url = urlsplit(printed.out.strip())
        links.append(f"{url.path}?{url.query}")
        page = await stranger.get(links[-1])
        assert (page.status, "Hail" in page.text, "tenant" in page.text) == (200, bool(options), False)
        assert ("add --show-data" in printed.err) != bool(options)
    claims, _, signature = links[0].rpartition(".")
    assert (await stranger.get(f"{claims}.data.{signature}")).status == 403
    await mesh.run("acme:review").pause()
    await mesh.run("acme").terminate()
    assert (await stranger.submit(links[0], answer="pay")).status == 410


async def test_cli_filters_by_header_and_shows_the_data(mesh: Mesh) -> None:
    cli = Cli(mesh.url, mesh.namespace)
    item = (await asyncio.to_thread(cli.ok, "inbox", "ls", "--header", "tenant=globex", "--json")).json
    assert (item["root"], item["headers"]["tenant"], item["data"]) == ("globex", "globex", CLAIM)
    shown = (await asyncio.to_thread(cli.ok, "inbox", "show", "globex")).out
    assert ("Two windows" in shown, "tenant=globex" in shown) == (True, True)
