"""`streammesh web` as a process, and the console inside the application of docs/operations/console.md."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from importlib import import_module
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from streammesh.web.server import listen
from tests.cli.conftest import Cli, Spawner, cli, spawn
from tests.docs.test_pages import ROOT, Page, save
from tests.web.browser import Answer, Browser

__all__ = ["cli", "spawn"]


def get(url: str, **headers: str) -> Answer:
    parts = urlsplit(url)
    with closing(HTTPConnection(parts.hostname or "", parts.port, timeout=20)) as line:
        line.request("GET", f"{parts.path}?{parts.query}", headers=headers)
        answer = line.getresponse()
        return Answer(answer.status, {n.lower(): v for n, v in answer.getheaders()}, answer.read().decode())


def test_console_is_served_and_exits_cleanly_on_sigterm(cli: Cli, spawn: Spawner, tmp_path: Path) -> None:
    cli.ok("enqueue", "greet", "--id", "t-1")
    (tmp_path / "token").write_text("a-token-of-the-tests\n")
    console = spawn("web", "--port", "0", "--token-file", str(tmp_path / "token"), "--base-path", "/mesh", "--json")
    console.says("link")
    link = json.loads(console.out)["link"]
    assert "/mesh/login?code=" in link
    welcome = get(link)
    cookie, _, rules = welcome.headers["set-cookie"].partition(";")
    assert "Path=/mesh;" in rules
    place = link.partition("/login")[0]
    page = get(f"{place}/tasks", cookie=cookie).text
    assert '<a href="/mesh/tasks/t-1">' in page
    assert get(f"{place}/static/console.css").status == 200
    assert get(link).status == 410
    numbers = get(f"{place}/metrics", authorization="Bearer a-token-of-the-tests").text
    assert f'streammesh_tasks_waiting{{mesh="{cli.namespace}",capability="greet"}} 1' in numbers
    # Both are read within the same second at best: ages differ.
    lines = [line.split()[0] for line in cli.ok("metrics").lines]
    assert lines == [line.split()[0] for line in numbers.splitlines()]
    console.send(signal.SIGTERM)
    assert console.ends() == 143
    assert console.err == ""


def test_console_works_whether_or_not_a_proxy_strips_the_base_path(cli: Cli, spawn: Spawner, tmp_path: Path) -> None:
    cli.ok("enqueue", "greet", "--id", "t-1")
    (tmp_path / "token").write_text("a-token-of-the-tests\n")
    console = spawn("web", "--port", "0", "--token-file", str(tmp_path / "token"), "--base-path", "/me", "--json")
    console.says("link")
    link = json.loads(console.out)["link"]
    origin = link.partition("/me/")[0]
    assert get(f"{origin}/tasks", accept="text/html").headers["location"] == "/me/login?to=%2Ftasks"
    cookie, _, rules = get(link.replace("/me/", "/")).headers["set-cookie"].partition(";")
    assert "Path=/me;" in rules
    for prefix in ("", "/me"):
        assert '<a href="/me/tasks/t-1">' in get(f"{origin}{prefix}/tasks", cookie=cookie).text
        # "/metrics" starts with the letters of the prefix.
        for path in ("/", "/static/console.css", "/healthz", "/metrics"):
            assert get(f"{origin}{prefix}{path}", cookie=cookie).status == 200, (prefix, path)
        assert get(f"{origin}{prefix}/limits/", cookie=cookie).headers["location"] == "/me/limits"
    assert get(f"{origin}/me", cookie=cookie).status == 200
    console.send(signal.SIGTERM)
    assert console.ends() == 143


def test_web_command_exits_with_code_2_for_insecure_or_invalid_options(cli: Cli, tmp_path: Path) -> None:
    empty, short = tmp_path / "empty", tmp_path / "short"
    empty.touch()
    short.write_text("12345")
    for words, said in {
        ("--host", "0.0.0.0"): "--token-file FILE",
        ("--host", "::"): "--token-file FILE",
        ("--token-file", str(empty)): "is empty",
        ("--token-file", str(short)): "at least 16",
        ("--base-path", "mesh"): "expected a path",
    }.items():
        outcome = cli("web", *words)
        assert (outcome.code, said in outcome.err) == (2, True), outcome


def test_port_in_use_exits_2_with_a_hint(cli: Cli) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        outcome = cli("web", "--port", str(taken.getsockname()[1]))
    assert outcome.code == 2
    assert "use --port 0" in outcome.err


@pytest.mark.full
def test_missing_web_extra_prints_the_install_command() -> None:
    code = "import sys; sys.modules['jinja2'] = None; from streammesh.cli import run; sys.exit(run(['web']))"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (
        2,
        "error: the console needs jinja2: pip install '/path/to/streammesh[web]'\n",
    )


async def test_console_works_mounted_in_the_documented_application(
    tmp_path: Path, url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(Page(ROOT / "docs" / "operations" / "console.md").blocks, tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("STREAMMESH_REDIS_URL", url)
    monkeypatch.setenv("STREAMMESH_NAMESPACE", namespace)
    office = import_module("backoffice")
    async with office.lifespan(office.app):
        await office.mesh.enqueue("read", id="t-1")
        browser = Browser(office.app, host="office.example.com")
        assert (await browser.request("GET", "/mesh/tasks")).status == 403
        browser.added = {"x-forwarded-user": "jane"}
        page = await browser.get("/mesh/tasks/t-1")
        assert 'href="/mesh/tasks"' in page.text
        assert "/logout" not in page.text
        assert "cancelled by jane via web" in (await browser.submit("/mesh/tasks/t-1", act="cancel", sure="yes")).words


def test_connections_set_tcp_nodelay() -> None:
    with listen("127.0.0.1", 0) as server, socket.create_connection(server.getsockname()), server.accept()[0] as one:
        assert one.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
