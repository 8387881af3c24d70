"""The guarantees of each durability level when replicas are unavailable or primaries are lost."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from streammesh import Agent, Mesh
from streammesh.errors import ConfigError, TaskNotFound, Unconfirmed
from streammesh.testing import working
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.topologies import Sentinels, ask


@pytest.fixture
def sentinels(tmp_path: Path) -> Iterator[Sentinels]:
    with Sentinels("valkey", tmp_path / "set") as found:
        yield found


@pytest.fixture
async def mesh(sentinels: Sentinels, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(sentinels.url, namespace=namespace, patience=30, durability="replicas:2") as mesh:
        yield mesh


@pytest.mark.full
async def test_a_write_is_on_all_replicas_before_its_call_returns(sentinels: Sentinels, mesh: Mesh) -> None:
    """Also that of an id that is known: its first call may have failed before it was confirmed."""
    agent = Agent("one")

    @agent.workflow("nothing")
    async def nothing(run: object) -> int:
        return 1

    for number in range(50):
        task = await mesh.enqueue("later", id=f"t{number % 40}")
        assert task.confirmed == "replicas:2"
        key = mesh.keys.task(task.id)
        assert [ask(node, "EXISTS", key) for node in sentinels.nodes] == [1, 1, 1]
    run = await mesh.start("nothing", id="r")
    assert [ask(node, "EXISTS", mesh.keys.run(run.id)) for node in sentinels.nodes] == [1, 1, 1]
    async with working(mesh, agent):
        assert await run.result(30) == 1


async def test_write_that_a_replica_does_not_confirm_raises_but_exists_on_the_primary(
    sentinels: Sentinels, mesh: Mesh
) -> None:
    replica = sentinels.nodes[1]
    os.kill(replica.pid, signal.SIGSTOP)
    try:
        with pytest.raises(Unconfirmed, match="Repeat the call with the same ID") as unsure:
            await mesh.enqueue("later", id="a")
        assert unsure.value.task.confirmed == "primary"
        assert (await unsure.value.task.record()).state == "queued"
        assert (await mesh.enqueue("later", id="b", durability="replica")).confirmed == "replica"
        with pytest.raises(Unconfirmed) as several:
            await mesh.enqueue_many("later", [{}, {}])
        assert len(several.value.task) == 2
        with pytest.raises(Unconfirmed) as started:
            await mesh.start("nothing", id="r")
        assert started.value.task.id == "r"
    finally:
        os.kill(replica.pid, signal.SIGCONT)

    async def confirmed() -> bool:
        try:
            return (await mesh.enqueue("later", id="a")).confirmed == "replicas:2"
        except Unconfirmed:
            return False

    await eventually(confirmed)


@pytest.mark.full
async def test_confirmed_writes_survive_a_forced_failover(sentinels: Sentinels, mesh: Mesh) -> None:
    """The old primary goes on accepting for a moment, and what only it has is lost."""
    accepted, over = set[str](), asyncio.Event()

    async def enqueue(worker: int) -> None:
        number = 0
        while not over.is_set():
            number += 1
            try:
                accepted.add((await mesh.enqueue("later", id=f"{worker}-{number}")).id)
            except Unconfirmed:
                await asyncio.sleep(0.01)

    working = [asyncio.create_task(enqueue(worker)) for worker in range(4)]
    await eventually(lambda: len(accepted) > 100)
    old = sentinels.primary()
    sentinels.failover()
    await eventually(lambda: sentinels.primary() is not old, timeout=20)
    before = len(accepted)
    await eventually(lambda: len(accepted) > before + 50, timeout=30)
    over.set()
    await asyncio.gather(*working)
    there = await mesh.store.commands([("EXISTS", mesh.keys.task(id)) for id in sorted(accepted)])
    assert [id for id, known in zip(sorted(accepted), there, strict=True) if not known] == []


@pytest.mark.full
async def test_waiting_for_a_task_lost_in_a_failover_raises_task_not_found(
    sentinels: Sentinels, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The failover must trigger the check, not the periodic poll.
    monkeypatch.setattr("streammesh.store.reply_listener.FIRST_POLL_DELAY_S", 600)
    first, *replicas = sentinels.nodes
    async with Mesh.connect(sentinels.url, namespace=namespace, patience=30, durability="primary") as mesh:
        await mesh.enqueue("later", id="before", durability="replicas:2")
        for replica in replicas:
            os.kill(replica.pid, signal.SIGSTOP)
        # Otherwise the write waits for them in the buffers of their sockets.
        ask(first, "CLIENT", "KILL", "TYPE", "replica")
        lost = asyncio.create_task(mesh.call("later", id="lost"))
        kept = asyncio.create_task(mesh.task("before").result(60))
        await eventually(lambda: ask(first, "EXISTS", mesh.keys.task("lost")))
        first.kill()
        for replica in replicas:
            os.kill(replica.pid, signal.SIGCONT)
        assert await eventually(sentinels.primary, timeout=30) is not first
        with pytest.raises(TaskNotFound, match="lost"):
            async with asyncio.timeout(30):
                await lost
        assert not kept.done()
        kept.cancel()


async def test_disk_durability_requires_appendfsync_always(server: Server, namespace: str) -> None:
    with pytest.raises(ConfigError, match="appendfsync everysec; CONFIG SET appendfsync always"):
        await Mesh.connect(server.url, namespace=namespace, durability="disk").open()
    ask(server, "CONFIG", "SET", "appendfsync", "always")
    try:
        async with Mesh.connect(f"{server.url}?durability=disk", namespace=namespace) as mesh:
            assert (await mesh.enqueue("later")).confirmed == "disk"
    finally:
        ask(server, "CONFIG", "SET", "appendfsync", "everysec")
