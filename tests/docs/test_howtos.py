"""Runs the how-to guides as `test_pages` runs other pages: saves their files, runs their commands and compares output.

For speed, each page runs in this process. Agents and web applications serve in threads, and `streammesh`, `python` and
`curl` are function calls. Port 8000 is replaced with a free port. A page's file in `drivers/` continues the page with
the clients and commands that a reader does not need.
"""

from __future__ import annotations

import gc
import io
import runpy
import shlex
import socket
import subprocess
import sys
from argparse import ArgumentParser
from collections.abc import Callable
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from copy import copy
from http.client import HTTPConnection
from importlib import import_module
from pathlib import Path
from socketserver import ThreadingMixIn
from threading import Thread
from typing import Any
from urllib.parse import urlsplit
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

import pytest
import uvicorn
from sqlalchemy import Engine

from streammesh.cli import run
from streammesh.cli.app_loader import find_agent
from streammesh.sync import Mesh
from streammesh.testing import sync_working
from tests.docs.test_pages import HOWTOS, ROOT, Page, save, type_into, typed
from tests.docs.test_pages import follow as follow_in_a_shell
from tests.support import markdown_session as markdown
from tests.support.eventually import eventually_sync
from tests.support.programs import UNUSED_PLUGINS

pytestmark = pytest.mark.quick_heartbeats

DJANGO_GUIDE = ROOT / "docs" / "howto" / "django.md"
#: This heading separates the two projects of that guide, which have different settings.
NATIVE_API = "\n## Native API\n"
ADAPTER_GUIDES = [
    "integrations/pydantic-ai",
    "integrations/openai-agents",
    "integrations/llm-agents",
    "integrations/langgraph",
    "reference/adapters",
]


class OneProcess:
    """Types lines into this process; the modules of the page are in its folder."""

    def __init__(self, mesh: Mesh, port: int) -> None:
        self._mesh = mesh
        self._port = port
        self._serving = ExitStack()

    def serve(self, command: str) -> str:
        program, *words = shlex.split(command, comments=True)
        if program == "streammesh":
            self._serve_agents(words)
            return ""
        module, _, name = words[0].partition(":")
        serve = {"uvicorn": self._serve_asgi, "gunicorn": self._serve_wsgi}[program]
        serve(getattr(import_module(module), name))
        return ""

    def _serve_agents(self, words: list[str]) -> None:
        options = ArgumentParser()
        options.add_argument("command")
        options.add_argument("--app")
        options.add_argument("--agents", type=int, default=2 if words[0] == "dev" else 1)
        told = options.parse_args(words)
        agents = [copy(find_agent(told.app)) for _ in range(told.agents)]
        self._serving.enter_context(sync_working(self._mesh, *agents))

    def _serve_asgi(self, app: Any) -> None:
        server = uvicorn.Server(uvicorn.Config(app, port=self._port, log_level="warning"))
        thread = Thread(target=server.run)
        thread.start()
        self._serving.callback(thread.join)
        self._serving.callback(setattr, server, "should_exit", True)
        eventually_sync(lambda: server.started)

    def _serve_wsgi(self, app: Any) -> None:
        server = self._serving.enter_context(make_server("127.0.0.1", self._port, app, _Threads, _Quiet))
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        self._serving.callback(thread.join)
        self._serving.callback(server.shutdown)

    def type(self, command: str) -> tuple[str, int]:
        program, *words = shlex.split(command, comments=True)
        if words[:2] == ["inbox", "answer"]:
            # A person answers what was asked.
            eventually_sync(lambda: any(words[2] in (asked.id, asked.run) for asked in self._mesh.inbox.questions()))
        out = io.StringIO()
        with redirect_stdout(out), redirect_stderr(out):
            code = PROGRAMS[program](words)
        return out.getvalue(), code

    def close(self) -> dict[str, int]:
        self._serving.close()
        return {}


class _Threads(ThreadingMixIn, WSGIServer):
    """As a worker with threads."""


class _Quiet(WSGIRequestHandler):
    def log_message(self, *words: object) -> None: ...


def _python(words: list[str]) -> int:
    if words[0] == "-m":
        done = subprocess.run([sys.executable, *words], capture_output=True, text=True, check=False)
        sys.stdout.write(done.stdout + done.stderr)
        return done.returncode
    before, sys.argv = sys.argv, words
    try:
        for value in runpy.run_path(words[0], run_name="__main__").values():
            if isinstance(value, Engine):
                value.dispose()
    finally:
        sys.argv = before
    return 0


