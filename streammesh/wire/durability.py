"""Durability levels: where a write must be stored before the call returns."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Self

from streammesh.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Durability:
    """A durability level: how many ``replicas`` must have a write, and whether it must be on ``disk``.

    `primary` relies on the primary's own settings. `replica` waits for one replica and `replicas:2` for two. `disk`
    waits for the primary's disk, and `disk:1` also for one replica's disk.
    """

    name: str
    replicas: int = 0
    disk: bool = False

    @classmethod
    def named(cls, name: object) -> Self:
        """Parse the name of a level. Raises ConfigError if it is unknown."""
        found = (
            re.fullmatch(r"primary|replica|disk|(?:replicas|disk):([1-9]\d?)", name) if isinstance(name, str) else None
        )
        if found is None:
            raise ConfigError(
                f"invalid durability={name!r:.80}: expected 'primary', 'replica', 'replicas:N', 'disk' or 'disk:N'"
            )
        count = int(found[1] or 0) or int(found[0] == "replica")
        return cls(found[0], count, found[0].startswith("disk"))

    def wait(self, ms: int) -> tuple[Any, ...] | None:
        """Return the command that waits for the connection's writes to reach this level, or None if none is needed."""
        if self.disk:
            return "WAITAOF", 1, self.replicas, ms
        return ("WAIT", self.replicas, ms) if self.replicas else None

    def reached(self, reply: Any) -> bool:
        """Return whether the reply to the `wait` command confirms this level."""
        if self.disk:
            return bool(reply[0] >= 1 and reply[1] >= self.replicas)
        return bool(reply >= self.replicas)


#: For a call whose writes lead to no work and no result.
PRIMARY = Durability("primary")
