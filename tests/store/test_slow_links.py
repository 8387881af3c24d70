"""A large transfer may outlast the timeout of a call. A small request and a stalled transfer still time out."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from streammesh import Agent, Mesh, TaskContext
from streammesh.store.direct_socket import BYTES_PER_TIMEOUT, LARGE_BYTES
from streammesh.store.server_errors import LoopBlocked
from streammesh.store.store import Store
from tests.store.test_direct_socket import LONG, Puppet, connected
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.serving import serving
from tests.support.slow_link import DOWN, SlowLink

PART = b"x" * 2 * LARGE_BYTES
UPLOAD = b"x" * 4 * BYTES_PER_TIMEOUT


class MovableLoop(asyncio.SelectorEventLoop):
    offset = 0.0

    def time(self) -> float:
        return super().time() + self.offset


def run(test: Callable[[], Coroutine[Any, Any, None]]) -> None:
    with asyncio.Runner(loop_factory=MovableLoop) as runner:
        runner.run(test())


def block_for(timeouts: float) -> None:
    asyncio.get_running_loop().offset += timeouts * LONG  # type: ignore[attr-defined]


async def wait_for(timeouts: float) -> None:
    """Move the clock, and let the timers and their tasks run."""
    block_for(timeouts)
    for _ in range(10):
        await asyncio.sleep(0)


async def stalled(puppet: Puppet, call: Callable[..., Any], data: bytes = b"") -> asyncio.Task[Any]:
    """Start a call that sends ``data`` and gets no reply yet."""
    task = asyncio.create_task(call("SAY", "", 1, "stall", data, timeout=LONG))
    await puppet.stalled.wait()
    return task


async def reply(puppet: Puppet, link: Any, data: bytes) -> None:
    """Send a part of a reply, and wait until the link has read it."""
    expected = link._direct._bytes + len(data)
    puppet.writers[-1].write(data)
    await eventually(lambda: link._direct._bytes == expected)


@pytest.mark.parametrize("new_connection", [False, True])
@pytest.mark.parametrize(("data", "timeouts"), [(b"x" * (LARGE_BYTES - 100), 1), (UPLOAD, 5)], ids=["small", "large"])
def test_only_a_large_upload_gets_more_time(new_connection: bool, data: bytes, timeouts: int) -> None:
    async def test() -> None:
        async with Puppet() as puppet, connected(puppet.url) as link:
            if new_connection:
                await link.close()
            call = await stalled(puppet, link.call, data)
            await wait_for(timeouts - 0.5)
            assert not call.done()
            await wait_for(0.51)
            assert call.done()
            assert type(call.exception()) is TimeoutError

    run(test)


def test_timeout_of_a_large_upload_is_not_blamed_on_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        async with Puppet() as puppet, connected(puppet.url) as link:
            for late, error in ((0, TimeoutError), (60, LoopBlocked)):
                puppet.stalled.clear()
                call = await stalled(puppet, link.call, UPLOAD)
                assert link._direct is not None
                link.used -= 5 * LONG + late
                loop = asyncio.get_running_loop()
                with monkeypatch.context() as patch:
                    patch.setattr(loop, "time", lambda now=link._direct.deadline + late: now)
                    await asyncio.wait([call])
                assert type(call.exception()) is error

    run(test)


@pytest.mark.parametrize("end", ["complete", "silent", "blocked loop"])
def test_large_reply_times_out_only_if_it_stops_arriving(end: str) -> None:
    async def test() -> None:
        async with Puppet() as puppet, connected(puppet.url) as link:
            call = await stalled(puppet, link.call)
            await reply(puppet, link, b"$%d\r\n" % (6 * len(PART)))
            for _ in range(4):
                await wait_for(0.6)
                await reply(puppet, link, PART)
            if end == "complete":
                puppet.writers[-1].write(2 * PART + b"\r\n")
                assert await call == 6 * PART.decode()
                return
            block_for(1.01)
            if end == "blocked loop":
                # The loop reads its sockets before it runs its timers.
                link._direct.data_received(PART)  # type: ignore[union-attr]
            await wait_for(0)
            assert isinstance(call.exception(), TimeoutError)

    run(test)


def test_calls_wait_behind_a_large_transfer_and_fail_with_it() -> None:
    async def test() -> None:
        async with Puppet() as puppet, connected(puppet.url) as link:
            upload = await stalled(puppet, link.call, UPLOAD)
            queued, hurried = (asyncio.create_task(link.call("PING", timeout=timeout)) for timeout in (LONG, 1))
            for _ in range(4):
                await wait_for(1.1)
            assert isinstance(hurried.exception(), TimeoutError)
            assert not queued.done()
            await wait_for(1.1)
            assert isinstance(upload.exception(), TimeoutError)
            assert isinstance(queued.exception(), TimeoutError)

    run(test)


def test_calls_wait_in_a_long_queue_for_as_long_as_the_server_answers() -> None:
    async def test() -> None:
        async with Puppet() as puppet, connected(puppet.url) as link:
            calls = [asyncio.create_task(link.call("SAY", "", 1, "stall", timeout=LONG)) for _ in range(8)]
            for _ in range(6):
                await puppet.stalled.wait()
                puppet.stalled.clear()
                await wait_for(0.6)
                assert not any(call.exception() for call in calls if call.done())
                puppet.writers[-1].write(b"+OK\r\n")
            await puppet.stalled.wait()
            await wait_for(1.01)
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
            assert Counter(map(type, outcomes)) == {str: 6, TimeoutError: 2}

    run(test)


def test_long_download_counts_as_progress_of_every_shard_on_its_connection() -> None:
    """An agent stops its heartbeats if these times stand still."""

    async def test() -> None:
        async with Puppet() as puppet:
            store = Store(puppet.url)
            links = store.links("claim")
            link = links.to("{a}:")
            assert links.to("{b}:") is link
            call = await stalled(puppet, link.call)
            await wait_for(0.6)
            await reply(puppet, link, b"$%d\r\n%s" % (2 * len(PART), PART))
            before = time.monotonic()
            await wait_for(0.6)
            assert min(links.used.values()) >= before
            call.cancel()
            await store.close()

    run(test)


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize(("shards", "count"), [(1, 10), (2, 30)])
async def test_agent_claims_and_stores_a_large_batch_at_5_mbit_per_second(
    server: Server, url: str, namespace: str, caplog: pytest.LogCaptureFixture, shards: int, count: int
) -> None:
    agent, text = Agent("painter", slots=10), "x" * 400_000

    @agent.capability("echo")
    async def echo(ctx: TaskContext, text: str) -> list[Any]:
        return [ctx.attempt, text]

    async with (
        SlowLink(server.port, 625_000) as link,
        Mesh.connect(server.scratch, namespace=namespace, shards=shards) as near,
        Mesh.connect(link.url, namespace=namespace, patience=None) as far,
    ):
        tasks = await near.enqueue_many("echo", [{"text": text}] * count)
        async with serving(far, agent):
            assert [await task.result(90) for task in tasks] == [[1, text]] * count
        assert link.carried[DOWN] < count * 500_000
    assert "trying again" not in caplog.text
