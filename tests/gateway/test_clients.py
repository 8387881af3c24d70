"""The clients in docs/reference/gateway.md, behind a balancer that alternates replicas and cuts streams at a form."""

import asyncio
import json
import sys
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import datetime

import httpx2
import pytest
from mcp import Client, StdioServerParameters
from mcp.client.streamable_http import streamable_http_client
from mcp_types import ElicitResult

from streammesh import Agent, Run, TaskContext
from streammesh.gateway import Caller
from streammesh.gateway.mcp import request_stream
from tests.gateway.balancer import balanced
from tests.gateway.gateways import ADA
from tests.support.eventually import eventually
from tests.support.node import SCRIPTS, run_script
from tests.support.old_clients import OLD_CLIENTS, run_old_client

pytestmark = pytest.mark.full
SEEN = [{"created": "2030-01-02T03:04:05"}, {"result": None}, "Refund 400?", {"result": "no"}]
ENDED = ["cancelled", "succeeded", "succeeded", "succeeded"]


@dataclass
class Ticket:
    created: datetime


@pytest.fixture
async def front(gateways, monkeypatch):
    monkeypatch.setattr(request_stream, "RETRY_MS", 10)
    agent = Agent("shop")

    @agent.capability("ticket")
    async def ticket() -> Ticket:
        return Ticket(datetime.fromisoformat("2030-01-02T03:04:05"))

    @agent.capability("mistyped")
    async def mistyped() -> str:
        return None

    @agent.capability("hold")
    async def hold(ctx: TaskContext) -> None:
        ctx.progress(1, 2)
        await asyncio.Event().wait()

    @agent.workflow("refund")
    async def refund(run: Run) -> str:
        return await run.ask("Refund 400?", options=["yes", "no"], to="caller")

    await gateways.agent(agent)
    urls = [await gateways.serve(protocols=["mcp", "a2a"], expose=["*"], secret=None) for _ in range(2)]
    async with balanced(urls, lambda _, received: b"elicitation/create" in received and received[-1:] == b"\n") as url:
        yield url


async def states_become(gateways, expected, caller="ada"):
    async def reached():
        return sorted(view.state for view in await gateways.last.calls.list(Caller(caller))) == expected

    await eventually(reached)


@pytest.mark.costly
@pytest.mark.parametrize("package", ["sdk", "client"])
async def test_typescript_mcp_client_with_defaults_calls_fills_in_a_form_and_cancels(gateways, front, package):
    assert json.loads(await run_script(SCRIPTS / "mcp_defaults.mjs", f"{front}/mcp", ADA, package)) == SEEN
    await states_become(gateways, ENDED)


@pytest.mark.costly
async def test_python_mcp_1_calls_fills_in_a_form_and_cancels(gateways, front):
    assert json.loads(await run_old_client(OLD_CLIENTS / "mcp_calls.py", f"{front}/mcp", ADA)) == SEEN
    await states_become(gateways, ENDED)


@pytest.mark.parametrize("mode", ["legacy", "auto"])
@pytest.mark.parametrize("transport", ["http", "stdio"])
async def test_python_mcp_2_calls_fills_in_a_form_and_cancels(gateways, mesh, front, transport, mode):
    seen = []

    async def fill_in(context, form):
        seen.append(form.message)
        return ElicitResult(action="accept", content={"answer": "no"})

    async def stop(*progress):
        holding.cancel()

    async with AsyncExitStack() as stack:
        words = ["--url", mesh.url, "-N", mesh.namespace, "mcp", "--expose", "*:human", "--pending-after", "2m"]
        server = StdioServerParameters(command=sys.executable, args=["-m", "streammesh", *words])
        if transport == "http":
            http = httpx2.AsyncClient(headers={"Authorization": f"Bearer {ADA}"}, timeout=60, trust_env=False)
            server = streamable_http_client(f"{front}/mcp", http_client=await stack.enter_async_context(http))
        client = await stack.enter_async_context(Client(server, mode=mode, elicitation_callback=fill_in))
        for name in ("ticket", "mistyped", "refund"):
            seen.append((await client.call_tool(name)).structured_content)
        holding = asyncio.create_task(client.call_tool("hold", progress_callback=stop))
        await asyncio.wait([holding])
        await states_become(gateways, ENDED, "ada" if transport == "http" else "local")
    assert seen == SEEN


async def test_a2a_0_3_client_answers_a_question_and_cancels(gateways, front):
    assert json.loads(await run_old_client(OLD_CLIENTS / "a2a_calls.py", front, ADA)) == ["Refund 400?", "no"] * 2 + [4]
    await states_become(gateways, ["cancelled"] * 2 + ["succeeded"] * 2)
