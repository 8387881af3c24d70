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
    waits for the primary's disk, and `disk:1` also for one replica's disk. `majority:2` waits for two
    replicas, but ``majority`` of them suffice once the others have been missing for some seconds.
    """

    name: str
    replicas: int = 0
    disk: bool = False
    #: How many replicas form a majority with the primary. It is 0 if the level accepts no fewer than ``replicas``.
    majority: int = 0

    @classmethod
    def named(cls, name: object) -> Self:
        """Parse the name of a level. Raises ConfigError if it is unknown."""
        pattern = r"primary|replica|disk|(?:replicas|majority|disk):([1-9]\d?)"
        found = re.fullmatch(pattern, name) if isinstance(name, str) else None
        if found is None:
            raise ConfigError(
                f"invalid durability={name!r:.80}: expected 'primary', 'replica', 'replicas:N', 'majority:N', 'disk' "
                "or 'disk:N'"
            )
        count = int(found[1] or 0) or int(found[0] == "replica")
        majority = (count + 1) // 2 if found[0].startswith("majority") and count > 1 else 0
        return cls(found[0], count, found[0].startswith("disk"), majority)

    def wait(self, ms: int) -> tuple[Any, ...] | None:
        """Return the command that waits for the connection's writes to reach this level, or None if none is needed."""
        if self.disk:
            return "WAITAOF", 1, self.replicas, ms
        return ("WAIT", self.replicas, ms) if self.replicas else None

    def count(self, reply: Any) -> int:
        """Return how many replicas have the writes, according to the reply to the `wait` command."""
        return int(reply[1] if self.disk else reply)

    def reached(self, reply: Any) -> bool:
        """Return whether the reply to the `wait` command confirms this level."""
        if self.disk:
            return bool(reply[0] >= 1 and reply[1] >= self.replicas)
        return bool(reply >= self.replicas)


#: For a call whose writes lead to no work and no result.
PRIMARY = Durability("primary")
#: The default if a replica can replace the primary. `ReplicaCount` decides how many replicas a write waits for.
AUTO = Durability("auto")
