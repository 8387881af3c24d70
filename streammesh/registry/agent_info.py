"""A live agent, as others see it."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field

from streammesh.registry.a2a_card import Skill, read_skills
from streammesh.store.lenient_replies import number, whole

#: The share of its lease after which an agent that has not beaten is suspect: it beats four times in each lease.
SUSPECT = 0.75


@dataclass(frozen=True, slots=True)
class AgentInfo:
    """A live agent as it was when it was looked at.

    ``state`` is its own report (starting, ready, draining), ``status`` that of the others: alive, or suspect when it
    has missed three beats. ``lease`` is in seconds. ``fields`` is its whole card as text, where the registry was read
    (`Mesh.agents`); it is empty in a picture from memory (`Mesh.peers`).
    """

    id: str
    name: str
    epoch: int
    capabilities: tuple[str, ...]
    #: The types of messages that it has handlers for.
    types: tuple[str, ...]
    state: str
    slots: int
    #: The number of slots in use.
    busy: int
    status: str = "alive"
    lease: float = 10.0
    #: Version and metadata of its capabilities: those that are plain version 1 are left out.
    skills: Mapping[str, Skill] = field(default_factory=dict, hash=False)
    fields: Mapping[str, str] = field(default_factory=dict, hash=False, compare=False)
    #: When it was so, on this process's monotonic clock.
    seen: float = field(default_factory=time.monotonic, compare=False)

    @staticmethod
    def of(id: str, fields: Mapping[str, str], silent: float = 0.0, *, whole_card: bool = False) -> AgentInfo:
        """From the fields of its card; ``silent`` is the seconds since its last beat."""
        lease = number(fields.get("lease"), 10.0)
        return AgentInfo(
            id,
            fields.get("name", ""),
            whole(fields.get("epoch")),
            tuple(fields.get("capabilities", "").split()),
            tuple(fields.get("types", "").split()),
            fields.get("state", ""),
            whole(fields.get("slots")),
            whole(fields.get("busy")),
            "suspect" if silent > SUSPECT * lease + 0.1 else "alive",
            lease,
            read_skills(fields.get("skills", "")),
            fields if whole_card else {},
            time.monotonic() - silent,
        )

    def skill(self, capability: str) -> Skill:
        """The version and the metadata of a capability that it offers."""
        return self.skills.get(capability, Skill())

    @property
    def age(self) -> float:
        """Seconds since it was so."""
        return time.monotonic() - self.seen

    @property
    def load(self) -> float:
        """The share of its slots that are in use."""
        return self.busy / max(1, self.slots)

    @property
    def willing(self) -> bool:
        """Whether new work should be sent to it."""
        return self.state == "ready" and self.status == "alive"

    @property
    def full(self) -> bool:
        """Whether no slot is free."""
        return self.busy >= self.slots

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics on which it votes; of a whole card."""
        return tuple(self.fields.get("topics", "").split())

    @property
    def schedules(self) -> tuple[str, ...]:
        """The names of the schedules that it declares; of a whole card."""
        return tuple(self.fields.get("schedules", "").split())

    @property
    def behind(self) -> tuple[str, ...]:
        """Tasks that were asked to stop, whose attempt is over, but whose code still runs there: each takes a slot. Of
        a whole card."""
        return tuple(self.fields.get("behind", "").split())
