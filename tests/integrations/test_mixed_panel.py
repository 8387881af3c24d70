"""A panel with a role from each framework survives SIGKILL and a provider outage, with default settings."""

import asyncio
import json
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support.eventually import eventually
from tests.support.serving import evict

pytestmark = pytest.mark.full

#: At the kill, the first deal's roles wait for a response, and the second deal's roles wait for the outage to end.
DEALS = ["lease", "merger"]
ROLES = ["legal", "risk", "sales"]
#: Each role calls a tool in all turns before the last.
HELD_TURN, OUTAGE_TURN, LAST_TURN = 1, 2, 3


def requests(deals, turns):
    return [f"{deal} {role} {turn}" for deal in deals for role in ROLES for turn in turns]


def chat_completion(page):
    call = {"id": page, "type": "function", "function": {"name": "read", "arguments": json.dumps({"page": page})}}
    message = {"role": "assistant", **({"tool_calls": [call]} if page else {"content": "yes"})}
    choice = {"index": 0, "message": message, "finish_reason": "tool_calls" if page else "stop"}
    return {"id": "reply", "object": "chat.completion", "created": 1, "model": "mock", "choices": [choice]}


def response(page):
    call = {"type": "function_call", "call_id": page, "name": "read", "arguments": json.dumps({"page": page})}
    text = {"type": "output_text", "text": "yes", "annotations": []}
    message = {"type": "message", "id": "message", "role": "assistant", "status": "completed", "content": [text]}
    return {"id": "reply", "output": [call if page else message]}


class Provider(ThreadingHTTPServer):
    """Serves OpenAI's two APIs. It names each request as `requests` does, and fails while ``is_down(name)``."""

    def __init__(self, is_down):
        super().__init__(("127.0.0.1", 0), Handler)
        self.is_down, self.killed = is_down, threading.Event()
        self.answered, self.held, self.failed_attempts = [], [], Counter()

    def answer(self, request, is_client_retry):
        items = request.get("messages") or request["input"]
        turn = sum(item.get("role") == "tool" or item.get("type") == "function_call_output" for item in items)
        name = f"{items[0]['content']} {request['model']} {turn}"
        if name in requests(DEALS[:1], [HELD_TURN]) and not self.killed.is_set():
            self.held.append(name)
            self.killed.wait()
            return 500, {}
        if turn == OUTAGE_TURN and self.is_down(name):
            self.failed_attempts[name] += not is_client_retry
            return 503, {"error": {"message": "The server is overloaded.", "type": "server_error"}}
        self.answered.append(name)
        return 200, (chat_completion if "messages" in request else response)(name if turn < LAST_TURN else None)


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status, body = self.server.answer(request, self.headers["X-Stainless-Retry-Count"] != "0")
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


@contextmanager
def serving(provider):
    with provider:
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            provider.killed.set()
            provider.shutdown()


@contextmanager
def agent_until_killed(mesh, provider, log):
    command = [sys.executable, "-m", "streammesh", "-u", mesh.url, "-N", mesh.namespace, "agent"]
    environment = os.environ | {
        "CALL_LOG": str(log),
        "NO_PROXY": "127.0.0.1",
        "no_proxy": "127.0.0.1",
        "OPENAI_API_KEY": "unused",
        "OPENAI_BASE_URL": f"http://127.0.0.1:{provider.server_port}/v1",
    }
    app = ["--app", "tests.integrations.mixed_panel:agent"]
    with subprocess.Popen([*command, *app], cwd=Path(__file__).parents[2], env=environment) as agent:
        try:
            yield
        finally:
            agent.kill()


async def check_panels(mesh, provider, log, hurry):
    """``hurry()`` is awaited repeatedly once the second agent has resumed every role.

    Clock moves in quick succession would delay the takeover.
    """

    def all_are_waiting():
        assert sorted(provider.held) == requests(DEALS[:1], [HELD_TURN])
        return sorted(provider.failed_attempts) == requests(DEALS[1:], [OUTAGE_TURN])

    def all_have_resumed():
        return {*(provider.failed_attempts - before), *provider.answered} >= {*requests(DEALS, [OUTAGE_TURN])}

    async def all_have_ended():
        await hurry()
        return {(await handle.head()).state for handle in handles} <= {"succeeded", "failed", "stuck"}

    handles = [await mesh.start("review", deal=deal) for deal in DEALS]
    with serving(provider):
        with agent_until_killed(mesh, provider, log):
            await eventually(all_are_waiting, 120)
        provider.killed.set()
        await evict(mesh, "panel")
        before = provider.failed_attempts.copy()
        with agent_until_killed(mesh, provider, log):
            await eventually(all_have_resumed, 120)
            await eventually(all_have_ended, 400)
    assert await mesh.results(handles, timeout=30) == [["yes", {}]] * 2
    assert sorted(provider.failed_attempts) == requests(DEALS, [OUTAGE_TURN])
    assert sorted(provider.answered) == requests(DEALS, range(LAST_TURN + 1))
    assert sorted(log.read_text().splitlines()) == requests(DEALS, range(LAST_TURN))


@pytest.mark.costly
async def test_panel_survives_a_kill_and_an_outage_of_six_attempts(mesh, mesh_clock, tmp_path):
    provider = Provider(lambda name: provider.failed_attempts[name] < 6)
    await check_panels(mesh, provider, tmp_path / "calls", lambda: mesh_clock.jump(seconds=10))


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_panel_survives_a_kill_and_a_real_outage_of_two_minutes(mesh, tmp_path):
    began = {}
    provider = Provider(lambda name: time.monotonic() < began.setdefault(name, time.monotonic()) + 120)
    await check_panels(mesh, provider, tmp_path / "calls", lambda: asyncio.sleep(0.5))
