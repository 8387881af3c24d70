"""A killed agent is detected within about a second. Frozen or reconnecting agents are not declared dead."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from streammesh import Agent, Mesh
from streammesh.agent.claiming.counters import UpkeepCounters
from streammesh.agent.liveness.disconnected_agents import UNSEEN_SEARCH_S, VanishedAgents
from tests.support.eventually import eventually
from tests.support.programs import program
from tests.support.servers import Server
from tests.support.serving import seen_ready, serving

pytestmark = pytest.mark.anyio
ROOT = Path(__file__).parents[2]
LEASE = 120.0

PROGRAM = """
import asyncio, sys
from streammesh import Agent
agent = Agent("gone", slots=1, lease=120.0)
@agent.capability("hold")
async def hold():
    await asyncio.sleep(600)
agent.run(sys.argv[1], namespace=sys.argv[2])
"""


def victim(url: str, namespace: str) -> AbstractAsyncContextManager[asyncio.subprocess.Process]:
    return program("-c", PROGRAM, url, namespace)


@contextlib.asynccontextmanager
async def peer(mesh: Mesh, name: str = "peer", slots: int = 4) -> AsyncIterator[Agent]:
    agent = Agent(name, slots=slots, lease=LEASE)

    @agent.capability("hold" if name == "peer" else "rest")
    async def hold() -> str:
        return name

    async with serving(mesh, agent):
        await seen_ready(mesh, agent)
        yield agent


async def agents(mesh: Mesh) -> list[str]:
    return sorted(one.name for one in await mesh.registry.agents())


async def deaths(mesh: Mesh) -> list[str]:
    entries = await mesh.store.command("XRANGE", mesh.keys.members, "-", "+")
    return [flat[3] for _, flat in entries if flat[1] == "died"]


def presence(agent: Agent) -> VanishedAgents:
    assert agent.serving is not None
    return agent.serving.parts.disconnects


async def looks(agent: Agent, count: int) -> None:
    """Wait until the agent has looked so many times more."""
    before = presence(agent).looks
    await eventually(lambda: presence(agent).looks >= before + count, timeout=30)


async def held_by_the_victim(mesh: Mesh) -> str:
    task = await mesh.enqueue("hold")

    async def runs() -> bool:
        return (await task.record()).state == "running"

    await eventually(runs, timeout=30)
    return task.id


async def noted(mesh: Mesh) -> None:
    """The victim has swept, and noted its connection: before that, it is missed when its lease ends."""
    prefix = mesh.keys.prefix()

    async def both() -> bool:
        return all(await mesh.store.commands([("KEYS", f"{prefix}seen:*"), ("HGET", f"{prefix}sweep", "tick")]))

    await eventually(both, timeout=30)


async def long_ago(mesh: Mesh) -> None:
    """Nobody has lived for longer than a lease."""
    tick = int(await mesh.store.command("HGET", mesh.keys.prefix() + "sweep", "tick"))
    await mesh.store.command("HSET", mesh.keys.prefix() + "sweep", "tick", tick - 2000 * int(LEASE))
    await mesh.store.command("DEL", mesh.keys.agent("gone.1"))


@pytest.mark.parametrize("late", [False, True])
@pytest.mark.full
async def test_new_agent_promptly_takes_over_the_task_of_an_agent_that_crashed_earlier(
    url: str, namespace: str, late: bool
) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, victim(url, namespace) as process:
        id = await held_by_the_victim(mesh)
        await noted(mesh)
        process.kill()
        await process.wait()
        if late:
            await long_ago(mesh)
        async with Mesh.connect(url, namespace=namespace, patience=None) as other, peer(other) as agent:
            assert await mesh.task(id).result(30) == "peer"
            assert presence(agent).found == 1


async def test_task_of_a_killed_agent_is_taken_over_before_its_lease_ends(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, victim(url, namespace) as process:
        id = await held_by_the_victim(mesh)
        async with Mesh.connect(url, namespace=namespace, patience=None) as other, peer(other) as agent:
            await looks(agent, 2)
            process.kill()
            assert await mesh.task(id).result(30) == "peer"
            assert await deaths(mesh) == ["gone.1"]
            assert presence(agent).found == 1


@pytest.mark.full
async def test_new_agent_does_not_take_over_from_a_frozen_agent(url: str, namespace: str) -> None:
    """Its lease has ended, but its connections are there: it may go on at any time."""
    async with Mesh.connect(url, namespace=namespace) as mesh, victim(url, namespace) as process:
        id = await held_by_the_victim(mesh)
        await noted(mesh)
        process.send_signal(signal.SIGSTOP)
        await long_ago(mesh)
        async with Mesh.connect(url, namespace=namespace, patience=None) as other, peer(other) as agent:
            await looks(agent, 4)
            process.send_signal(signal.SIGCONT)
            await looks(agent, 2)
            record = await mesh.task(id).record()
            assert (record.state, record.fields["agent"], record.attempt) == ("running", "gone.1", 1)
            assert await deaths(mesh) == []


@pytest.mark.full
async def test_agent_paused_by_sigstop_is_not_declared_dead_while_its_connections_stay_open(
    url: str, namespace: str
) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, victim(url, namespace) as process:
        await held_by_the_victim(mesh)
        async with peer(mesh) as agent:
            await looks(agent, 1)
            process.send_signal(signal.SIGSTOP)
            await looks(agent, 6)
            process.send_signal(signal.SIGCONT)
            assert await deaths(mesh) == []
            assert await agents(mesh) == ["gone", "peer"]


@pytest.mark.parametrize("whole", [True, False])
@pytest.mark.full
async def test_live_agent_is_not_declared_dead_when_redis_closes_its_connections(
    url: str, namespace: str, whole: bool
) -> None:
    """All of them, or all of one agent whose slots are full, so that it asks the server nothing: over and over."""
    async with (
        Mesh.connect(url, namespace=namespace) as mesh,
        victim(url, namespace),
    ):
        await held_by_the_victim(mesh)
        async with peer(mesh) as agent:
            await looks(agent, 1)
            for _ in range(3):
                said = await mesh.store.command("CLIENT", "LIST", "TYPE", "normal")
                for line in said.splitlines():
                    words = dict(word.split("=", 1) for word in line.split())
                    owner = mesh.keys.owner("" if whole else "gone.1")
                    if words["name"].startswith(owner):
                        await mesh.store.command("CLIENT", "KILL", "ID", words["id"])
                await looks(agent, 1)
            await looks(agent, 2)
            assert presence(agent).found == 0
            assert await deaths(mesh) == []


@pytest.mark.full
async def test_server_restart_does_not_make_agents_look_dead(tmp_path: Path, namespace: str) -> None:
    server = Server("valkey", tmp_path)
    server.start()
    try:
        async with Mesh.connect(server.url, namespace=namespace, patience=None) as mesh, victim(server.url, namespace):
            await held_by_the_victim(mesh)
            async with peer(mesh) as agent:
                await looks(agent, 2)
                for _ in range(2):
                    server.kill()
                    server.start()
                    await looks(agent, 6)
                assert await deaths(mesh) == []
                assert await agents(mesh) == ["gone", "peer"]
    finally:
        server.stop()


class Checker:
    """Makes single checks for ``me``, and counts the full lists. The other agents are only names and connections."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh, self.full_lists = mesh, 0
        self.checks = VanishedAgents(mesh, "me", UpkeepCounters())
        send = self.checks._command

        async def counted(*args: object) -> object:
            self.full_lists += args[:3] == ("CLIENT", "LIST", "TYPE")
            return await send(*args)

        self.checks._command = counted  # type: ignore[method-assign]

    async def connect(self, agent: str, role: str = "beat") -> int:
        """Register the agent, open a connection for it and return the client ID."""
        await self.mesh.store.command("ZADD", self.mesh.keys.agents, 1, agent)
        link = self.mesh.store.link(role, self.mesh.keys.owner(agent))
        await link.call("EXISTS", self.mesh.keys.agents)
        return int(await link.call("CLIENT", "ID"))

    async def kill(self, id: int) -> None:
        assert await self.mesh.store.command("CLIENT", "KILL", "ID", id) == 1

    async def check(self, times: int = 3) -> tuple[set[str], int]:
        """Return the agents that any check missed, and the number of full lists."""
        self.full_lists = 0
        return {id for _ in range(times) for id in await self.checks._missing()}, self.full_lists


