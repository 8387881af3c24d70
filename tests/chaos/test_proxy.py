"""The proxy and the fault schedule really inject faults. Otherwise a chaos run would pass without testing anything."""

from __future__ import annotations

import asyncio
from collections import Counter
from urllib.parse import urlsplit

import pytest

from tests.chaos.faults import KINDS, schedule
from tests.chaos.proxy import Proxy

pytestmark = pytest.mark.slow


async def say(port: int, command: str, *, timeout: float = 30.0) -> bytes:
    """Send one inline command and return the first line of the answer; b'' when the connection ends instead."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        async with asyncio.timeout(timeout):
            writer.write(f"{command}\r\n".encode())
            await writer.drain()
            return await reader.readline()
    except ConnectionError:
        return b""
    finally:
        writer.transport.abort()


@pytest.fixture
def port(server):
    port = urlsplit(server.url).port
    assert port
    return port


async def test_proxy_forwards_traffic_by_default(port):
    async with Proxy(port) as proxy:
        assert await say(proxy.port, "PING") == b"+PONG\r\n"


async def test_command_is_executed_although_the_proxy_drops_its_reply(port, namespace):
    async with Proxy(port) as proxy:
        proxy.cut_replies(1)
        assert await say(proxy.port, f"INCR {namespace}") == b""
        assert await say(proxy.port, f"INCR {namespace}") == b":2\r\n"
        assert proxy.cut_count == {"reply": 1, "request": 0}


async def test_truncated_request_does_not_execute_the_command(port, namespace):
    async with Proxy(port) as proxy:
        proxy.tear_requests(1)
        assert await say(proxy.port, f"INCR {namespace}") == b""
        assert await say(proxy.port, f"INCR {namespace}") == b":1\r\n"
        assert proxy.cut_count == {"reply": 0, "request": 1}


@pytest.mark.parametrize(("cut", "answer"), [(True, b""), (False, b"+PONG\r\n")])
async def test_stalling_proxy_withholds_the_reply_and_then_closes_or_resumes_the_connection(port, cut, answer):
    async with Proxy(port) as proxy:
        reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
        swallowing = asyncio.create_task(proxy.swallow(0.2, cut=cut))
        await asyncio.sleep(0)  # let it begin
        writer.write(b"PING\r\n")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await reader.readline()
        try:
            heard = await reader.readline()
        except ConnectionError:
            heard = b""
        assert heard == answer
        await swallowing
        writer.transport.abort()


async def test_proxy_closes_the_client_connection_if_the_server_is_down():
    async with Proxy(1) as proxy:
        assert await say(proxy.port, "PING") == b""


@pytest.mark.parametrize("seed", range(20))
def test_fault_schedule_is_reproducible_and_includes_agent_kills_and_server_kills(seed):
    faults = schedule(seed, 40, 4)
    assert faults == schedule(seed, 40, 4)
    kinds = Counter(fault.kind for fault in faults)
    assert len(faults) == 40
    assert kinds["agent_kill"] >= 12
    assert kinds["server_kill"] >= 4
    assert set(kinds) == set(KINDS) - {"power_cut"}, "a power cut happens only on request"
