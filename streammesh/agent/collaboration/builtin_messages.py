"""Default handlers for the `ping`, `info`, `stats` and `gossip` messages. A user's handler overrides the default."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from streammesh.agent.claiming.counters import UpkeepCounters
from streammesh.agent.claiming.settler import Settler
from streammesh.agent.collaboration.gossip import GossipLoop
from streammesh.messaging.message import Message
from streammesh.messaging.messages import BUILTIN
from streammesh.registry.registry import Card
from streammesh.wire.roles import without_roles


def stops(me: str, obey: Callable[[Mapping[str, str]], Awaitable[None]]) -> dict[str, Callable[..., Any]]:
    """Return the handler for `task.cancel`, the message with which scripts tell an agent to stop a task."""

    async def stop(message: Message) -> None:
        await obey({"type": "cancel", "agent": me, "task": str(message.payload["task"])})

    return {"task.cancel": stop}


def builtin_handlers(
    me: str, card: Callable[[], Card], settlers: Sequence[Settler], counters: UpkeepCounters, gossiping: GossipLoop
) -> dict[str, Callable[..., Any]]:
    """Return the built-in handlers by message type. ``card`` returns the agent's current heartbeat card."""
    started = time.monotonic()

    async def ping(message: Message) -> dict[str, Any]:
        """Echo the payload, which shows that the inbox, claim loop and event loop all work."""
        return {"agent": me, "said": message.payload}

    async def gossip(message: Message) -> dict[str, Any]:
        return await gossiping.answer(message)

    async def info(_: Message) -> dict[str, Any]:
        current = card()
        capabilities = list(without_roles(current.capabilities))
        return {"agent": me, "lease": current.lease, "capabilities": capabilities, **current.fields}

    async def stats(_: Message) -> dict[str, Any]:
        return {
            "agent": me,
            "up_seconds": round(time.monotonic() - started, 3),
            "running": sum(tasks.slots.running for tasks in settlers),
            "held": sum(len(tasks.held) for tasks in settlers),
            "claimed": sum(tasks.claimed for tasks in settlers),
            "settled": sum(tasks.settled for tasks in settlers),
            "stale": sum(tasks.stale for tasks in settlers),
            "sweeps": counters.sweeps,
            "fired": counters.fired,
        }

    return dict(zip(BUILTIN, (ping, info, stats, gossip), strict=True))
