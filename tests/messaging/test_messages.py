"""Direct messages, broadcasts and requests, and the errors that a request can raise."""

from __future__ import annotations

import asyncio
import signal
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from streammesh import Agent, Mesh, Message
from streammesh.errors import (
    AgentDied,
    InvalidName,
    NoCapableAgent,
    NotUnderstood,
    RemoteError,
    RequestTimeout,
    UnknownAgent,
)
from streammesh.store import reply_listener
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def gossip(heard: list[Message], **options: float) -> Agent:
    agent = Agent("gossip")

    @agent.on("news")
    async def news(message: Message) -> None:
        heard.append(message)

    @agent.on("ask")
    def ask(message: Message) -> dict[str, object]:
        if message.payload is None:
            raise ValueError("ask what?")
        return {"you asked": message.payload}

    @agent.on("ponder")
    async def ponder(_: Message) -> None:
        await asyncio.Event().wait()

    return agent


async def test_directed_message_reaches_only_its_addressee(mesh: Mesh, serve: Serve) -> None:
    heard: list[Message] = []
    id = await serve(gossip(heard))
    sent = [await mesh.send(id, "news", {"n": 1}), await mesh.send("gossip", "news", [2])]
    await eventually(lambda: len(heard) == 2)
    assert [message.id for message in heard] == sent
    assert [message.payload for message in heard] == [{"n": 1}, [2]]
    assert heard[0].source.startswith("client-")


async def test_broadcast_reaches_every_agent_once(mesh: Mesh, serve: Serve) -> None:
    heard: list[list[Message]] = [[], [], []]
    for one in heard:
        await serve(gossip(one))
    sent = await mesh.broadcast("news", "rain")
    await eventually(lambda: all(heard))
    assert [[message.id for message in one] for one in heard] == [[sent]] * 3


async def test_request_returns_the_reply(mesh: Mesh, serve: Serve) -> None:
    id = await serve(gossip([]))
    assert await mesh.request("ask", 42, timeout=30) == {"you asked": 42}
    assert await mesh.request("ask", 42, to=id, timeout=30) == {"you asked": 42}
    assert await mesh.request("ask", 42, to="gossip", timeout=30) == {"you asked": 42}
    assert await mesh.request("news", to="gossip", timeout=30) is None


