"""Runs continue after a lagging replica is promoted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import redis.asyncio

from streammesh import Agent, Mesh, Run
from tests.runs.crash_workflow import RESULT, make_agent
from tests.runs.test_crashes import judge
from tests.support.cutting_proxy import Line
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.serving import at_work, gated

pytestmark = pytest.mark.anyio


class Pair:
    """A server and its replica, with a line between them that can be held."""

    def __init__(self, folder: Path) -> None:
        self.first = Server("valkey", _made(folder / "first"))
        self.replica = Server("valkey", _made(folder / "replica"))
        self.first.start()
        self.between = Line(self.first.port)

    async def follow(self) -> None:
        """Begin to replicate; returns when the replica has caught up."""
        await self.between.__aenter__()
        self.replica.start()
        port = self.between.url.rpartition(":")[2].partition("/")[0]
        await self.say("REPLICAOF", "127.0.0.1", port)

        async def up() -> bool:
            return b"master_link_status:up" in await self.say("INFO", "replication")

        await eventually(up, timeout=30)

    async def say(self, *words: str) -> Any:
        connection = redis.asyncio.Connection(port=self.replica.port)
        try:
            await connection.connect()
            await connection.send_command(*words)
            return await connection.read_response(disable_decoding=True)
        finally:
            await connection.disconnect()

    async def fail_over(self) -> None:
        """The first one dies with what is held on the line, and the replica is promoted."""
        self.first.kill()
        await self.between.__aexit__(None, None, None)
        assert await self.say("REPLICAOF", "NO", "ONE") == b"OK"

    def stop(self) -> None:
        for server in (self.first, self.replica):
            server.kill()


def _made(folder: Path) -> Path:
    folder.mkdir()
    return folder


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[Pair]:
    pair = Pair(tmp_path)
    try:
        await pair.follow()
        yield pair
    finally:
        pair.stop()


@pytest.fixture
async def line(pair: Pair) -> AsyncIterator[Line]:
    async with Line(pair.first.port) as line:
        yield line


#: The records of the journal before the signal is sent: start, call, done, step, timer, fired.
UNTIL_SIGNAL = 6


@pytest.mark.parametrize("known", [0, 3, 7, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 6, 9))])
@pytest.mark.full
async def test_run_finishes_on_a_promoted_lagging_replica(pair: Pair, line: Line, namespace: str, known: int) -> None:
    """The replica has only a prefix of a finished run's journal. The run ends once, but steps may run again."""
    agent = make_agent(line.url, namespace)
    async with (
        Mesh.connect(line.url, namespace=namespace, patience=30) as mesh,
        Mesh.connect(line.url, namespace=namespace, patience=None) as theirs,
        at_work(theirs, agent),
    ):
        if not known:
            pair.between.hold()
        run = await mesh.start("tale", id="r")

        async def reached(count: int) -> bool:
            return len(await run.history()) >= count

        await eventually(lambda: reached(min(known, UNTIL_SIGNAL)), timeout=20)
        if 0 < known <= UNTIL_SIGNAL:
            pair.between.hold()
        await run.signal("word", "told", id="only")
        if known > UNTIL_SIGNAL:
            await eventually(lambda: reached(known), timeout=20)
            pair.between.hold()
        assert await run.result(20) == RESULT
        if known < 9:
            assert await pair.say("LLEN", mesh.keys.journal("r")) < len(await run.history())
        await pair.fail_over()
        line.redirect(pair.replica.port)
        # A client that got no answer, or asks again, says what it had said.
        run = await mesh.start("tale", id="r")
        await run.signal("word", "told", id="only")
        assert await run.result(30) == RESULT
        await judge(mesh, pair.replica.url, namespace, steps=2)


@pytest.mark.full
async def test_steps_that_the_promoted_replica_never_received_run_again_after_a_failover(
    pair: Pair, line: Line, namespace: str
) -> None:
    """The executor has committed a step that the replica never saw, and is running the next step."""
    agent = Agent("clerk")
    ran: list[str] = []
    first, second, go, held = asyncio.Event(), asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def one() -> int:
        ran.append("one")
        first.set()
        await held.wait()
        return len(ran)

    async def two() -> int:
        ran.append("two")
        second.set()
        await go.wait()
        return len(ran)

    @agent.workflow("steps")
    async def steps(run: Run) -> list[int]:
        return [await run.step(one), await run.step(two)]

    async with (
        Mesh.connect(line.url, namespace=namespace, patience=30) as mesh,
        Mesh.connect(line.url, namespace=namespace, patience=None) as theirs,
        gated(theirs, agent, go),
    ):
        run = await mesh.start("steps", id="r")
        await asyncio.wait_for(first.wait(), 30)

        async def seen() -> bool:
            return bool(await pair.say("HGET", mesh.keys.run("r"), "state") == b"running")

        await eventually(seen, timeout=30)
        pair.between.hold()
        held.set()
        await asyncio.wait_for(second.wait(), 30)

        async def committed() -> bool:
            return len(await run.history()) == 2

        await eventually(committed, timeout=30)
        assert await pair.say("LLEN", mesh.keys.journal("r")) == 1
        await pair.fail_over()
        line.redirect(pair.replica.port)
        go.set()
        # Had it gone on where it stood, the journal would have the second step without the first.
        result = await run.result(30)
        assert result == [3, 4]
        assert ran == ["one", "two", "one", "two"]
        history = await run.history()
        assert [record.get("path", "") for record in history] == ["", "one.0", "two.0", ""]
        assert (await run.head()).state == "succeeded"
