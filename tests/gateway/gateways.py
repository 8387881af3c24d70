"""Starts gateways and agents for a test, in its event loop or as processes."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import httpx
import pytest

from streammesh import Agent, Mesh
from streammesh.gateway import Gateway
from streammesh.web.server import listen, served
from tests.gateway.example_agent import example_agent
from tests.support.eventually import eventually
from tests.support.serving import Serve

ADA, BOB = "token-of-ada-0123456789", "token-of-bob-0123456789"
SHARED_SECRET = "0123456789abcdef" * 4
EXPOSED = ("add", "echo", "count", "slow", "crash", "reject", "on_event", "approve", "escalate", "gated")
on_both = pytest.mark.parametrize("url", ["server", pytest.param("cluster", marks=pytest.mark.full)], indirect=True)


def unused_port() -> int:
    with listen("127.0.0.1", 0) as listening:
        return listening.getsockname()[1]


def documented(page: str, language: str) -> str:
    """Return the first code block in that language on a page of docs/gateway."""
    text = (Path(__file__).parents[2] / "docs" / "gateway" / f"{page}.md").read_text()
    return text.split(f"```{language}\n")[1].partition("```")[0]


class GatewayProcess:
    """A `streammesh` process."""

    url = metrics_url = ""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()

    def terminate(self) -> None:
        self.process.terminate()


class Gateways:
    """Starts gateways and agents, and stops them when the test ends."""

    last: Gateway

    def __init__(self, mesh: Mesh, serve: Serve, folder: Path, stack: AsyncExitStack) -> None:
        self.mesh, self._serve, self._folder, self._stack = mesh, serve, folder, stack

    def release(self) -> None:
        (self._folder / "release").touch()

    async def agent(self, agent: Agent | None = None) -> str:
        return await self._serve(agent or example_agent())

    async def serve(self, mesh: Mesh | None = None, port: int = 0, **options: Any) -> str:
        tokens = {} if "identify" in options else {"tokens": {ADA: "ada", BOB: "bob"}}
        gateway = self.last = Gateway(
            mesh or self.mesh, **{"expose": EXPOSED, "secret": SHARED_SECRET, **tokens, **options}
        )
        listening = self._stack.enter_context(listen("127.0.0.1", port))

        # One task enters and exits the lifespans, as their task groups require.
        async def run() -> None:
            async with gateway, served(gateway, listening):
                await gateway.stopping.wait()

        async def stop() -> None:
            gateway.stopping.set()
            await running

        running = asyncio.create_task(run())
        self._stack.push_async_callback(stop)
        await asyncio.sleep(0)
        return f"http://127.0.0.1:{listening.getsockname()[1]}"

    def _start(self, *words: str) -> GatewayProcess:
        command = [sys.executable, "-m", "streammesh", "--url", self.mesh.url, "-N", self.mesh.namespace, *words]
        return self.program(command)

    def mounted(self) -> GatewayProcess:
        """Start uvicorn with mounted_app.py. Requests wait in the socket's backlog until it is ready."""
        env = {**os.environ, "STREAMMESH_REDIS_URL": self.mesh.url, "STREAMMESH_NAMESPACE": self.mesh.namespace}
        with listen("127.0.0.1", 0) as listening:
            command = [sys.executable, "-m", "uvicorn", "tests.gateway.mounted_app:app", f"--fd={listening.fileno()}"]
            started = self.program(command, env=env, pass_fds=[listening.fileno()])
            started.url = f"http://127.0.0.1:{listening.getsockname()[1]}/mesh"
        return started

    def program(self, command: list[str], **options: Any) -> GatewayProcess:
        started = GatewayProcess(
            subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=Path(__file__).parents[2], **options)
        )
        self._stack.callback(lambda: started.process.stdout.closed or started.kill())
        return started

    async def process(self, *words: str, expose: Any = EXPOSED) -> GatewayProcess:
        (self._folder / "tokens").write_text(f"ada {ADA}\nbob {BOB}\n")
        (self._folder / "secret").write_text(SHARED_SECRET)
        files = ("--tokens-file", str(self._folder / "tokens"), "--secret-file", str(self._folder / "secret"))
        exposed = (f"--expose={name}" for name in expose)
        started = self._start("--json", "serve", "--port", "0", "--protocols", "http", *files, *exposed, *words)
        urls = json.loads(await asyncio.to_thread(started.process.stdout.readline))
        started.url, started.metrics_url = urls["gateway"], urls.get("metrics", "")
        return started

    async def agent_process(self, app: str = "tests.gateway.example_agent:agent", *words: str) -> GatewayProcess:
        started = self._start("agent", "--app", app, *words)

        async def ready() -> bool:
            agents = await self.mesh.agents()
            return any(one.fields.get("pid") == str(started.process.pid) and one.state == "ready" for one in agents)

        await eventually(ready)
        return started

    def client(self, url: str, token: str | None = ADA, **options: Any) -> httpx.AsyncClient:
        headers = {"authorization": f"Bearer {token}"} if token else {}
        client = httpx.AsyncClient(base_url=url, headers=headers, timeout=90, trust_env=False, **options)
        self._stack.push_async_callback(client.aclose)
        return client
