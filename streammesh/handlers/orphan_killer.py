"""Former location of `isolation.orphan_killer`. Agents that were running during an upgrade start it by this name."""

from streammesh.isolation.orphan_killer import main

__all__ = ["main"]
