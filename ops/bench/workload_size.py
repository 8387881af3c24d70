"""The workload sizes: the full size for published figures, and a tiny size that only checks that everything runs."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["FULL", "TINY", "Size"]


@dataclass(frozen=True, slots=True)
class Size:
    """The counts and durations of one round.

    - ``slots``: the slots per agent in the throughput and memory cases.
    - ``patience``: the seconds that a case waits for an idle machine before it starts anyway.
    - ``flow``, ``primaries``: the tasks that are enqueued on a cluster, and the cluster sizes.
    - ``sized``, ``projected``: the records per row of the sizing table, and the retention of the projected loads.
    - ``noted``: the steps of a run that is taken over. They take five seconds in total.
    - ``crowd_drain``: the backlog for many agents. It is large, so that startup and shutdown do not dominate.
    - ``waiting``, ``turns``: the agents that compete for one slot, and the tasks that use it.
    - ``behind``: the tasks of another key that are ahead of the late key.
    - ``keys``, ``tasks_per_key``: the size of the strict-order case.
    """

    rounds: int = 5
    slots: int = 256
    primaries: tuple[int, ...] = (1, 3, 6)
    flow: int = 30_000
    drain: int = 30_000
    crowd: int = 40
    crowd_drain: int = 120_000
    toil: int = 6_000
    enqueue: int = 5_000
    bulk: int = 50_000
    calls: int = 1_000
    rate: float = 500.0
    steady: int = 2_500
    stored: int = 50_000
    retention: float = 15.0
    sized: int = 300
    projected: float = 240.0
    idle: float = 10.0
    million: int = 1_000_000
    patience: float = 15.0
    held: int = 100
    leases: tuple[float, ...] = (10.0, 2.0)
    flows: int = 4_000
    chains: int = 200
    fan: int = 1_000
    parked: int = 5_000
    many: int = 100_000
    letters: int = 10_000
    watched: float = 60.0
    timers: int = 10_000
    takeovers: int = 3
    chained: int = 50
    noted: int = 100
    dbos_flows: int = 500
    auctions: int = 100
    votes: int = 200
    panels: int = 120
    answers: int = 110
    words: int = 300
    readers: int = 1_000
    waiting: int = 50
    turns: int = 500
    behind: int = 100_000
    keys: int = 50
    tasks_per_key: int = 200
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
    listed: tuple[int, int] = (1_000, 10_000)
    archived: tuple[int, int] = (2_000, 200_000)


FULL = Size()
TINY = Size(
    rounds=1,
    slots=8,
    primaries=(1, 3),
    flow=100,
    drain=200,
    crowd=3,
    crowd_drain=200,
    toil=50,
    enqueue=20,
    bulk=50,
    calls=5,
    steady=20,
    stored=100,
    retention=1.0,
    sized=20,
    projected=2.0,
    idle=0.5,
    million=400,
    patience=0.0,
    held=3,
    leases=(0.5,),
    flows=20,
    chains=3,
    fan=10,
    parked=5,
    many=8,
    letters=20,
    watched=1.0,
    timers=10,
    takeovers=1,
    chained=4,
    noted=25,
    auctions=3,
    dbos_flows=10,
    votes=5,
    panels=3,
    answers=2,
    words=4,
    readers=5,
    waiting=2,
    turns=5,
    behind=300,
    keys=3,
    tasks_per_key=10,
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
    listed=(26, 52),
    archived=(20, 100),
)