async def test_agent_with_all_slots_busy_still_answers_requests(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("busy", slots=1)
    release = asyncio.Event()

    @agent.capability("toil")
    async def toil() -> str:
        await release.wait()
        return "done"

    @agent.on("ask")
    async def ask(message: Message) -> object:
        return message.payload

    @agent.on("let-go")
    def let_go(_: Message) -> bool:  # in a thread, and the tasks have all of theirs
        return agent.serving is not None and agent.serving.parts.tasks.slots.free == 0

    id = await serve(agent)
    tasks = [await mesh.enqueue("toil") for _ in range(3)]

    async def full() -> bool:
        assert agent.serving
        return agent.serving.parts.tasks.slots.free == 0

    await eventually(full)
    assert await mesh.request("ask", 42, to=id, timeout=30) == 42
    assert await asyncio.gather(*(mesh.request("ask", n, to=id, timeout=30) for n in range(200))) == list(range(200))
    assert await mesh.request("let-go", to=id, timeout=30) is True
    assert len([task for task in tasks if (await task.record()).state == "running"]) == 1
    release.set()
    assert [await task.result(timeout=30) for task in tasks] == ["done"] * 3


async def test_unhandled_message_type_raises_no_capable_agent(mesh: Mesh, serve: Serve) -> None:
    with pytest.raises(NoCapableAgent, match="'sing'"):
        await mesh.request("sing")
    await serve(gossip([]))
    with pytest.raises(NoCapableAgent, match="'sing'"):
        await mesh.request("sing")


async def test_request_to_an_agent_without_the_handler_raises_not_understood(mesh: Mesh, serve: Serve) -> None:
    id = await serve(gossip([]))
    with pytest.raises(NotUnderstood, match=r"'sing'.*ask"):
        await mesh.request("sing", to=id, timeout=30)


async def test_request_to_a_missing_agent_raises_unknown_agent(mesh: Mesh, serve: Serve) -> None:
    id = await serve(gossip([]))
    with pytest.raises(UnknownAgent, match=f"'nobody'; live agents: {id}"):
        await mesh.send("nobody", "news")
    with pytest.raises(UnknownAgent):
        await mesh.request("ask", to="gossip.999")


async def test_handler_exception_raises_remote_error(mesh: Mesh, serve: Serve) -> None:
    await serve(gossip([]))
    with pytest.raises(RemoteError, match="ValueError: ask what"):
        await mesh.request("ask", timeout=30)


async def test_slow_handler_raises_request_timeout(mesh: Mesh, serve: Serve) -> None:
    agent = gossip([])
    agent.grace = 0.05
    await serve(agent)
    with pytest.raises(RequestTimeout, match="may or may not have run"):
        await mesh.request("ponder", timeout=0.1)


VICTIM = """
import asyncio
from streammesh import Agent
agent = Agent("victim")

@agent.on("ponder")
async def ponder(message):
    print("pondering", flush=True)
    await asyncio.Event().wait()

agent.run({url!r}, namespace={namespace!r})
"""


@pytest.fixture
async def victim(mesh: Mesh) -> AsyncIterator[Process]:
    """An agent in a process of its own, because only a process can really be killed."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        VICTIM.format(url=mesh.url, namespace=mesh.namespace),
        stdout=asyncio.subprocess.PIPE,
        cwd=Path(__file__).parents[2],
    )
    yield process
    if process.returncode is None:
        process.kill()
    await process.wait()
    assert process.stdout
    await process.stdout.read()


async def test_agent_death_during_a_request_raises_agent_died(mesh: Mesh, serve: Serve, victim: Process) -> None:
    await serve(gossip([]))

    async def joined() -> bool:
        return any(one.name == "victim" and one.state == "ready" for one in await mesh.agents())

    await eventually(joined)
    asking = asyncio.create_task(mesh.request("ponder", to="victim", timeout=30))
    assert victim.stdout
    assert await victim.stdout.readline() == b"pondering\n"
    victim.send_signal(signal.SIGKILL)
    with pytest.raises(AgentDied, match="victim"):
        await asking


@pytest.mark.parametrize("type", ["vote.open", "auction.award", "collect.ask", "gossip.x"])
async def test_reserved_message_types_raise_invalid_name(mesh: Mesh, type: str) -> None:
    agent = Agent("listener")
    for call in (mesh.messages.publish("agent x.1", type, None), mesh.broadcast(type), mesh.request(type)):
        with pytest.raises(InvalidName, match="is reserved"):
            await call
    with pytest.raises(InvalidName, match="is reserved"):
        agent.on(type)
    await mesh.publish(type, {"a": "topic may have that name"})


async def test_polling_for_task_results_does_not_abort_a_request_that_is_waiting_for_a_reply(
    mesh: Mesh, serve: Serve, monkeypatch
) -> None:
    monkeypatch.setattr(reply_listener, "FIRST_POLL_DELAY_S", 0.01)
    monkeypatch.setattr(reply_listener, "POLL_INTERVAL_S", 0.01)
    agent, polls, poll = Agent("slow"), [], mesh.replies.look

    async def counted(ids):
        polls.append(ids)
        return await poll(ids)

    @agent.on("ask")
    async def ask(message: Message) -> str:
        polls.clear()
        await eventually(lambda: len(polls) > 3)
        return "the answer"

    mesh.replies.look = counted
    await serve(agent)
    # This wait keeps the polls coming.
    task = await mesh.enqueue("unserved")
    waiting = asyncio.create_task(task.result(60))
    assert await mesh.request("ask", to="slow", timeout=60) == "the answer"
    await task.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
