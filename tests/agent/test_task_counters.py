"""An agent counts its tasks in memory, and its heartbeats report each count to Redis once."""

from __future__ import annotations

import threading

from streammesh.agent.claiming.claimed_entry import TaskClaim
from streammesh.agent.claiming.counters import MAX_REPORT_BYTES, CountedTasks
from streammesh.agent.claiming.outcome import Complete, Dead, Release
from streammesh.agent.claiming.timing import ServerClock
from streammesh.wire.times import iso

NOW = 1_800_000_000_000


def claim(capability: str = "read", attempt: int = 1, **fields: str) -> TaskClaim:
    one = TaskClaim(0, "s", f"{NOW - 250}-0", "t", attempt, capability, fields)
    one.took = 0.02
    return one


class StoppedClock(ServerClock):
    def now(self) -> float:
        return NOW + 1


def counted() -> CountedTasks:
    return CountedTasks(StoppedClock(NOW))


def read(text: str) -> dict[str, dict[str, int]]:
    rows = [line.split() for line in text.splitlines()]
    return {row[0]: dict(zip(row[1::2], map(int, row[2::2]), strict=True)) for row in rows}


def test_attempt_is_counted_with_its_wait_and_run_times() -> None:
    counts = counted()
    late = claim(at=iso(NOW - 2000))
    # The clock of a mesh under test was moved: the id of the entry is from before.
    late.entry = f"{NOW - 86_400_000}-0"
    counts.began(late)
    counts.began(claim(at="yesterday"))
    counts.ended(claim(), Complete(b"1", 1), counts=True)
    counts.ended(claim(), Complete(b"1", 1), counts=False)
    counts.ended(claim(), Dead("boom", "failed"), counts=True)
    counts.ended(claim(), Release(), counts=True)
    found = read(counts.report()[1])["read"]
    assert found.pop("wait_ms") == 2001 + 251
    assert found == {
        "started": 2,
        "succeeded": 1,
        "stale": 1,
        "run_ms": 40,
        "run_to_0.025": 2,
        "wait_to_0.5": 1,
        "wait_to_2.5": 1,
    }


def test_attempt_taken_over_from_another_agent_is_counted_as_reclaimed() -> None:
    counts = counted()
    counts.began(claim(attempt=2))
    again = claim(attempt=3)
    again.fields["attempt"] = "3"
    counts.began(again)
    found = read(counts.report()[1])["read"]
    assert (found["started"], found["reclaimed"]) == (2, 1)
    assert sum(count for name, count in found.items() if name.startswith("wait_to_")) == 1


def test_same_counter_report_is_resent_until_redis_acknowledges_it() -> None:
    counts = counted()
    assert counts.report() == (0, "")
    counts.began(claim())
    first = counts.report()
    counts.began(claim())
    assert counts.report() == first
    counts.confirmed()
    assert read(counts.report()[1])["read"]["started"] == 1
    assert counts.report()[0] == first[0] + 1


def test_task_counter_reports_stay_small_and_eventually_cover_every_capability() -> None:
    counts = counted()
    names = [f"capability-with-a-long-name.{n}" for n in range(200)]
    told: dict[str, int] = dict.fromkeys(names, 0)
    for _ in range(3):
        for name in names:
            counts.began(claim(name))
            counts.ended(claim(name), Complete(b"1", 1), counts=True)
    while text := counts.report()[1]:
        assert len(text) <= MAX_REPORT_BYTES
        for name, found in read(text).items():
            told[name] += found["succeeded"]
            if told[name] == 3:
                # It is busy all the time, and the others come first all the same.
                counts.ended(claim(name), Complete(b"1", 1), counts=True)
        counts.confirmed()
        if min(told.values()) >= 3:
            break
    assert min(told.values()) >= 3


def test_no_count_is_lost_between_the_event_loop_and_the_heartbeat_thread() -> None:
    counts, told, over = counted(), [0], threading.Event()

    def beat() -> None:
        while True:
            last = over.is_set()
            told[0] += read(counts.report()[1]).get("read", {}).get("started", 0)
            counts.confirmed()
            if last:
                return

    thread = threading.Thread(target=beat)
    thread.start()
    for _ in range(50_000):
        counts.began(claim())
    over.set()
    thread.join()
    assert told == [50_000]
