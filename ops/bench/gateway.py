"""The gateway: call latency for each protocol, the delay of an answer, the cost of waiting calls, and listing.

The client sends the protocols' JSON with httpx, so the figures exclude the client SDKs.
"""

from __future__ import annotations

import asyncio
import resource
import time
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from importlib.util import find_spec
from statistics import median
from typing import Any

from ops.bench.figures import Figure
from ops.bench.process import Server, quiet
from ops.bench.workload_size import Size
from streammesh import Agent, Mesh, Run

__all__ = ["ROLES", "measure"]

TOKEN = "token-of-the-benchmark"
PROTOCOLS = ("HTTP", "MCP", "A2A")
#: The longest `?wait=`, after which a client has to ask again.
WAIT_S = 60
_MCP_META = {
    "io.modelcontextprotocol/protocolVersion": "2026-07-28",
    "io.modelcontextprotocol/clientCapabilities": {
        "elicitation": {},
        "extensions": {"io.modelcontextprotocol/tasks": {}},
    },
}


async def serve_agent(url: str, say: Callable[[Any], None], heard: Callable[[], Awaitable[str]]) -> None:
    agent = Agent("bench", slots=32)

    @agent.capability("echo")
    async def echo(text: str) -> str:
        return text

    @agent.workflow("approve")
    async def approve(run: Run) -> Any:
        return await run.ask("Approve?", to="caller")

    async with Mesh.connect(url) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        await mesh.call("echo", text="ready", timeout=30)
        say("ready")
        await heard()
        agent.stop()
        await serving


async def serve_gateway(url: str, say: Callable[[Any], None], heard: Callable[[], Awaitable[str]]) -> None:
    from streammesh.cli.commands.serve import gateway
    from streammesh.web.server import listen

    with listen("127.0.0.1", 0) as listening:
        async with Mesh.connect(url) as mesh, gateway(mesh, listening, expose=["*"], tokens={TOKEN: "bench"}):
            say("ready")
            say(listening.getsockname()[1])
            await heard()


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"gateway-agent": serve_agent, "gateway": serve_gateway}


class GatewayBench:
    """The cases, against one gateway process and one agent process."""

    def __init__(self, mesh: Mesh, http: Any) -> None:
        self.mesh, self.http = mesh, http

    async def mcp(self, method: str, **params: Any) -> Any:
        name = params.get("name") or params["taskId"]
        headers = {"MCP-Protocol-Version": "2026-07-28", "Mcp-Method": method, "Mcp-Name": name}
        body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": {**params, "_meta": _MCP_META}}
        return (await self.http.post("/mcp", json=body, headers=headers)).json()["result"]

    async def call(self, way: str) -> None:
        if way == "direct":
            result = await self.mesh.call("echo", text="x", timeout=30)
        elif way == "HTTP":
            result = (await self.http.post("/v1/start/echo?wait=30", json={"text": "x"})).json()["result"]
        elif way == "MCP":
            result = (await self.mcp("tools/call", name="echo", arguments={"text": "x"}))["content"][0]["text"]
        else:
            message = {"messageId": uuid.uuid4().hex, "role": "ROLE_USER", "parts": [{"text": "x"}]}
            body = {"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": {"message": message}}
            task = (await self.http.post("/a2a/echo", json=body)).json()["result"]["task"]
            result = task["artifacts"][0]["parts"][0]["text"]
        assert result == "x", f"{way} returned {result!r}"

    async def answer_delay(self, protocol: str) -> float:
        """Return the ms from an answer in the inbox until the caller sees the run's result."""
        id = (await self.http.post("/v1/start/approve?wait=30", json={})).json()["id"]
        question = await self.mesh.inbox.question(id)

        async def poll() -> None:
            while (await self.mcp("tasks/get", taskId=id))["status"] != "completed":  # noqa: ASYNC110 (no push in MCP)
                await asyncio.sleep(0.005)

        if protocol == "MCP":
            began = time.perf_counter()
            await self.mesh.inbox.answer(question, "yes")
            await poll()
            return (time.perf_counter() - began) * 1000
        body = {"jsonrpc": "2.0", "id": 1, "method": "SubscribeToTask", "params": {"id": id}}
        stream, last = (
            (self.http.stream("GET", f"/v1/calls/{id}/stream"), "succeeded")
            if protocol == "HTTP"
            else (self.http.stream("POST", "/a2a", json=body), "TASK_STATE_COMPLETED")
        )
        began = 0.0
        async with stream as response:
            async for line in response.aiter_lines():
                if last in line:
                    return (time.perf_counter() - began) * 1000
                if line.startswith("data:") and not began:
                    began = time.perf_counter()
                    await self.mesh.inbox.answer(question, "yes")
        raise RuntimeError(f"the {protocol} stream ended without a result")

    async def backlog(self, count: int) -> None:
        """Store calls that no agent serves."""
        from streammesh.gateway.offers import Offer
        from streammesh.gateway.records import CallRecords

        submit = partial(CallRecords(self.mesh).submit, Offer("task", "backlog", 1, "", None, None), {}, owner="bench")
        for first in range(0, count, 500):
            await asyncio.gather(*(submit(id=f"t-{n:032x}") for n in range(first, min(first + 500, count))))

    async def listing(self) -> None:
        assert len((await self.http.get("/v1/calls?limit=50")).json()["calls"]) == 50

    async def waiting(self, server: Server, count: int, seconds: float) -> tuple[float, float]:
        """Return the commands per second with ``count`` long polls, without and with their renewals."""
        opening = asyncio.create_task(asyncio.to_thread(server.overheard, seconds))
        await asyncio.sleep(0.2)
        # The connection pool of httpx takes quadratic time.
        links = [await asyncio.open_connection("127.0.0.1", self.http.base_url.port) for _ in range(count)]
        for n, (_, writer) in enumerate(links):
            head = f"Host: 127.0.0.1\r\nAuthorization: Bearer {TOKEN}"
            writer.write(f"GET /v1/calls/t-{n:032x}?wait={WAIT_S} HTTP/1.1\r\n{head}\r\n\r\n".encode())
        replies = [asyncio.create_task(reader.read(1)) for reader, _ in links]
        opened = len(await opening)
        steady = len(await asyncio.to_thread(server.overheard, seconds)) / seconds
        assert not any(reply.done() for reply in replies), "a call did not wait"
        for reply, (_, writer) in zip(replies, links, strict=True):
            reply.cancel()
            writer.close()
        return steady, steady + max(0.0, opened - steady * seconds) / WAIT_S


