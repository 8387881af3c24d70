"""The agent card: the self-description that an agent registers at startup and sends with every heartbeat."""

from __future__ import annotations

import math
import os
import platform
import secrets
import socket
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from zlib import crc32

from streammesh._version import VERSION
from streammesh.agent.claiming.slots import Slots
from streammesh.agent.shared_declarations import CARD_FIELD, card_words
from streammesh.handlers.handler import Handler
from streammesh.isolation.resource_pool import ResourcePool
from streammesh.registry.a2a_card import write_skills
from streammesh.registry.registry import Card
from streammesh.runs.workflow import Workflow
from streammesh.runtime.resource_use import ResourceTurns

#: The maximum number of tasks listed on the card whose code is still running after their attempt ended.
MAX_LISTED_ABANDONED = 50
#: How many tasks and runs that wait for the storage a card lists.
MAX_LISTED_STORING = 100
#: How long the card shows a failing claim loop. It must exceed the longest pause between restarts.
FAILURE_VISIBLE_S = 10.0


@dataclass(eq=False, repr=False)
class AgentCard:
    """Builds the current card of an agent. ``static_fields`` never change."""

    name: str
    lease: float
    handlers: dict[str, Handler]
    workflows: Mapping[str, Workflow]
    slots: Slots
    static_fields: Mapping[str, str | int]
    #: The dedicated slots of the tasks that take turns, which count toward the load.
    limited: Sequence[Slots] = ()
    #: The number of slots of each capability that has separate ones, for a batch or a resource.
    dedicated: Mapping[str, int] = field(default_factory=dict)
    turns: Sequence[ResourceTurns] = ()
    pools: Sequence[ResourcePool] = ()
    #: starting, ready, draining, left.
    state: str = "starting"
    _boot: str = field(default_factory=lambda: secrets.token_hex(8))
    #: A cache for `_describe`.
    _described_handlers: list[Handler] | None = None
    _description: dict[str, str] = field(default_factory=dict)
    _failure: str = ""
    _failed_at: float = -math.inf

    def claim_failed(self, error: BaseException) -> None:
        """Record that a claim loop keeps failing. The agent is not ready while the card shows this."""
        self._failure, self._failed_at = type(error).__name__, time.monotonic()

    def now(self, root: str = "", deaf: str = "", storing: Sequence[str] = ()) -> Card:
        """Return the current card. Safe to call from any thread.

        ``root`` is the gossip root hash, and ``deaf`` lists the message types that occupy all message slots.
        ``storing`` has the IDs of the claims that wait for the storage.
        """
        handlers = list(self.handlers.values())
        groups = [self.slots, *self.limited]
        behind = " ".join([held.id for slots in groups for held in slots.behind.copy()][:MAX_LISTED_ABANDONED])
        # A claim in flight reserves every free slot, which would make an idle agent look full.
        own, *others = (max(0, slots.running - slots.reserved) for slots in groups)
        if any(turns.stalled for turns in self.turns):
            # Senders prefer agents that are not full.
            others.append(self.slots.count)
        unloaded = next(
            (f"{type(error).__name__} in {pool.turns.name}" for pool in self.pools if (error := pool.failure)), ""
        )
        fields: dict[str, str | int | float] = {
            "state": self.state,
            "busy": max(own, min(self.slots.count, own + sum(others))),
            **self.static_fields,
            "skills": write_skills((handler.capability, handler.skill) for handler in handlers),
            **self._describe(handlers),
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "version": VERSION,
            "python": platform.python_version(),
            "root": root,
            "behind": behind,
            "deaf": deaf,
            "storing": " ".join(id.replace(" ", "/") for id in storing[:MAX_LISTED_STORING]),
            "failing": self._failure if time.monotonic() - self._failed_at < FAILURE_VISIBLE_S else unloaded,
        }
        if self.dedicated or self.turns:
            fields["dedicated"] = " ".join(f"{name}={count}" for name, count in self.dedicated.items())
        if self.turns:
            fields["occupied"] = ";".join(turns.name for turns in self.turns if turns.busy)
        return Card(self.name, self._boot, self.lease, tuple(handler.capability for handler in handlers), fields)

    def _describe(self, handlers: list[Handler]) -> dict[str, str]:
        """Return the fields that change only with the handlers.

        ``takes`` has four hex digits per handler, which reveal when two releases take different parameters.
        """
        known = self._described_handlers
        if known is None or list(map(id, handlers)) != list(map(id, known)):
            usages = (handler.takes.usage().encode() for handler in handlers)
            fields = {"takes": "".join(f"{crc32(usage) & 0xFFFF:04x}" for usage in usages)}
            # A heartbeat deletes no field, so it has to overwrite one that has become empty.
            if (words := card_words(handlers, self.workflows)) or CARD_FIELD in self._description:
                fields[CARD_FIELD] = words
            self._description, self._described_handlers = fields, handlers
        return self._description
