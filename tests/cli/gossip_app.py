"""Agents that gossip, and one that does not, for the tests of `gossip`."""

import os

from streammesh import Agent, Message
from streammesh.agent.collaboration import gossip

# Shorter intervals than in production keep the tests fast.
gossip.GOSSIP_INTERVAL_S = float(os.environ.get("CHAT_INTERVAL", "0.1"))

north = Agent("north", grace=2.0, gossip=True)
south = Agent("south", grace=2.0, gossip=True)
west = Agent("west", grace=2.0, gossip=True)
mute = Agent("mute", grace=2.0, gossip=False)


@west.on("greet")
@mute.on("greet")
@south.on("hello")
async def hello(_: Message) -> str:
    return "hello"


@north.on("ask")
async def ask(_: Message) -> object:
    assert north.serving is not None
    return await north.serving._mesh.request("hello", timeout=30)