async def _median_ms(case: Callable[[], Awaitable[None]], count: int) -> float:
    times = []
    for _ in range(count):
        began = time.perf_counter()
        await case()
        times.append((time.perf_counter() - began) * 1000)
    return median(times)


async def _rounds(server: Server, port: int, size: Size, say: Callable[[str], None]) -> dict[str, list[float]]:
    import httpx

    headers = {
        "Authorization": f"Bearer {TOKEN}",
        "A2A-Version": "1.0",
        "Accept": "application/json, text/event-stream",
    }
    found: dict[str, list[float]] = defaultdict(list)
    async with (
        Mesh.connect(server.url) as mesh,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", headers=headers, timeout=60, trust_env=False) as http,
    ):
        bench = GatewayBench(mesh, http)
        for turn in range(size.rounds):
            say(f"gateway, round {turn + 1}: calls and answers")
            for way in ("direct", *PROTOCOLS):
                found[way].append(await _median_ms(partial(bench.call, way), max(3, size.calls // 5)))
            for protocol in PROTOCOLS:
                delays = [await bench.answer_delay(protocol) for _ in range(max(1, size.calls // 100))]
                found[f"{protocol} answer"].append(median(delays))
        say(f"gateway: listing among {max(50, size.many):,} calls")
        await bench.backlog(max(50, size.many, size.readers))
        found["list"] = [await _median_ms(bench.listing, 10) for _ in range(size.rounds)]
        say(f"gateway: {size.readers:,} waiting calls")
        steady, renewed = await bench.waiting(server, size.readers, max(0.5, size.idle / 2))
        found["waiting"], found["renewed"] = [steady], [renewed]
    return found


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    if not (find_spec("mcp") and find_spec("a2a")):
        say("gateway: skipped; pip install '/path/to/streammesh[mcp,a2a]'")
        return []
    # Each waiting call has a connection. The children inherit the limit.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, size.readers + 256), hard))
    quiet(size.patience)
    with Server() as server:
        agent, gateway = server.child("gateway-agent"), server.child("gateway")
        agent.ready()
        found = asyncio.run(_rounds(server, gateway.ready().hear(10), size, say))
    direct: dict[str, Any] = {"floor": "mesh.call", "floors": found["direct"]}
    waiting = f"Redis commands with {size.readers:,} waiting calls"
    return [
        Figure.shown("a trivial mesh.call", "ms", found["direct"]),
        *(Figure.shown(f"a trivial call through {name}", "ms", found[name], **direct) for name in PROTOCOLS),
        *(Figure.shown(f"an answer shows in {name}", "ms", found[f"{name} answer"]) for name in PROTOCOLS),
        Figure.at_most(waiting, "/s", found["waiting"], 50),
        Figure.shown(f"the same, if each wait is renewed every {WAIT_S} s", "/s", found["renewed"]),
        Figure.shown(f"listing 50 calls among {max(50, size.many):,}", "ms", found["list"]),
    ]
