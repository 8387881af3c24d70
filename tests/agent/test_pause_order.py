"""An agent follows the newest information about pauses, in whichever order the replies arrive."""

from __future__ import annotations

import asyncio
from functools import partial
from queue import SimpleQueue
from typing import Any

import pytest

from streammesh import Agent, Mesh
from streammesh.agent.assembly import Parts
from tests.support.eventually import eventually
from tests.support.serving import Serve


async def file() -> None: ...


async def serve_with_held_heartbeats(serve: Serve, agent: Agent) -> tuple[Parts, SimpleQueue[Any]]:
    """Start the agent. Its heartbeat replies go to the returned queue, as functions that deliver them."""
    await serve(agent)
    assert agent.serving is not None
    parts, held = agent.serving.parts, SimpleQueue[Any]()
    deliver = parts.heartbeat._deliver
    parts.heartbeat._deliver = lambda *reply: held.put(partial(deliver, *reply))
    return parts, held


async def next_reply(parts: Parts, held: SimpleQueue[Any]) -> Any:
    await eventually(lambda: parts.beat_now.set() or not held.empty())  # type: ignore[func-returns-value]
    return held.get()


@pytest.mark.parametrize(("first", "then"), [("resume", "pause"), ("pause", "resume")])
async def test_stale_heartbeat_reply_does_not_undo_a_capability_pause_or_resume(
    mesh: Mesh, serve: Serve, first: str, then: str
) -> None:
    agent = Agent("clerk", lease=60)
    agent.capability("file")(file)
    await getattr(mesh, first)("file")
    parts, held = await serve_with_held_heartbeats(serve, agent)
    deliver_old_reply = await next_reply(parts, held)
    await getattr(mesh, then)("file")
    expected = {"file"} if then == "pause" else set()
    await eventually(lambda: parts.tasks.lanes.paused == expected)
    deliver_old_reply()
    await asyncio.sleep(0)
    assert parts.tasks.lanes.paused == expected


@pytest.mark.quick_heartbeats
async def test_agent_that_missed_a_pause_command_pauses_the_capability_after_a_heartbeat(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("clerk")
    agent.capability("file")(file)
    await serve(agent)
    assert agent.serving is not None
    lanes = agent.serving.parts.tasks.lanes
    await mesh.store.command("HSET", mesh.keys.cap("file"), "paused", "ada")
    await eventually(lambda: lanes.paused == {"file"})


async def test_capability_paused_before_an_agent_announces_it_stays_paused(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("clerk", lease=60)
    agent.capability("sign")(file)
    await mesh.pause("file")
    parts, held = await serve_with_held_heartbeats(serve, agent)
    # This heartbeat did not ask about the new capability.
    deliver_old_reply = await next_reply(parts, held)
    announcing = asyncio.create_task(agent.announce("file", file))
    try:
        await eventually(lambda: mesh.keys.tasks("file", "normal", 0) in parts.tasks.lanes.streams(0)[0])
        assert parts.tasks.lanes.paused == {"file"}
        deliver_old_reply()
        await asyncio.sleep(0)
        assert parts.tasks.lanes.paused == {"file"}
    finally:
        announcing.cancel()
