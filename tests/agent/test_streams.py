"""Busy streams of one priority share an agent evenly, whatever the idle streams and the sizes of the claims."""

from __future__ import annotations

import random
from collections import Counter
from itertools import cycle

import pytest

from streammesh import Agent
from streammesh.agent.claiming.claim_order import PRIORITY_ROTATION
from streammesh.agent.claiming.streams import RunStreams, TaskStreams
from streammesh.testing import run_until_idle
from streammesh.wire.keys import Keys

KEYS, NAMES = Keys("mesh"), [f"c{number}" for number in range(120)]
LARGEST_CLAIM = 32


def claim(lanes, waiting, count):
    """Take entries as `task_claim` does, and return the stream of each."""
    taken = []
    for stream in lanes.peek(0).streams:
        got = min(count - len(taken), waiting[stream])
        waiting[stream] -= got
        taken += [stream] * got
    lanes.advance(0, taken)
    return taken


@pytest.mark.parametrize("kind", [TaskStreams, RunStreams])
@pytest.mark.parametrize("case", range(10))
def test_busy_streams_get_equal_shares_and_a_new_entry_waits_for_one_claim_of_each(kind, case):
    lanes = kind(KEYS, "reader.1", NAMES)
    streams = [stream for stream in lanes.peek(0).streams if stream != lanes.own(0)]
    busy = random.sample(streams, 2 + case % 3)
    idle = [stream for stream in streams if stream not in busy]
    waiting, served = Counter(dict.fromkeys(busy, 10**9)), Counter()
    sizes = cycle([LARGEST_CLAIM, 1] if case % 2 else [random.randint(1, LARGEST_CLAIM) for _ in range(97)])
    for _ in range(20):
        single, ahead = random.choice(idle), 0
        waiting[single] = 1
        lanes.set_quiet(0, frozenset(random.sample(idle, 50)) - {single})
        while waiting[single]:
            taken = claim(lanes, waiting, next(sizes))
            served.update(taken)
            ahead += len(taken)
        assert ahead <= (len(busy) + 1) * LARGEST_CLAIM
        for _ in range(10):
            served.update(claim(lanes, waiting, next(sizes)))
        shares = [served[stream] for stream in busy]
        assert max(shares) - min(shares) <= LARGEST_CLAIM


def test_a_stream_earns_no_credit_while_it_is_empty():
    lanes = TaskStreams(KEYS, "reader.1", ["early", "late"])
    waiting = Counter({KEYS.tasks("early"): 10**9})
    for _ in range(1000):
        claim(lanes, waiting, 1)
    waiting[KEYS.tasks("late")] = 10**9
    assert 9 <= Counter(claim(lanes, waiting, 1)[0] for _ in range(20))[KEYS.tasks("late")] <= 11


def test_priorities_rotate_by_weight_and_each_is_shared_evenly():
    lanes, waiting = TaskStreams(KEYS, "reader.1", NAMES), Counter()
    for lane in ("high", "low"):
        lanes.add(0, lane)
    weights = {
        KEYS.tasks(name, lane): count for name in NAMES[:2] for lane, count in Counter(PRIORITY_ROTATION).items()
    }
    waiting.update(dict.fromkeys(weights, 10**9))
    assert Counter(claim(lanes, waiting, 1)[0] for _ in range(2 * len(PRIORITY_ROTATION))) == weights


async def test_a_backlog_does_not_hold_up_the_next_of_120_capabilities(mesh):
    agent, started = Agent("shop", slots=2), []

    def declare(name):
        @agent.capability(name)
        async def task() -> None:
            started.append(name)

    for name in NAMES:
        declare(name)
    await mesh.enqueue_many(NAMES[0], [{}] * 200)
    await mesh.enqueue(NAMES[1])
    await run_until_idle(mesh, agent)
    assert started.index(NAMES[1]) <= 4
