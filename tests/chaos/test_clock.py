"""When the Redis clock jumps briefly, work is delayed by a few leases, not by the size of the jump."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from streammesh import Agent, Ballot, Bid, CallForBids, Mesh, Retry, Run, TaskContext
from streammesh.store.lenient_replies import number
from tests.support.eventually import eventually
from tests.support.servers import FLAVOURS, Clock, Server, find_binary

pytestmark = pytest.mark.anyio
HOUR, DAY = 3600, 86_400
#: Redis 7.0 ends a blocked read by the clock that jumped: agents give it up after eight seconds by their own, within
#: six leases.
LEASE = 2.0
#: Seconds that everything is to wait whose time is set while the clock is wrong.
WAIT = 5.0

VICTIM = """
import asyncio, sys
from streammesh import Agent, Mesh

agent = Agent("victim", lease=2.0)

@agent.capability("slow")
async def slow() -> str:
    await asyncio.sleep(600)

async def main():
    async with Mesh.connect(sys.argv[1]) as mesh:
        await agent.serve(mesh)

asyncio.run(main())
"""


@pytest.fixture
def clock(tmp_path: Path) -> Clock:
    try:
        return Clock(tmp_path)
    except FileNotFoundError as error:
        pytest.skip(str(error))


@pytest.fixture(params=FLAVOURS)
def server(request: pytest.FixtureRequest, tmp_path: Path, clock: Clock) -> Iterator[Server]:
    if find_binary(request.param) is None:
        pytest.skip(f"needs {request.param}-server on the PATH")
    one = Server(request.param, tmp_path, clock=clock)
    one.start()
    yield one
    one.kill()


def second(voice: asyncio.Event | None = None) -> Agent:
    """An agent that says nothing to votes and auctions before `voice`."""
    agent = Agent("second", lease=LEASE)
    voice = voice or asyncio.Event()

    @agent.capability("slow")
    async def slow(ctx: TaskContext) -> int:
        return ctx.attempt

    @agent.capability("quick")
    async def quick() -> str:
        return "done"

    @agent.capability("again")
    async def again(ctx: TaskContext) -> int:
        if ctx.attempt == 1:
            raise Retry(after=WAIT)
        return ctx.attempt

    @agent.workflow("sleeps")
    async def sleeps(run: Run) -> str:
        await run.sleep(WAIT)
        return "done"

    @agent.votes("silence")
    async def abstain(ballot: Ballot) -> None:
        await voice.wait()

    asked = set()

    @agent.bids("quick")
    async def hesitate(call: CallForBids) -> Bid:
        # Miss the bidding, but accept the task from the queue.
        if call.auction not in asked:
            asked.add(call.auction)
            await voice.wait()
        return Bid()

    return agent


async def ahead(mesh: Mesh) -> float:
    seconds, _ = await mesh.store.command("TIME")
    return float(int(seconds) - time.time())


CASES = [
    pytest.param(jump, dies, marks=() if (jump, dies) == (HOUR, "during") else pytest.mark.slow)
    for jump in (HOUR, DAY, -HOUR)
    for dies in ("before", "during", "after")
]


@pytest.mark.parametrize(("jump", "dies"), CASES)
@pytest.mark.full
@pytest.mark.realtime
async def test_clock_jump_delays_takeover_only_by_a_few_leases(
    server: Server, clock: Clock, jump: int, dies: str
) -> None:
    async with Mesh.connect(server.url) as mesh:
        victim = subprocess.Popen([sys.executable, "-c", VICTIM, server.url])
        try:
            task = await mesh.enqueue("slow", {}, id="held")
            record = mesh.keys.task("held")

            async def running() -> bool:
                return bool(await mesh.store.command("HGET", record, "state") == "running")

            await eventually(running, timeout=30)
            agent = second()
            serving = asyncio.create_task(agent.serve(mesh))
            await eventually(lambda: agent.serving is not None)
            if dies == "before":
                os.kill(victim.pid, signal.SIGKILL)
            clock.move(jump)

            async def jumped() -> bool:
                return abs(await ahead(mesh) - jump) < 5

            await eventually(jumped, timeout=30)
            assert await (await mesh.enqueue("quick", {})).result(timeout=30) == "done"

            async def swept() -> bool:
                tick = number(await mesh.store.command("HGET", f"{mesh.keys.prefix()}sweep", "tick"))
                return abs(tick / 1000 - time.time() - jump) < 60

            await eventually(swept, timeout=30)
            if dies == "during":
                os.kill(victim.pid, signal.SIGKILL)
            clock.move(0)
            if dies == "after":
                os.kill(victim.pid, signal.SIGKILL)
            assert await task.result(timeout=40) == 2
            assert await (await mesh.enqueue("quick", {}, delay=0.1)).result(timeout=30) == "done"
            agent.stop()
            await serving
        finally:
            victim.kill()
            victim.wait()


async def swept(mesh: Mesh, jump: int) -> None:
    """An agent has swept by the clock that is ahead by so many seconds."""

    async def told() -> bool:
        tick = number(await mesh.store.command("HGET", f"{mesh.keys.prefix()}sweep", "tick"))
        return abs(tick / 1000 - time.time() - jump) < 60

    await eventually(told, timeout=30)


async def kinds_due(mesh: Mesh) -> list[str]:
    """Of what kinds everything is that waits for its time."""
    return [
        member.replace(":", " ").split()[0] for member in await mesh.store.command("ZRANGE", mesh.keys.due(), 0, -1)
    ]


@pytest.mark.parametrize(
    "jumps",
    [
        pytest.param((HOUR,), id="forward"),
        pytest.param((-HOUR,), id="back", marks=pytest.mark.slow),
        pytest.param((HOUR, -HOUR), id="both", marks=pytest.mark.slow),
        pytest.param((DAY, HOUR), id="twice", marks=pytest.mark.slow),
    ],
)
@pytest.mark.full
@pytest.mark.realtime
async def test_timers_set_during_a_clock_jump_are_late_only_by_a_few_leases(
    server: Server, clock: Clock, jumps: tuple[int, ...]
) -> None:
    async with Mesh.connect(server.url) as mesh:
        voice = asyncio.Event()
        agent = second(voice)
        serving = asyncio.create_task(agent.serve(mesh))
        await eventually(lambda: agent.serving is not None)
        await mesh.enqueue("quick", {}, id="far", delay=48 * HOUR)
        far = await mesh.store.command("ZSCORE", mesh.keys.due(), "task:far")
        await swept(mesh, 0)
        clock.move(jumps[0])
        await swept(mesh, jumps[0])
        # Its card ended with the jump, and comes back with its next beat.
        await eventually(mesh.agents)
        assert await mesh.call("quick", timeout=20) == "done"
        later, again = await mesh.enqueue("quick", {}, delay=WAIT), await mesh.enqueue("again", {})
        run, sale = await mesh.start("sleeps"), await mesh.auction("quick", window=WAIT)
        schedule = await mesh.schedule("often", task="quick", every=WAIT)
        vote = asyncio.create_task(mesh.vote("?", ["a", "b"], voters=[agent.name], topic="silence", deadline=WAIT))

        async def stored() -> bool:
            assert sorted(await kinds_due(mesh)) == ["auction", "run", "schedule", "task", "task", "task", "vote"]
            return True

        await eventually(stored, timeout=WAIT)
        for jump in (*jumps[1:], 0):
            clock.move(jump)
            await swept(mesh, jump)
        results = await asyncio.gather(*(one.result(60) for one in (later, again, run, sale)), vote)
        assert results[:4] == ["done", 2, "done", "done"]

        async def fired() -> bool:
            return "last" in (await schedule.record()).fields

        await eventually(fired, timeout=30)
        assert await mesh.store.command("ZSCORE", mesh.keys.due(), "task:far") == far, "a clock that was right set it"
        voice.set()
        agent.stop()
        await serving


@pytest.mark.full
@pytest.mark.realtime
async def test_a_delivery_that_is_lost_while_the_clock_is_ahead_is_repeated(server: Server, clock: Clock) -> None:
    async with Mesh.connect(server.url) as mesh:
        agent = second()
        serving = asyncio.create_task(agent.serve(mesh))
        assert await mesh.call("quick", timeout=20) == "done"
        stream = mesh.keys.tasks("quick")
        clock.move(HOUR)
        # Redis delivers the task to the live agent, which never gets the reply.
        deliver = (
            "redis.call('XADD', KEYS[1], '*', 'id', 'lost', 'payload', '{}') "
            "return redis.call('XREADGROUP', 'GROUP', 'agents', ARGV[1], 'STREAMS', KEYS[1], '>')"
        )
        assert await ahead(mesh) > HOUR - 60
        assert await mesh.store.command("EVAL", deliver, 1, stream, agent.serving.id)
        clock.move(0)
        await eventually(lambda: mesh.store.command("EXISTS", mesh.keys.task("lost")), timeout=30)
        assert await mesh.task("lost").result(timeout=30) == "done"
        agent.stop()
        await serving
