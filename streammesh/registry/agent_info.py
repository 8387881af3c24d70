"""A snapshot of a live agent."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field

from streammesh.registry.a2a_card import Skill, read_skills
from streammesh.store.lenient_replies import number, whole
from streammesh.wire.roles import without_roles

#: Agents send four heartbeats per lease, so this fraction corresponds to three missed heartbeats.
SUSPECT_LEASE_FRACTION = 0.75


@dataclass(frozen=True, slots=True)
class AgentInfo:
    """A snapshot of a live agent.

    ``state`` is what the agent reports: starting, ready or draining. ``status`` is alive, or suspect if the agent has
    missed three heartbeats. ``lease`` is in seconds.

    ``fields`` holds the agent's complete registry card. `Mesh.agents` fills it in. In the cached results of
    `Mesh.peers` it is empty, and so are ``topics``, ``schedules`` and ``behind``.
    """

    id: str
    name: str
    epoch: int
    capabilities: tuple[str, ...]
    #: The message types that the agent handles.
    types: tuple[str, ...]
    state: str
    slots: int
    #: The number of slots in use.
    busy: int
    status: str = "alive"
    lease: float = 10.0
    #: The version and metadata of each capability, omitting those at version 1 without metadata.
    skills: Mapping[str, Skill] = field(default_factory=dict, hash=False)
    fields: Mapping[str, str] = field(default_factory=dict, hash=False, compare=False)
    #: The time of the snapshot on this process's monotonic clock.
    seen: float = field(default_factory=time.monotonic, compare=False)
    _queues: tuple[str, ...] = field(default=(), compare=False, repr=False)

    @staticmethod
    def of(id: str, fields: Mapping[str, str], silent: float = 0.0, *, whole_card: bool = False) -> AgentInfo:
        """Build a snapshot from a card's fields. ``silent`` is the number of seconds since the last heartbeat."""
        lease = number(fields.get("lease"), 10.0)
        queues = tuple(fields.get("capabilities", "").split())
        return AgentInfo(
            id,
            fields.get("name", ""),
            whole(fields.get("epoch")),
            without_roles(queues),
            tuple(fields.get("types", "").split()),
            fields.get("state", ""),
            whole(fields.get("slots")),
            whole(fields.get("busy")),
            "suspect" if silent > SUSPECT_LEASE_FRACTION * lease + 0.1 else "alive",
            lease,
            read_skills(fields.get("skills", "")),
            fields if whole_card else {},
            time.monotonic() - silent,
            queues,
        )

    def skill(self, capability: str) -> Skill:
        """Return the version and metadata of one of the agent's capabilities."""
        return self.skills.get(capability, Skill())

    @property
    def age(self) -> float:
        """The age of this snapshot in seconds."""
        return time.monotonic() - self.seen

    @property
    def load(self) -> float:
        """The fraction of the agent's slots that are in use."""
        return self.busy / max(1, self.slots)

    @property
    def willing(self) -> bool:
        """Whether the agent is ready and not suspect, and so should receive new work."""
        return self.state == "ready" and self.status == "alive"

    @property
    def full(self) -> bool:
        """Whether all slots are in use."""
        return self.busy >= self.slots

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics on which the agent votes."""
        return tuple(self.fields.get("topics", "").split())

    @property
    def schedules(self) -> tuple[str, ...]:
        """The names of the schedules that the agent declares."""
        return tuple(self.fields.get("schedules", "").split())

    @property
    def behind(self) -> tuple[str, ...]:
        """The abandoned tasks whose code is still running after it was asked to stop. Each occupies a slot."""
        return tuple(self.fields.get("behind", "").split())


def queues_of(agent: AgentInfo) -> tuple[str, ...]:
    """Return the agent's capabilities together with those of its roles."""
    return agent._queues or agent.capabilities


def slots_for(agent: AgentInfo, queue: str) -> int:
    """Return how many tasks of ``queue`` an agent with a whole card runs concurrently."""
    counts = dict(pair.rpartition("=")[::2] for pair in agent.fields.get("dedicated", "").split())
    return whole(counts[queue]) if queue in counts else agent.slots
