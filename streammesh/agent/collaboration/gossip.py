"""The gossip of an agent: agents exchange facts about themselves and about each other, without a hot key.

Frames travel in a stream of each agent that is read by cursor, kept short, and expires a minute after the last frame:
the next exchange repairs a lost one, so nothing needs to be claimed or acknowledged. All frames go through the one
server: where that is away, there is no gossip.

Agents publish `mesh.card` (their offers), `mesh.edges` (latency and failures of the peers that they asked) and
`mesh.suspects`; other keys belong to the user.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from streammesh.agent.liveness.suspicion import DetectionLoop
from streammesh.client.mesh import Mesh
from streammesh.errors import InvalidName, PayloadError
from streammesh.gossip.protocol import Frame, Gossip
from streammesh.messaging.message import Message
from streammesh.registry.registry import Card
from streammesh.serialization import codec
from streammesh.store.stream_tail import Tail
from streammesh.wire.names import check_id

#: Seconds between two exchanges that an agent begins.
INTERVAL = 2.0
#: How many times as long that may be while nobody has news.
QUIET = 8
#: The least number of agents for gossip: in smaller meshes every agent sees everything in the registry.
ENOUGH = 10
#: About how many frames wait for an agent at most, and for how many ms.
GOSSIP_FRAMES, FRESH = 256, 60_000

_log = logging.getLogger("streammesh.agent")


class GossipLoop:
    """The gossip of the agent ``me``. ``wanted``: True and False switch it on and off; None means from ten agents on.

    ``card`` returns the agent's card, ``hurry`` triggers a heartbeat at once.
    """

    def __init__(
        self,
        mesh: Mesh,
        me: str,
        wanted: bool | None,
        detecting: DetectionLoop,
        card: Callable[[], Card],
        hurry: Callable[[], None],
    ) -> None:
        self._mesh = mesh
        self._me = me
        self._wanted = wanted
        self._detecting = detecting
        self._card = card
        #: Triggers a heartbeat.
        self.hurry = hurry
        self._interval = INTERVAL
        self._cursors = {mesh.keys.gossip(me): "0-0"}
        #: Set when there is something new to tell.
        self._news = asyncio.Event()
        self.state = Gossip(me, int(me.rpartition(".")[2]), heard=self._heard)

    # -- for everybody

    @property
    def active(self) -> bool:
        """Whether this agent gossips now."""
        return len(self._detecting.live) >= ENOUGH if self._wanted is None else self._wanted

    @property
    def root(self) -> str:
        """The hash over all known facts, equal where the same facts are known; '' while it does not gossip."""
        return self.state.root if self.active else ""

    def set(self, key: str, value: Any) -> None:
        """Publish a value to all agents, under a key of this agent's own. Raises InvalidName, InvalidPayload,
        PayloadTooLarge (about 7 kB in all)."""
        self.state.set(_own(key), value)
        self._news.set()

    def delete(self, key: str) -> bool:
        """Remove a key of this agent's own; False when there was none."""
        self._news.set()
        return self.state.delete(_own(key))

    def get(self, key: str, owner: str | None = None) -> Any:
        """The value that an agent (this one unless ``owner`` is given) publishes under a key; None when none has
        come."""
        return self.state.get(key, owner)

    def cards(self) -> dict[str, dict[str, Any]]:
        """Agent -> its card as it is known here, without a read."""
        known = ((owner, self.state.get("mesh.card", owner)) for owner in self.state.owners())
        return {owner: card for owner, card in known if isinstance(card, dict)}

    def observed(self, peer: str) -> dict[str, list[float]]:
        """Observer -> [latency ms, share of failures, 1 when its breaker is open] on the way to ``peer``."""
        known = ((owner, self.state.get("mesh.edges", owner)) for owner in self.state.owners())
        return {owner: facts[peer] for owner, facts in known if isinstance(facts, dict) and peer in facts}

    # -- the loops

    async def speak(self) -> None:
        """Begin an exchange once in an interval, whenever gossip is on, and less and less often while nobody has news;
        for ever."""
        rng = random.Random()
        pause, root = self._interval, ""
        while True:
            self._news.clear()
            if self.active:
                now = time.monotonic()
                self._say(now)
                self.state.see(self._detecting.live, now)
                await self._send(self.state.tick(now, rng))
                pause = min(2 * pause, QUIET * self._interval) if self.state.root == root else self._interval
                root = self.state.root
            await asyncio.sleep(self._interval * rng.uniform(0.9, 1.1))
            if pause > self._interval:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._news.wait(), pause - self._interval)

    def _say(self, now: float) -> None:
        card = self._card()
        seldom = {name: card.fields.get(name) for name in ("types", "workflows", "slots", "skills")}
        self.state.set(
            "mesh.card", {"name": card.name, "lease": card.lease, "capabilities": list(card.capabilities), **seldom}
        )
        self.state.set("mesh.edges", self._mesh.edges.facts(now))
        self.state.set("mesh.suspects", list(self._detecting.suspicion.firsthand())[:64])

    async def hear(self) -> None:
        """Read the frames of others, from when gossip is on; for ever."""
        while True:
            if self.active:
                break
            await asyncio.sleep(self._interval)
        tail = Tail(self._mesh.store, "gossip", self._cursors)
        while True:
            for stream, entry, flat in await tail.next():
                self._cursors[stream] = entry
                fields, root = dict(zip(flat[::2], flat[1::2], strict=True)), self.state.root
                await self._send(self._answers(fields))
                if self.state.root != root:
                    self._news.set()

    def _answers(self, fields: dict[str, str]) -> list[Frame]:
        try:
            body = codec.decode_object(fields.get("body", ""))
        except PayloadError:
            self.state.counters.unreadable += 1
            return []
        return self.state.receive(Frame(fields.get("from", ""), self._me, body))

    async def _send(self, frames: Iterable[Frame]) -> None:
        commands: list[tuple[Any, ...]] = []
        for frame in frames:
            key, body = self._mesh.keys.gossip(frame.to), codec.encode(frame.body)
            commands.append(("XADD", key, "MAXLEN", "~", GOSSIP_FRAMES, "*", "from", self._me, "body", body))
            commands.append(("PEXPIRE", key, FRESH))
        # A frame that could not be sent counts as lost.
        await self._mesh.store.commands(commands)

    def _heard(self, owner: str, key: str, value: Any) -> None:
        if key == "mesh.suspects":
            named = [one for one in value if isinstance(one, str)] if isinstance(value, list) else []
            self._detecting.suspicion.reported(owner, named)
            if self._me in named:
                _log.info("agent=%s reads that %s suspects it, and beats at once", self._me, owner)
                self.hurry()

    # -- for operators

    async def answer(self, message: Message) -> dict[str, Any]:
        """Messages of the type `gossip`: {"ask": "digest" | "peers" | "get" | "set" | "delete", …}."""
        asked = message.payload if isinstance(message.payload, dict) else {}
        owner, key = str(asked.get("owner") or self._me), str(asked.get("key") or "")
        match asked.get("ask"):
            case "digest":
                counters = self.state.counters
                said: dict[str, Any] = {
                    "owners": [list(one) for one in self.state.digest()],
                    "tombstones": self.state.tombstones,
                    "begun": counters.begun,
                    "answered": counters.answered,
                    "equal": counters.equal,
                    "resets": counters.resets,
                    "rejected": counters.rejected,
                    "unreadable": counters.unreadable,
                }
            case "peers":
                facts, why = self._mesh.edges.facts(time.monotonic()), self._detecting.suspicion.suspects
                said = {
                    "peers": {
                        id: [*facts.get(id, []), why.get(id, "")] for id in sorted({*facts, *self.state.peers, *why})
                    }
                }
            case "get":
                said = {"values": self.state.view(owner) if not key else {key: self.state.get(key, owner)}}
            case "set":
                self.set(key, asked.get("value"))
                said = {"values": {key: asked.get("value")}}
            case "delete":
                said = {"deleted": self.delete(key)}
            case other:
                said = {"error": f"expected to be asked digest, peers, get, set or delete, not {other!r}"}
        return {"agent": self._me, "active": self.active, "root": self.state.root, **said}


def _own(key: str) -> str:
    if check_id(key, "gossip key").startswith("mesh."):
        raise InvalidName(f"gossip key {key!r} is the mesh's own; choose one that does not begin with 'mesh.'")
    return key
