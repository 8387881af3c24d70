"""The web application from docs/tasks/streaming.md, tested with page reloads and a killed agent."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

import pytest

from tests.docs.test_pages import ROOT, Page, save
from tests.support.chromium import browsing, needs_chromium

Event = tuple[str, str, object]
Start = Callable[..., subprocess.Popen[bytes]]

#: Notes each text that the page shows.
WATCH = """() => {
  window.shown = []
  const text = document.querySelector("p")
  new MutationObserver(() => shown.push(text.textContent)).observe(text, {childList: true})
}"""


@pytest.fixture
def start(url: str, namespace: str, tmp_path: Path) -> Iterator[Start]:
    """Starts a module in the folder with the files of the page; it is ended with the test."""
    save(Page(ROOT / "docs" / "tasks" / "streaming.md").blocks, tmp_path)
    environment = {
        **os.environ,
        "PYTHONPATH": f"{ROOT}{os.pathsep}{tmp_path}",
        "STREAMMESH_REDIS_URL": url,
        "STREAMMESH_NAMESPACE": namespace,
    }
    with ExitStack() as stack:

        def one(*command: str, **options: object) -> subprocess.Popen[bytes]:
            process = subprocess.Popen([sys.executable, "-m", *command], cwd=tmp_path, env=environment, **options)  # type: ignore[call-overload]
            stack.callback(process.wait, 20)
            stack.callback(process.terminate)
            return process

        yield one


def events(answer: HTTPResponse) -> Iterator[Event]:
    """The events of a response, as a browser understands them: id, name, data."""
    fields: dict[str, str] = {}
    for line in answer:
        name, _, value = line.decode().rstrip("\n").partition(": ")
        if name:
            fields[name] = value
        else:
            yield fields.get("id", ""), fields["event"], json.loads(fields["data"])
            fields = {}


@pytest.fixture
def lines() -> Iterator[ExitStack]:
    """Closes the connections of the browsers."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def port(start: Start) -> int:
    """Where the application answers."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        number = listening.fileno()
        start("uvicorn", "web:app", "--fd", str(number), "--log-level", "warning", pass_fds=[number])
        return int(listening.getsockname()[1])


@pytest.mark.timeout(180)
@pytest.mark.full
def test_streamed_http_response_resumes_after_a_reconnect_and_a_killed_agent(
    start: Start, port: int, lines: ExitStack
) -> None:
    def request(method: str, path: str, body: str | None = None, last: str = "") -> HTTPResponse:
        line = HTTPConnection("127.0.0.1", port, timeout=60)
        lines.callback(line.close)
        line.request(method, path, body, {"Last-Event-ID": last} if last else {})
        return lines.enter_context(line.getresponse())

    first = start("streammesh", "agent", "--app", "chat:agent")
    assert b"EventSource" in request("GET", "/").read()
    id = json.loads(request("POST", "/answers", '{"question": "Why?"}').read())["id"]

    page = request("GET", f"/answers/{id}")
    seen = [event for event, _ in zip(events(page), range(3), strict=False)]
    first.kill()
    page.close()
    assert [data for _, _, data in seen] == ["You ", "ask: ", "Why? "]
    # A browser that has lost its connection, and a page that was reloaded.
    again, anew = request("GET", f"/answers/{id}", last=seen[1][0]), request("GET", f"/answers/{id}")
    start("streammesh", "agent", "--app", "chat:agent")
    rest, whole = list(events(again)), list(events(anew))
    assert rest[0] == seen[2]
    assert whole[:3] == seen
    assert whole[2:] == rest
    names = [name for _, name, _ in rest]
    assert names.count("restarted") == 1
    after = rest[names.index("restarted") + 1 :]
    text = "".join(str(data) for _, name, data in after if name == "words")
    assert after[-1] == ("", "end", text)
    assert text == "You ask: Why? I have to think about that for a while. "


@pytest.mark.costly
@needs_chromium
@pytest.mark.timeout(180)
@pytest.mark.full
async def test_browser_shows_the_streamed_answer_across_a_reload_and_a_killed_agent(start: Start, port: int) -> None:
    """At no moment it shows anything but the beginning of the answer."""
    from playwright.async_api import expect

    first = start("streammesh", "agent", "--app", "chat:agent")
    question = " ".join(f"word{number}" for number in range(80))
    whole = f"You ask: {question} I have to think about that for a while."
    place = f"http://127.0.0.1:{port}/"
    # It has no icon.
    async with browsing(place, but="404 (Not Found)") as context:
        page = await context.new_page()
        text = page.locator("p")
        await page.goto(place)
        await page.fill("input", question)
        await page.click("button")
        await expect(text).to_contain_text("word1")
        # It stands still in the middle of the answer, however slow the browser is.
        first.send_signal(signal.SIGSTOP)
        await page.reload()
        await page.evaluate(WATCH)
        await expect(text).to_contain_text("word1")
        first.kill()
        start("streammesh", "agent", "--app", "chat:agent")
        await expect(text).to_have_text(whole)
        shown = await page.evaluate("shown")
    assert [one for one in shown if not f"{whole} ".startswith(one)] == []
    assert "" in shown, "it was killed after its last word"
