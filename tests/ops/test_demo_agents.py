"""`ops/demo --agents` with real processes. The only model besides the script is a mock on loopback."""

import json
import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from ops.demo_agents import Call, report
from tests.workers.test_panel import FERRY, TIED, write

ROOT = Path(__file__).resolve().parents[2]
COMMAND = [sys.executable, "-m", "ops.demo_agents", "--agents", "--question", FERRY]


def demo(*arguments: str | Path, typed: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
    command, env = [*COMMAND, *map(str, arguments)], os.environ | environment
    return subprocess.run(command, input=typed, env=env, capture_output=True, text=True, cwd=ROOT, timeout=200)


@pytest.mark.costly
@pytest.mark.full
def test_demo_reuses_journaled_llm_replies_after_a_kill_and_lets_the_user_break_a_tied_vote(tmp_path: Path) -> None:
    write(tmp_path, TIED)
    done = demo(tmp_path, typed="nonsense\nprecise\n")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "is not an LLM" in done.stdout
    assert "SIGKILL to process" in done.stdout
    assert "'nonsense' is not an option" in done.stdout
    assert f"chosen by a person: {TIED['c.md']}" in done.stdout
    assert "recorded in a journal: 12\n" in done.stdout
    assert "made again: 0" not in done.stdout
    assert "repeated after they were recorded: 0" in done.stdout


@pytest.mark.costly
@pytest.mark.full
def test_running_the_printed_answer_command_breaks_a_tied_vote(tmp_path: Path) -> None:
    write(tmp_path, TIED)
    command = [*COMMAND, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, cwd=ROOT) as running:
        assert running.stdout
        line = next(line for line in running.stdout if "inbox answer" in line)
        subprocess.run([sys.executable, "-m", *shlex.split(line)], cwd=ROOT, timeout=60, check=True)
        assert f"chosen by a person: {TIED['a.md']}" in running.stdout.read()
    assert running.returncode == 0


class ChatCompletions(BaseHTTPRequestHandler):
    """Reads a.md, repeats its text as the answer, and votes for "thorough"."""

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        last = request["messages"][-1]
        message: dict[str, Any] = {"role": "assistant", "content": f"The mock read: {last['content']}"}
        if "response_format" in request:
            message["content"] = json.dumps({"choice": "thorough", "reason": "It is complete."})
        elif last["role"] != "tool":
            function = {"name": "read_document", "arguments": json.dumps({"path": "a.md"})}
            message = {"role": "assistant", "tool_calls": [{"id": "1", "type": "function", "function": function}]}
        choices = [{"index": 0, "finish_reason": "stop", "message": message}]
        body = json.dumps({"id": "1", "object": "chat.completion", "created": 1, "model": "mock", "choices": choices})
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


@pytest.fixture
def mock_url() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), ChatCompletions) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}/v1"
        server.shutdown()


@pytest.mark.costly
@pytest.mark.full
def test_demo_calls_the_configured_model_over_http(tmp_path: Path, mock_url: str) -> None:
    write(tmp_path, TIED)
    done = demo(tmp_path, "--model", "openai-chat:mock", OPENAI_BASE_URL=mock_url, OPENAI_API_KEY="mock", no_proxy="*")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "scripted" not in done.stdout
    assert "SIGKILL to process" in done.stdout
    assert "chosen by vote: The mock read:" in done.stdout
    assert TIED["a.md"] in done.stdout
    assert "voted for concise: It is complete." in done.stdout  # the three answers are identical
    assert "recorded in a journal: 9\n" in done.stdout


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "error"),
    [(["nowhere"], "nowhere is not a folder"), (["--model", "no-provider:model"], "--model no-provider:model: ")],
)
def test_invalid_arguments_exit_with_code_2_and_a_message(arguments: list[str], error: str) -> None:
    done = demo(*arguments)
    assert done.returncode == 2
    assert error in done.stderr


@pytest.mark.parametrize(
    ("recorded", "passes"), [({"second"}, True), ({"first"}, False), ({"first", "second"}, False), (set(), False)]
)
def test_demo_audit_fails_if_a_journaled_call_was_repeated(recorded: set[str], passes: bool) -> None:
    calls = [Call(id, "same request", "concise", 1, 1) for id in ("first", "second")]
    result = {
        "answers": {"concise": "Yes."},
        "votes": {"concise": {"choice": "concise", "reason": "It is short."}},
        "winner": "concise",
        "decided_by": "vote",
    }
    assert report(result, calls, recorded) is passes
