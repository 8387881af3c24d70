"""The state through which `streammesh.testing` controls the agents on one client. It is inert outside tests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field


@dataclass(slots=True)
class TestingHooks:
    """The switches that the testing tools set, and the backlogs that they wait for."""

    #: Agents do not use the run cache.
    in_test: bool = False
    #: Agents drop a run from memory after each of its steps.
    replays_every_step: bool = False
    #: Handlers with ``isolation="process"`` run in the agent's process.
    skips_isolation: bool = False
    #: Agents send heartbeats and sweep this often, in seconds, instead of at a fraction of their lease.
    heartbeat_interval: float | None = None
    #: Each function describes work that waits outside Redis, or returns ''.
    outside_backlogs: list[Callable[[], Awaitable[str]]] = field(default_factory=list)
