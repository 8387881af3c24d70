"""The loops that let agents exchange state by gossip, without a hot key.

Each agent reads frames from its own capped stream, which expires a minute after the last frame. The next exchange
repairs a lost frame, so frames are not claimed or acknowledged. Gossip stops while Redis is unavailable.

Agents publish `mesh.card` (what they offer), `mesh.edges` (latency and failure rates of their peers) and
`mesh.suspects`. Keys outside `mesh.` belong to the user.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from streammesh.agent.liveness.suspicion import DetectionLoop
from streammesh.client.mesh import Mesh
from streammesh.errors import InvalidName, PayloadError, PayloadTooLarge
from streammesh.gossip.protocol import Frame, Gossip
from streammesh.messaging.message import Message
from streammesh.registry.registry import Card
from streammesh.serialization import codec
from streammesh.store.stream_tail import Tail
from streammesh.wire.names import check_id
from streammesh.wire.roles import without_roles

GOSSIP_INTERVAL_S = 2.0
#: While nothing changes, the interval backs off up to this multiple.
MAX_BACKOFF_FACTOR = 8
#: Smaller meshes need no gossip, because every agent reads the whole registry.
MIN_AGENTS_FOR_GOSSIP = 10
MAX_QUEUED_FRAMES = 256
FRAME_TTL_MS = 60_000

_log = logging.getLogger("streammesh.agent")


class GossipLoop:
    """An agent's gossip state and loops.

    ``wanted`` turns gossip on or off. With None, gossip runs when the mesh has at least ten agents. ``card`` returns
    the agent's card, and ``hurry`` triggers an immediate heartbeat.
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
        #: False once the names of the capabilities and workflows have not fit in a frame.
        self._lists_names = True
        self._has_warned = False
        self.hurry = hurry
        self._interval = GOSSIP_INTERVAL_S
        self._cursors = {mesh.keys.gossip(me): "0-0"}
        self._changed = asyncio.Event()
        self.state = Gossip(me, int(me.rpartition(".")[2]), heard=self._on_remote_change)

    # -- Public interface

    @property
    def active(self) -> bool:
        """Whether this agent is currently gossiping."""
        return len(self._detecting.live) >= MIN_AGENTS_FOR_GOSSIP if self._wanted is None else self._wanted

    @property
    def root(self) -> str:
        """A hash that is equal for agents with the same gossip state, or '' while gossip is off."""
        return self.state.root if self.active else ""

    def set(self, key: str, value: Any) -> None:
        """Publish a value to all agents, under a key in this agent's namespace.

        While gossip is off, the value stays in this agent, and the first call logs a warning.

        Raises `InvalidName`, `InvalidPayload`, or `PayloadTooLarge` if the namespace would exceed about 7 kB.
        """
        self.state.set(_check_user_key(key), value)
        self._changed.set()
        if not (self.active or self._has_warned):
            self._has_warned = True
            _log.warning(
                "agent=%s does not share the key %r while gossip is off%s; create each agent with gossip=True",
                self._me,
                key,
                f", as it is by default below {MIN_AGENTS_FOR_GOSSIP} agents" if self._wanted is None else "",
            )

    def delete(self, key: str) -> bool:
        """Delete a key from this agent's namespace. Return False if it did not exist."""
        self._changed.set()
        return self.state.delete(_check_user_key(key))

    def get(self, key: str, owner: str | None = None) -> Any:
        """Return the value that the agent with the ID ``owner`` (by default, this one) has published, or None."""
        return self.state.get(key, owner)

    def cards(self) -> dict[str, dict[str, Any]]:
        """Return the locally known card of each agent, without reading from Redis.

        If an agent has too many capabilities and workflows for a gossip frame, its card omits them. Use `Mesh.agents`.
        """
        known = ((owner, self.state.get("mesh.card", owner)) for owner in self.state.owners())
        return {owner: card for owner, card in known if isinstance(card, dict)}

    def observed(self, peer: str) -> dict[str, list[float]]:
        """Return each observer's view of ``peer`` as [latency in ms, failure rate, 1 if its breaker is open]."""
        known = ((owner, self.state.get("mesh.edges", owner)) for owner in self.state.owners())
        return {owner: facts[peer] for owner, facts in known if isinstance(facts, dict) and peer in facts}

    # -- Loops

    async def speak(self) -> None:
        """Start an exchange every interval while gossip is on, backing off when nothing changes."""
        rng = random.Random()
        pause, root = self._interval, ""
        while True:
            self._changed.clear()
            if self.active:
                now = time.monotonic()
                self._publish_builtin_keys(now)
                self.state.see(self._detecting.live, now)
                await self._send(self.state.tick(now, rng))
                pause = (
                    min(2 * pause, MAX_BACKOFF_FACTOR * self._interval) if self.state.root == root else self._interval
                )
                root = self.state.root
            await asyncio.sleep(self._interval * rng.uniform(0.9, 1.1))
            if pause > self._interval:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), pause - self._interval)

    def _publish_builtin_keys(self, now: float) -> None:
        try:
            self._publish_card()
            self.state.set("mesh.edges", self._mesh.edges.facts(now))
            self.state.set("mesh.suspects", list(self._detecting.suspicion.firsthand())[:64])
        except PayloadTooLarge:
            if not self._lists_names:
                raise
            self._lists_names = False
            self._publish_builtin_keys(now)

    def _publish_card(self) -> None:
        card = self._card()
        shared: dict[str, object] = {
            "name": card.name,
            "lease": card.lease,
            **{name: card.fields.get(name) for name in ("types", "slots")},
        }
        if self._lists_names:
            shared |= {name: card.fields.get(name) for name in ("workflows", "skills")}
            shared["capabilities"] = list(without_roles(card.capabilities))
        self.state.set("mesh.card", shared)

    async def hear(self) -> None:
        """Wait until gossip is on, then answer incoming frames until cancelled."""
        while not self.active:  # noqa: ASYNC110 (no event tells when the mesh has grown)
            await asyncio.sleep(self._interval)
        tail = Tail(self._mesh.store, "gossip", self._cursors)
        while True:
            for stream, entry, flat in await tail.next():
                self._cursors[stream] = entry
                fields, root = dict(zip(flat[::2], flat[1::2], strict=True)), self.state.root
                await self._send(self._answers(fields))
                if self.state.root != root:
                    self._changed.set()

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
            commands.append(("XADD", key, "MAXLEN", "~", MAX_QUEUED_FRAMES, "*", "from", self._me, "body", body))
            commands.append(("PEXPIRE", key, FRAME_TTL_MS))
        # Per-command errors are ignored, because the protocol tolerates lost frames.
        await self._mesh.store.commands(commands)

    def _on_remote_change(self, owner: str, key: str, value: Any) -> None:
        if key == "mesh.suspects":
            named = [agent for agent in value if isinstance(agent, str)] if isinstance(value, list) else []
            self._detecting.suspicion.reported(owner, named)
            if self._me in named:
                _log.info("agent=%s is suspected by %s; sending a heartbeat now", self._me, owner)
                self.hurry()

    # -- Operator requests

    async def answer(self, message: Message) -> dict[str, Any]:
        """Handle a `gossip` message, whose "ask" field is digest, peers, get, set or delete."""
        request = message.payload if isinstance(message.payload, dict) else {}
        owner, key = str(request.get("owner") or self._me), str(request.get("key") or "")
        match request.get("ask"):
            case "digest":
                reply: dict[str, Any] = {
                    "owners": [list(row) for row in self.state.digest()],
                    "tombstones": self.state.tombstones,
                    **asdict(self.state.counters),
                }
            case "peers":
                facts, suspects = self._mesh.edges.facts(time.monotonic()), self._detecting.suspicion.suspects
                reply = {
                    "peers": {
                        id: [*facts.get(id, []), suspects.get(id, "")]
                        for id in sorted({*facts, *self.state.peers, *suspects})
                    }
                }
            case "get":
                reply = {"values": self.state.view(owner) if not key else {key: self.state.get(key, owner)}}
            case "set":
                self.set(key, request.get("value"))
                reply = {"values": {key: request.get("value")}}
            case "delete":
                reply = {"deleted": self.delete(key)}
            case other:
                reply = {"error": f"unknown gossip request {other!r}; expected digest, peers, get, set or delete"}
        return {"agent": self._me, "active": self.active, "root": self.state.root, **reply}


def _check_user_key(key: str) -> str:
    if check_id(key, "gossip key").startswith("mesh."):
        raise InvalidName(f"gossip key {key!r} is reserved; choose a key that does not start with 'mesh.'")
    return key