@pytest.fixture
async def checker(url: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Checker]:
    monkeypatch.setattr("streammesh.agent.liveness.disconnected_agents.SLOW_CHECK_S", 30.0)
    async with Mesh.connect(url, namespace=namespace) as mesh:
        checker = Checker(mesh)
        await checker.checks._connect()
        yield checker


async def test_full_client_list_is_read_only_if_an_agent_joins_reconnects_or_is_missing(checker: Checker) -> None:
    pooled, beat, other = [await checker.connect("a", role) for role in ("call", "beat", "read")]
    assert await checker.check() == (set(), 1)
    await checker.kill(pooled)
    assert await checker.check() == (set(), 0)
    await checker.connect("b")
    assert await checker.check() == (set(), 1)
    await checker.kill(beat)
    assert await checker.check() == (set(), 1)
    await checker.kill(other)
    assert await checker.check(1) == ({"a"}, 1)
    await checker.mesh.store.command("ZREM", checker.mesh.keys.agents, "a")
    assert await checker.check() == (set(), 1)


async def test_client_ids_from_before_a_failover_neither_hide_nor_invent_a_death(checker: Checker) -> None:
    dead, alive = await checker.connect("dead"), await checker.connect("alive")
    await checker.check(1)
    await checker.kill(dead)
    checker.checks._client_ids = {"dead": str(alive), "alive": str(dead)}
    assert await checker.check(1) == ({"dead"}, 1)


