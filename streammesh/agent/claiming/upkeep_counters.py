"""UpkeepCounters of an agent at work, written by one part of it and read by others."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class UpkeepCounters:
    """The sweeps, fired timers and failed heartbeats since the agent started."""

    sweeps: int = 0
    fired: int = 0
    failed_beats: int = 0
    #: The number of live agents at the last sweep.
    live: int = 0
