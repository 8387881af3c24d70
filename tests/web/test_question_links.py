"""An answer link lets its holder answer one question once, and gives no other access."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from streammesh import Mesh
from streammesh.web.access import Access
from streammesh.web.application import application_of
from streammesh.web.console import Console
from tests.cli.conftest import Cli
from tests.support.serving import Serve
from tests.web.browser import Browser
from tests.web.test_pages import parked, shop


@pytest.fixture
def stranger(mesh: Mesh, access: Access) -> Browser:
    return Browser(application_of(Console(mesh, access)))


@pytest.fixture
async def asked(mesh: Mesh, serve: Serve) -> None:
    """Run r-1 asks finance whether to refund."""
    await serve(shop())
    await mesh.start("refund", order=7, id="r-1")
    await parked(mesh, "r-1", "ask.0")


async def link(mesh: Mesh, folder: Path, *options: str, question: str = "ask.0") -> str:
    """Path and query of the link that the command prints."""
    (folder / "token").write_text("a-token-of-the-tests\n")
    words = ("inbox", "link", "r-1", "--token-file", str(folder / "token"), *options)
    printed = (await asyncio.to_thread(Cli(mesh.url, mesh.namespace).ok, *words)).out.strip()
    assert printed.startswith(f"http://127.0.0.1:8080/answer/r-1/{question}?key=")
    parts = urlsplit(printed)
    return f"{parts.path}?{parts.query}"


@pytest.mark.usefixtures("asked")
async def test_answer_link_opens_only_its_question_and_accepts_one_answer(
    mesh: Mesh, stranger: Browser, tmp_path: Path
) -> None:
    place = await link(mesh, tmp_path, "--by", "Jane Doe")
    page = await stranger.get(place)
    assert (page.status, "Refund <b>all</b>?" in page.words) == (200, True)
    assert "set-cookie" not in page.headers
    assert not any(word in page.text for word in ("/runs", "/inbox", "/login"))
    key = place.partition("?key=")[2]
    # Nothing else is opened by it, and nobody else's page answers by it.
    refused = [
        await stranger.request("GET", f"/answer/r-1/ask.1?key={key}"),
        await stranger.request("GET", f"/answer/r-1/ask.0?key={key[:-1]}"),
        await stranger.request("GET", f"/answer/r-1/ask.0?key={key.replace('.', '0.', 1)}"),
        await stranger.request("GET", "/answer/r-1/ask.0"),
        await stranger.request("POST", place, "answer=refund", sec_fetch_site="cross-site"),
    ]
    assert [one.status for one in refused] == [403] * 5
    assert (await stranger.request("GET", f"/inbox/r-1/ask.0?key={key}")).status == 303
    assert (
        await stranger.request("POST", f"/runs/r-1?key={key}", "act=cancel", sec_fetch_site="same-origin")
    ).status == 401

    wrong = await stranger.submit(place, answer="perhaps")
    assert (wrong.status, "expected one of refund, refuse" in wrong.words) == (400, True)
    assert "Your answer was recorded" in (await stranger.submit(place, answer="refund", note="it was broken")).text
    for late in (await stranger.get(place), await stranger.submit(place, answer="refuse")):
        assert (late.status, "Jane Doe has answered it" in late.words) == (410, True)
    (record,) = [one for one in await mesh.run("r-1").history() if one.get("by")]
    assert [record[name] for name in ("result", "by", "via", "note")] == ["refund", "Jane Doe", "link", "it was broken"]


@pytest.mark.usefixtures("asked")
async def test_answer_link_stops_working_when_it_expires_the_question_closes_or_the_console_token_changes(
    mesh: Mesh, stranger: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = await link(mesh, tmp_path, "--for", "1h")
    reader = Browser(application_of(Console(mesh, Access("a-token-of-the-tests", read_only=True))))
    assert (await reader.submit(place, answer="refund")).status == 403
    assert (await Browser(application_of(Console(mesh, Access("another-token-of-tests")))).get(place)).status == 403
    # Another life of the run has questions of its own.
    await mesh.start("refund", order=8, id="r-1", on_conflict="replace")
    await parked(mesh, "r-1", "ask-1.0")
    assert (await stranger.submit(place, answer="refund")).status == 410
    assert (await mesh.inbox.question("r-1")).id == "r-1/ask-1.0"
    again = await link(mesh, tmp_path, "--for", "1h", question="ask-1.0")
    assert (await stranger.get(again)).status == 200
    later = time.time() + 3601
    monkeypatch.setattr("time.time", lambda: later)
    assert (await stranger.get(again)).status == 410
