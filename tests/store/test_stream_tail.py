"""Stream readers continue after a failover to a server that lacks the last entries and assigns smaller IDs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from streammesh import Agent, Mesh
from streammesh.registry.registry import Card
from streammesh.store.store import Store
from streammesh.store.stream_tail import Tail
from tests.support.cutting_proxy import Line
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.topologies import ask


@dataclass
class Pair:
    """A primary, a replica, and the address of whichever is the primary."""

    old: Server
    new: Server
    line: Line

    async def copied(self) -> None:
        """From now on the replica gets nothing more."""
        await eventually(lambda: ask(self.new, "ROLE")[3:4] == ["connected"])
        ask(self.old, "SET", "mark", 1)
        await eventually(lambda: ask(self.new, "EXISTS", "mark"))
        ask(self.new, "REPLICAOF", "NO", "ONE")

    def switch(self) -> None:
        self.line.redirect(self.new.port)
        self.old.kill()


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[Pair]:
    servers = []
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
        servers.append(Server("valkey", tmp_path / name))
        servers[-1].start()
    old, new = servers
    ask(new, "REPLICAOF", "127.0.0.1", old.port)
    try:
        async with Line(old.port) as line:
            yield Pair(old, new, line)
    finally:
        for server in servers:
            server.kill()


@pytest.mark.full
async def test_stream_reader_misses_no_new_entries_after_a_failover_to_a_lagging_replica(pair: Pair) -> None:
    store = Store(pair.line.url, patience=10)
    tail = Tail(store, "reader", {"news": "0-0"})

    async def read() -> list[str]:
        got = await tail.next(seconds=1.0)
        tail.cursors.update((stream, entry) for stream, entry, _ in got)
        return [flat[1] for _, _, flat in got]

    try:
        ask(pair.old, "XADD", "news", "100-1", "number", "1")
        assert await read() == ["1"]
        await pair.copied()
        ask(pair.old, "XADD", "news", "300-1", "number", "lost")
        assert await read() == ["lost"]
        waiting = asyncio.create_task(read())
        pair.switch()
        ask(pair.new, "XADD", "news", "200-1", "number", "2")
        seen = await waiting or await read()
        assert seen == ["2"]
        ask(pair.new, "XADD", "news", "250-1", "number", "3")
        assert await read() == ["3"]
    finally:
        await store.close()


@pytest.mark.full
async def test_agent_sees_new_agents_and_drain_commands_after_a_failover_that_lost_writes(
    pair: Pair, namespace: str
) -> None:
    async with (
        Mesh.connect(pair.line.url, namespace=namespace, patience=None) as own,
        Mesh.connect(pair.line.url, namespace=namespace) as mesh,
    ):
        agent = Agent("one")

        @agent.capability("nothing")
        async def nothing() -> None: ...

        serving = asyncio.create_task(agent.serve(own))
        await eventually(lambda: agent.serving and agent.serving.joined)
        assert agent.serving
        id = agent.serving.id
        await eventually(lambda: own.roster.get(id))
        await pair.copied()
        # By the clock of the old primary it is the year 2286.
        for stream in (own.keys.control, own.keys.members):
            ask(pair.old, "XADD", stream, "9999999999999-0", "type", "lost", "agent", "none.1")
        await eventually(lambda: own.roster.cursor == "9999999999999-0")
        pair.switch()
        await mesh.registry.join(Card("two", "boot", 30.0, (), {"state": "ready"}))
        await eventually(lambda: any(peer.name == "two" for peer in own.roster._peers.values()), timeout=10)
        await mesh.registry.drain(id)
        await asyncio.wait_for(serving, 15)


@pytest.mark.full
@pytest.mark.parametrize("start", ["0-0", "100-1"])
async def test_stream_reader_misses_no_new_entries_if_a_failover_lost_all_that_it_has_read(
    pair: Pair, start: str
) -> None:
    store = Store(pair.line.url, patience=30)
    tail = Tail(store, "reader", {"news": start})
    try:
        if start != "0-0":
            ask(pair.old, "XADD", "news", start, "number", "earlier")
        await pair.copied()
        ask(pair.old, "XADD", "news", "300-1", "number", "lost")
        [(_, tail.cursors["news"], _)] = await tail.next()
        ask(pair.new, "XADD", "news", "200-1", "number", "new")
        pair.switch()
        assert await tail.next() == [("news", "200-1", ["number", "new"])]
    finally:
        await store.close()
