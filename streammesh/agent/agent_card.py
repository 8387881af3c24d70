"""The card of an agent: the data about itself that it registers when it joins, and sends with every heartbeat."""

from __future__ import annotations

import math
import os
import platform
import secrets
import socket
import time
from collections.abc import Mapping
from zlib import crc32

from streammesh.agent.claiming.slots import Slots
from streammesh.handlers.handler import Handler
from streammesh.registry.a2a_card import write_skills
from streammesh.registry.registry import Card

__all__ = ["AgentCard"]

#: The most tasks that a card names whose code still runs after their attempt.
BEHIND = 50
#: Seconds for which a repeated failure of a claim loop stays on the card. Longer than the pause between two restarts.
FAILING = 10.0


class AgentCard:
    """The card of the agent ``name``, which offers ``handlers`` and does its tasks in ``slots``; ``said`` holds further
    fields that never change."""

    def __init__(
        self, name: str, lease: float, handlers: dict[str, Handler], slots: Slots, said: Mapping[str, str | int]
    ) -> None:
        self._name = name
        self._lease = lease
        self._handlers = handlers
        self.slots = slots
        self._said = said
        self._boot = secrets.token_hex(8)
        #: The handlers that were there last, and the digits for their parameters.
        self._known: list[Handler] = []
        self._takes = ""
        #: starting, ready, draining, left.
        self.state = "starting"
        self._failure, self._failed_at = "", -math.inf

    def claim_failed(self, error: Exception) -> None:
        """Record that a claim loop keeps failing. The agent is not ready while the card says so."""
        self._failure, self._failed_at = type(error).__name__, time.monotonic()

    def now(self, root: str = "", deaf: str = "") -> Card:
        """The card as of now; ``root`` is the root hash of the agent's gossip, ``deaf`` the types of messages that take
        all slots for messages. From any thread."""
        handlers = list(self._handlers.values())
        behind = " ".join(held.id for held in list(self.slots.behind.copy())[:BEHIND])
        fields: dict[str, str | int | float] = {
            "state": self.state,
            "busy": self.slots.running,
            **self._said,
            "skills": write_skills((one.capability, one.skill) for one in handlers),
            "takes": self._parameters(handlers),
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "python": platform.python_version(),
            "root": root,
            "behind": behind,
            "deaf": deaf,
            "failing": self._failure if time.monotonic() - self._failed_at < FAILING else "",
        }
        return Card(self._name, self._boot, self._lease, tuple(one.capability for one in handlers), fields)

    def _parameters(self, handlers: list[Handler]) -> str:
        """Four hex digits for the parameters of each handler: they differ where a release takes others."""
        if list(map(id, handlers)) != list(map(id, self._known)):
            said = [crc32(one.takes.usage().encode()) & 0xFFFF for one in handlers]
            self._known, self._takes = handlers, "".join(f"{one:04x}" for one in said)
        return self._takes