async def test_agent_without_named_connections_is_searched_for_rarely_and_never_missed(checker: Checker) -> None:
    await checker.mesh.store.command("ZADD", checker.mesh.keys.agents, 1, "nameless")
    assert await checker.check() == (set(), 1)
    named = await checker.connect("nameless")
    checker.checks._listed_at -= UNSEEN_SEARCH_S
    assert await checker.check() == (set(), 1)
    await checker.kill(named)
    assert await checker.check(1) == ({"nameless"}, 1)


async def test_more_agents_than_a_command_can_name_are_checked_with_the_full_list(
    checker: Checker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.agent.liveness.disconnected_agents.MAX_ARGUMENTS", 4)
    await checker.connect("a")
    assert await checker.check() == (set(), 1)
    await checker.connect("b")
    assert await checker.check() == (set(), 3)


async def test_disconnect_detection_turns_off_without_client_list_permission(tmp_path: Path, namespace: str) -> None:
    server = Server("valkey", tmp_path)
    server.start()
    try:
        async with Mesh.connect(server.url, namespace=namespace) as mesh:
            await mesh.store.command("ACL", "SETUSER", "shy", "on", "nopass", "~*", "+@all", "-client|list")
            shy = server.url.replace("://", "://shy:x@")
            async with (
                Mesh.connect(shy, namespace=namespace) as one,
                Mesh.connect(shy, namespace=namespace) as two,
                peer(one) as agent,
                peer(two, "idle"),
            ):
                # It ends by itself.
                await asyncio.wait_for(VanishedAgents(one, "peer.1", UpkeepCounters(live=2)).loop(), 30)
                assert presence(agent).looks == 0
                assert await agents(mesh) == ["idle", "peer"]
    finally:
        server.stop()
