"""The private names of redis-py that streammesh uses. If one of these tests fails, update store/redis_internals.py."""

from __future__ import annotations

import asyncio
import re
import socket
from pathlib import Path

import pytest
from redis.exceptions import NoScriptError

from streammesh import Agent, Mesh
from streammesh.store import direct_socket, redis_internals
from streammesh.store.connections import connections_for
from streammesh.store.redis_internals import ThreadResolver, error_parser_of, transport_of
from tests.support.servers import Server


async def test_private_transport_and_error_parser_of_a_redis_py_connection_are_accessible(server: Server) -> None:
    connection = connections_for(server.url).asynchronous("test")
    await connection.connect()
    transport, parse_error = transport_of(connection), error_parser_of(connection)
    await connection.disconnect()
    assert isinstance(transport, asyncio.Transport)
    assert transport.is_closing()
    assert parse_error is not None
    assert isinstance(parse_error("NOSCRIPT No matching script"), NoScriptError)


async def test_redis_py_connects_to_the_address_that_the_resolver_found(server: Server, monkeypatch) -> None:
    found, asked = socket.getaddrinfo("127.0.0.1", server.port, type=socket.SOCK_STREAM), []
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_, **__: asked.append(host) or found)
    monkeypatch.setattr(redis_internals, "between_forks", lambda look_up: asked.append("resolver") or look_up())
    connection = connections_for(f"redis://localhost:{server.port}").asynchronous("test")
    await connection.connect()
    await connection.disconnect()
    # Without the first override the resolver is not called. Without the second, asyncio looks the name up again.
    assert asked == ["resolver", "localhost"]


@pytest.mark.parametrize("renamed", ["transport_of", "error_parser_of", "_connect", "_connection_arguments"])
async def test_tasks_run_if_redis_py_renames_a_private_name(server: Server, namespace, monkeypatch, renamed) -> None:
    if renamed.startswith("_"):
        monkeypatch.delattr(ThreadResolver, renamed)
    else:
        look_up = getattr(redis_internals, renamed)
        monkeypatch.setattr(direct_socket, renamed, lambda _: look_up(object()))
    agent = Agent("doubler")

    @agent.capability("double")
    async def double(n: int) -> int:
        return 2 * n

    async with Mesh.connect(server.url.replace("127.0.0.1", "localhost"), namespace=namespace) as mesh:
        serving = asyncio.create_task(agent.serve(mesh))
        try:
            assert await mesh.call("double", n=21, timeout=30) == 42
            assert any(link._direct for link in mesh.store._links) == renamed.startswith("_")
        finally:
            agent.stop()
            await serving


def test_only_the_redis_internals_module_uses_private_redis_py_attributes() -> None:
    private = re.compile(r"\b_?connection\._[a-z]|redis[\w.]*\._[a-z]|\._(writer|parser|sock)\b|def _connect\b")
    store = Path(redis_internals.__file__).parent
    assert [path.name for path in store.rglob("*.py") if private.search(path.read_text())] == ["redis_internals.py"]
