"""Former location of `isolation.worker_process`. Agents that were running during an upgrade start it by this name."""

from streammesh.isolation.worker_process import main

__all__ = ["main"]