def _curl(words: list[str]) -> int:
    options = ArgumentParser()
    options.add_argument("url")
    options.add_argument("-s", action="store_true")
    options.add_argument("--json")
    options.add_argument("-d")
    options.add_argument("-H", action="append", default=[])
    told = options.parse_args(words)
    url = urlsplit(f"http://{told.url}")
    body, kind = (told.json, "application/json") if told.json else (told.d, "application/x-www-form-urlencoded")
    headers = dict(line.split(": ") for line in told.H) | ({"Content-Type": kind} if body else {})
    line = HTTPConnection("127.0.0.1", url.port, timeout=60)
    try:
        line.request("POST" if body else "GET", url.path, body, headers)
        sys.stdout.write(line.getresponse().read().decode() + "\n")
    finally:
        line.close()
    return 0


PROGRAMS: dict[str, Callable[[list[str]], int]] = {"streammesh": run, "python": _python, "curl": _curl}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, url: str, namespace: str) -> Path:
    """The folder in which a page is followed, as a terminal in it finds things."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DATABASE_URL", raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    for name, value in {
        "STREAMMESH_REDIS_URL": url,
        "STREAMMESH_NAMESPACE": namespace,
        "STREAMMESH_TIME": "relative",
        "NO_COLOR": "1",
        "PYTEST_ADDOPTS": UNUSED_PLUGINS,
    }.items():
        monkeypatch.setenv(name, value)
    return tmp_path


@pytest.mark.parametrize("page", [page for page in HOWTOS if page.path.stem not in ("django", "sql")], ids=str)
def test_how_to_commands_produce_the_documented_output(page: Page, folder: Path, url: str, namespace: str) -> None:
    follow(page, folder, url, namespace)


@pytest.mark.costly
@pytest.mark.timeout(240)
@pytest.mark.full
def test_django_backend_example_produces_the_documented_output(tmp_path_factory):
    backend, _ = Page(DJANGO_GUIDE).text.split(NATIVE_API)
    assert follow_in_a_shell(markdown.blocks(backend), tmp_path_factory.mktemp("page")) == {}


def test_django_native_example_produces_the_documented_output(folder, url, namespace):
    """A process can configure Django only once, and other tests need their own settings."""
    code = (
        f"import sys; sys.path.append({str(ROOT)!r}); from tests.docs.test_howtos import *; "
        "follow(Page(DJANGO_GUIDE), Path.cwd(), *sys.argv[1:], start=NATIVE_API)"
    )
    done = subprocess.run([sys.executable, "-c", code, url, namespace], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Unclosed <MemoryObject:ResourceWarning")
@pytest.mark.parametrize("name", ADAPTER_GUIDES)
def test_adapter_guide_has_the_same_output_with_a_replay_after_every_step(name, folder, url, namespace, monkeypatch):
    # This also reaches the meshes that a guide's own program connects.
    always = property(lambda _: True, lambda *_: None)
    monkeypatch.setattr("streammesh.client.testing_hooks.TestingHooks.replays_every_step", always)
    # One guide turns tracing off for the whole process.
    monkeypatch.setattr("agents.set_tracing_disabled", bool)
    import_module("agents").set_trace_processors([])
    follow(Page(ROOT / "docs" / f"{name}.md"), folder, url, namespace)
    gc.collect()


def with_driver(page: Page) -> str:
    driver = Path(__file__).with_name("drivers") / page.path.name
    return page.text + (driver.read_text(encoding="utf-8") if driver.exists() else "")


def follow(page: Page, folder: Path, url: str, namespace: str, start: str = "") -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    text = with_driver(page).replace("8000", str(port))
    skipped_lines = text[: text.index(start)].count("\n")
    found = [block for block in markdown.blocks(text) if block.number > skipped_lines]
    assert typed(found)
    save(found, folder)
    known = set(sys.modules)
    try:
        with Mesh.connect(url, namespace=namespace) as mesh:
            wrong = type_into(OneProcess(mesh, port), typed(found))
    finally:
        for name in set(sys.modules) - known:
            if str(getattr(sys.modules[name], "__file__", "")).startswith(str(folder)):
                for value in vars(sys.modules.pop(name)).values():
                    if isinstance(value, Mesh):
                        value.close()
                    elif isinstance(value, Engine):
                        value.dispose()
    assert not wrong, "\n\n".join(f"{page}:{number}: {text}" for number, text in sorted(wrong.items()))
