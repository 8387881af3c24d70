"""Counters of an agent at work, written by one part of it and read by others."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class Counters:
    """Since the agent began: passes of its sweep, tasks and timers that it fired, its own heartbeats that failed."""

    sweeps: int = 0
    fired: int = 0
    failed_beats: int = 0
    #: The number of live agents at the last sweep.
    live: int = 0
