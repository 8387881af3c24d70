"""The messages that every agent answers without a declared handler: `ping`, `info`, `stats` and `gossip`.

A handler that the user declares for one of these types takes its place.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from streammesh.agent.claiming.settler import Settler
from streammesh.agent.claiming.upkeep_counters import Counters
from streammesh.agent.collaboration.gossip import GossipLoop
from streammesh.messaging.message import Message
from streammesh.registry.registry import Card

#: The types that every agent understands.
BUILTIN = ("ping", "info", "stats", "gossip")


def stops(me: str, obey: Callable[[Mapping[str, str]], Awaitable[None]]) -> dict[str, Callable[..., Any]]:
    """The handler of `task.cancel`, by which a script says at once that the agent ``me`` is to stop a task."""

    async def stop(message: Message) -> None:
        await obey({"type": "cancel", "agent": me, "task": str(message.payload["task"])})

    return {"task.cancel": stop}


def builtin_handlers(
    me: str, card: Callable[[], Card], tasks: Settler, counters: Counters, gossiping: GossipLoop
) -> dict[str, Callable[..., Any]]:
    """Message type -> its handler, for the agent ``me``. ``card`` returns the card of its heartbeats."""
    began = time.monotonic()

    async def ping(message: Message) -> dict[str, Any]:
        """Answers at once: the message has gone the whole way through inbox, claim and loop."""
        return {"agent": me, "said": message.payload}

    async def gossip(message: Message) -> dict[str, Any]:
        return await gossiping.answer(message)

    async def info(_: Message) -> dict[str, Any]:
        own = card()
        return {"agent": me, "lease": own.lease, "capabilities": list(own.capabilities), **own.fields}

    async def stats(_: Message) -> dict[str, Any]:
        return {
            "agent": me,
            "up_seconds": round(time.monotonic() - began, 3),
            "running": tasks.slots.running,
            "held": len(tasks.held),
            "claimed": tasks.claimed,
            "settled": tasks.settled,
            "stale": tasks.stale,
            "sweeps": counters.sweeps,
            "fired": counters.fired,
        }

    return dict(zip(BUILTIN, (ping, info, stats, gossip), strict=True))
