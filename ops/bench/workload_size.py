"""The workload sizes: the full size for published figures, and a tiny size that only checks that everything runs."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["FULL", "TINY", "Size"]


@dataclass(frozen=True, slots=True)
class Size:
    """The counts and durations of one round.

    - ``slots``: the slots per agent in the throughput cases.
    - ``patience``: the seconds that a case waits for an idle machine before it starts anyway.
    - ``sized``, ``projected``: the records per row of the sizing table, and the retention of the projected loads.
    - ``crowd_drain``: the backlog for many agents. It is large, so that startup and shutdown do not dominate.
    """

    rounds: int = 5
    slots: int = 256
    drain: int = 30_000
    crowd: int = 40
    crowd_drain: int = 120_000
    toil: int = 6_000
    enqueue: int = 5_000
    bulk: int = 50_000
    calls: int = 1_000
    sized: int = 300
    projected: float = 240.0
    idle: float = 10.0
    patience: float = 15.0
    held: int = 100
    leases: tuple[float, ...] = (10.0, 2.0)
    flows: int = 4_000
    chains: int = 200
    fan: int = 1_000
    many: int = 100_000
    dbos_flows: int = 500
    panels: int = 120
    readers: int = 1_000
    everyday_rounds: int = 3
    release_rounds: int = 7
    release_seconds: float = 10.0
    value_rounds: int = 7
    value_seconds: float = 0.3
    everyday_tasks: int = 10_000
    chat_turns: int = 500
    graph_turns: tuple[int, int] = (20, 200)
    recorded_steps: int = 1_000
    fleet: int = 100
    fleet_watched: float = 120.0
    outbox_commits: int = 40
    outbox_backlogs: tuple[int, int] = (10_000, 100_000)
    archived: tuple[int, int] = (2_000, 200_000)


FULL = Size()
TINY = Size(
    rounds=1,
    slots=8,
    drain=200,
    crowd=3,
    crowd_drain=200,
    toil=50,
    enqueue=20,
    bulk=50,
    calls=5,
    sized=20,
    projected=2.0,
    idle=0.5,
    patience=0.0,
    held=3,
    leases=(0.5,),
    flows=20,
    chains=3,
    fan=10,
    many=8,
    dbos_flows=10,
    panels=3,
    readers=5,
    everyday_rounds=1,
    release_rounds=1,
    release_seconds=0.0,
    value_rounds=1,
    value_seconds=0.0,
    everyday_tasks=100,
    chat_turns=5,
    graph_turns=(2, 4),
    recorded_steps=10,
    fleet=2,
    fleet_watched=1.0,
    outbox_commits=2,
    outbox_backlogs=(30, 300),
    archived=(20, 100),
)
