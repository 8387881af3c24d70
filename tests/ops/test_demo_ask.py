"""`ops/demo --ask QUESTION` with real processes. The writer's server is a mock on loopback."""

import json
import os
import shutil
import subprocess
import sys
import threading
import time
import tomllib
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[2]
REFUNDS = "# Refunds\n\nRefunds take five days."
pytestmark = pytest.mark.full


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / "documents"
    folder.mkdir()
    (folder / "shop.md").write_text(f"# Shipping\n\nParcels leave our warehouse at noon.\n\n{REFUNDS}\n")
    (folder / "broken.txt").write_bytes(b"\0\1")
    return folder


def demo(folder, question, *options, code=0, **variables):
    command = [sys.executable, "-m", "ops.demo_ask", "--ask", question, str(folder), *options]
    env = os.environ | {"ASK_INDEX": str(folder.parent / "index.db"), "ASK_WRITER_URL": ""} | variables
    done = subprocess.run(command, env=env, capture_output=True, text=True, cwd=ROOT, timeout=280)
    assert done.returncode == code, done.stdout + done.stderr
    return done


@pytest.mark.model
@pytest.mark.timeout(600)
def test_the_panel_finds_a_paraphrase_through_a_crash_and_embeds_only_changed_files(folder):
    done = demo(folder, "When do I get my money back?", "--json", "--kill")
    found = json.loads(done.stdout)
    assert found["passages"][0].items() >= {"path": "shop.md", "line": 5, "text": REFUNDS}.items()
    assert [ballot[:1] for ballot in found["ballots"].values()] == [[], ["shop.md:5"], ["shop.md:5"]]
    for line in ("Skipped broken.txt", "2/2 passages", "SIGKILL", "0 replicas", "are the same"):
        assert line in done.stderr
    assert sorted(os.listdir(folder)) == ["broken.txt", "shop.md"]

    (folder / "hours.txt").write_text("We open at nine.")
    done = demo(folder, "Who composed the Goldberg Variations?")
    assert "Passages embedded: 1." in done.stderr
    assert done.stdout.startswith("Nothing in these documents seems relevant")


class Server(BaseHTTPRequestHandler):
    """Refuses downloads and wrong keys, and otherwise streams the prompt back."""

    def do_HEAD(self):
        self.send_error(403)

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.headers["Authorization"] != "Bearer right":
            self.send_error(401, explain=self.headers["Authorization"])
            return
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        for text in ("\x1bI read: ", request["messages"][0]["content"]):
            self.wfile.write(f"data: {json.dumps({'choices': [{'delta': {'content': text}}]})}\n\n".encode())


@pytest.mark.costly
@pytest.mark.parametrize(("key", "code"), [("right", 0), ("wrong-secret", 1)])
def test_without_the_model_keywords_find_the_passages_for_the_writer(folder, key, code):
    with ThreadingHTTPServer(("127.0.0.1", 0), Server) as server:
        threading.Thread(target=server.serve_forever).start()
        url = f"http://127.0.0.1:{server.server_port}"
        variables = {"HF_ENDPOINT": url, "HF_HOME": str(folder.parent / "hub"), "ASK_WRITER_KEY": key, "no_proxy": "*"}
        try:
            done = demo(folder, "Refunds?", "--url", url, "--model", "mock", code=code, **variables)
        finally:
            server.shutdown()
    assert "Answering by keywords alone" in done.stderr
    assert done.stdout.startswith("1. shop.md:5\n")
    assert "HTTP status 401" in done.stderr if code else f"Answer:\n I read: From shop.md:\n{REFUNDS}" in done.stdout
    assert "secret" not in done.stdout + done.stderr


class Stalling(BaseHTTPRequestHandler):
    """Never finishes its reply, and never pauses long enough for a read to time out."""

    def do_HEAD(self):
        with suppress(ConnectionError):
            while self.wfile.write(b"H"):
                time.sleep(0.1)


@pytest.mark.costly
def test_the_demo_does_not_wait_for_a_stalled_hub(folder):
    with ThreadingHTTPServer(("127.0.0.1", 0), Stalling) as server:
        threading.Thread(target=server.serve_forever).start()
        hub = {"HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}", "HF_HOME": str(folder.parent / "hub")}
        try:
            done = demo(folder, "Refunds?", **hub, HF_HUB_ETAG_TIMEOUT="1", no_proxy="*")
        finally:
            server.shutdown()
    assert "Answering by keywords alone" in done.stderr
    assert done.stdout.startswith("1. shop.md:5\n")


@pytest.mark.parametrize(
    ("machine", "python", "wheel"),
    [("x86_64", "3.13", "1.23.2"), ("x86_64", "3.14", None), ("arm64", "3.13", "1.23.2")],
)
def test_the_demo_admits_the_last_onnxruntime_for_older_macs(machine, python, wheel):
    extra = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["demo"]
    lines = [*extra, *(ROOT / "ops/constraints.txt").read_text().splitlines()]
    mac = {"sys_platform": "darwin", "platform_machine": machine, "python_version": python}
    wanted = [Requirement(line) for line in lines if line.startswith("onnxruntime")]
    admitted = [wheel and wheel in item.specifier for item in wanted if not item.marker or item.marker.evaluate(mac)]
    assert admitted == ([True] if wheel else [])


@pytest.mark.parametrize(
    ("arguments", "module"),
    [
        (["--ask", "Who pays?"], "ops.demo_ask"),
        (["ops", "--ask", "Who?"], "ops.demo_ask"),
        (["--ask=ops"], "ops.demo_ask"),
        (["--ask"], "ops.demo"),
        (["--ask", "ops"], "ops.demo"),
        (["ops", "--ask", "-o", "digest.md"], "ops.demo"),
    ],
)
def test_ask_without_a_question_still_runs_the_digest(tmp_path, arguments, module):
    for stub in (tmp_path / "ops/bootstrap", tmp_path / ".venv/bin/python"):
        stub.parent.mkdir(parents=True)
        stub.write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
        stub.chmod(0o755)
    script = shutil.copy(ROOT / "ops/demo", tmp_path / "ops")
    words = subprocess.check_output([script, *arguments], cwd=tmp_path, text=True).splitlines()
    assert words[words.index("-m") + 1 :] == [module, *arguments]
