"""Levels of durability: where a write has to be before the call that made it returns."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Self

from streammesh.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Durability:
    """A level by its ``name``: on how many ``replicas`` a write has to be, and whether on ``disk`` as well.

    `primary` is what the primary's own settings say; `replica` one replica; `replicas:2` two; `disk` the primary's
    disk; `disk:1` that and the disk of one replica.
    """

    name: str
    replicas: int = 0
    disk: bool = False

    @classmethod
    def named(cls, name: object) -> Self:
        """Raises ConfigError for a name that is none."""
        found = (
            re.fullmatch(r"primary|replica|disk|(?:replicas|disk):([1-9]\d?)", name) if isinstance(name, str) else None
        )
        if found is None:
            raise ConfigError(
                f"durability={name!r:.80} is not usable: expected 'primary', 'replica', 'replicas:N', 'disk' or "
                "'disk:N'"
            )
        count = int(found[1] or 0) or int(found[0] == "replica")
        return cls(found[0], count, found[0].startswith("disk"))

    def wait(self, ms: int) -> tuple[Any, ...] | None:
        """The command that waits until all that its connection has written is there; None where nothing needs it."""
        if self.disk:
            return "WAITAOF", 1, self.replicas, ms
        return ("WAIT", self.replicas, ms) if self.replicas else None

    def reached(self, reply: Any) -> bool:
        """Whether the reply to that command says so."""
        if self.disk:
            return bool(reply[0] >= 1 and reply[1] >= self.replicas)
        return bool(reply >= self.replicas)
