"""Fills a mesh with many ordinary records and a few rare ones, which the searches look for."""

from __future__ import annotations

import asyncio
import io
import shlex
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, redirect_stderr, redirect_stdout
from importlib.util import find_spec
from typing import Any

from ops.bench.process import ROOT
from streammesh import Agent, Ballot, Bid, CallForBids, Mesh, Run, cli

TOKEN = "token-of-the-benchmark"
RARE = 3
RARE_HEADER = {"customer": "rare"}
PROTOCOLS = ["http", *(name for name in ("mcp", "a2a") if find_spec(name))]
_PAYLOAD = {"text": "x" * 200}

agent = Agent("shop", slots=256)
agent.limit("partner", concurrency=1)


@agent.capability("store")
async def store(text: str) -> None:
    pass


@agent.capability("charge", retries=0)
async def charge(text: str) -> None:
    raise KeyError("total") if text == "rare" else ValueError("declined")


@agent.capability("sync", limits=["partner"])
async def sync(text: str) -> None:
    pass


@agent.bids("store")
async def bid(call: CallForBids) -> Bid:
    return Bid(eta=1, cost=1)


@agent.votes("default")
async def decide(ballot: Ballot) -> str:
    return "yes"


@agent.workflow("ship", archive=False)
async def ship(run: Run, text: str) -> None:
    raise KeyError("total") if text == "rare" else ValueError("declined")


@agent.workflow("approve", archive=False)
async def approve(run: Run, text: str) -> Any:
    return await run.ask("Approve?", to="legal" if text == "rare" else "sales")


@agent.workflow("invoice")
async def invoice(run: Run, text: str) -> None:
    await run.call("store", text=text)


def command_output(line: str) -> str:
    """Run a command of the CLI in this process. Raises RuntimeError if it fails."""
    with redirect_stdout(out := io.StringIO()), redirect_stderr(out):
        code = cli.run(shlex.split(line))
    # `doctor` exits with 1 if it finds the problems that the benchmark has created.
    if code and (line, code) != ("doctor", 1):
        raise RuntimeError(f"exit code {code}: {out.getvalue()[-200:]}")
    return out.getvalue()


@contextmanager
def _agent_process() -> Iterator[None]:
    """Run the agent, then kill it. It sends no more commands, but is listed until its long lease ends."""
    command = [sys.executable, "-m", "streammesh", "agent", "--app", f"{__name__}:agent", "--lease", "1h"]
    # Thousands of failures are intended.
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


async def _until(condition: Callable[[], Awaitable[Any]], what: str) -> None:
    end = time.monotonic() + 600
    while not await condition():
        if time.monotonic() > end:
            raise TimeoutError(f"not within ten minutes: {what}")
        await asyncio.sleep(0.1)


async def _times(count: int, add: Callable[[int], Awaitable[Any]]) -> None:
    for first in range(0, count, 50):
        await asyncio.gather(*map(add, range(first, min(first + 50, count))))


@asynccontextmanager
async def client_of(app: Any) -> AsyncIterator[Any]:
    """Yield an authenticated HTTP client for an ASGI application."""
    import httpx

    headers = {"Authorization": f"Bearer {TOKEN}", "A2A-Version": "1.0"}
    options: dict[str, Any] = {"base_url": "http://localhost", "headers": headers, "follow_redirects": True}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), **options) as client:
        yield client


@asynccontextmanager
async def gateway_client(mesh: Mesh) -> AsyncIterator[Any]:
    from streammesh.gateway import Gateway

    gateway = Gateway(mesh, expose=["*"], tokens={TOKEN: "bench"}, protocols=PROTOCOLS, max_calls=10**6)
    async with gateway, client_of(gateway) as client:
        yield client


async def _finished_work(mesh: Mesh, count: int) -> None:
    await _until(lambda: mesh.peers("store", fresh=True), "the agent starts")
    await (await mesh.start("invoice", {"text": "rare"}, id="rare-invoice")).result(timeout=600)
    for amount, payload, headers in ((count, _PAYLOAD, {"customer": "big"}), (RARE, {"text": "rare"}, RARE_HEADER)):
        for add, names in ((mesh.enqueue_many, ("store", "charge")), (mesh.start_many, ("ship", "approve"))):
            for name in names:
                ids = [f"{'rare-' if headers is RARE_HEADER else ''}{name}-{n}" for n in range(amount)]
                await add(name, [payload] * amount, ids=ids, headers=headers)

        async def is_idle() -> bool:
            return not (await mesh.runs(["queued", "running"], limit=1) or await mesh.tasks("open", limit=1))

        await _until(is_idle, "the agent has done its work")
    await _times(count // 10 + 1, lambda n: mesh.vote("Ship?", ["yes", "no"], id=f"vote-{n}", deadline=600))

    async def is_archived() -> bool:
        return bool(await asyncio.to_thread(command_output, "archive ls -q"))

    await _until(is_archived, "the archive has a run")


async def fill(count: int) -> None:
    """Add ``count`` records of each kind to the mesh that the environment names. `report.py` lists the kinds."""
    async with Mesh.connect() as mesh:
        with _agent_process():
            await _finished_work(mesh, count)
        few = count // 10 + 1
        await mesh.enqueue_many("mail", [_PAYLOAD] * count)
        await mesh.enqueue_many("report", [_PAYLOAD] * RARE)
        await mesh.enqueue("obsolete")
        await _times(few, lambda n: mesh.schedule(f"yearly-{n}", task="store", every=365 * 86400))
        await _times(few, lambda n: mesh.auction("store", _PAYLOAD, id=f"auction-{n}", window=600))
        async with gateway_client(mesh) as client:

            async def call(_: int) -> None:
                (await client.post("/v1/start/sync", json=_PAYLOAD)).raise_for_status()

            await _times(count, call)
