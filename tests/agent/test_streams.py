"""Busy queues share an agent's slots, however long their tasks take. A lone queue gets them all."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

from streammesh import Agent
from streammesh.agent.claiming.claim_order import PRIORITY_ROTATION, WEIGHTS
from streammesh.agent.claiming.claimed_entry import Claim
from streammesh.agent.claiming.claimer import MAX_CLAIM_ENTRIES
from streammesh.agent.claiming.slots import QUICK_STREAK, Slots
from streammesh.agent.claiming.streams import RunStreams, TaskStreams
from streammesh.testing import run_until_idle, working
from streammesh.wire.keys import Keys
from tests.support.eventually import eventually

KEYS, NAMES = Keys("mesh"), [f"c{number}" for number in range(120)]


def claim(lanes, waiting, free, held=(), quick=frozenset()):
    """Take entries as `task_claim` does, and return the stream of each."""
    taken, (count, _) = [], lanes.order(0).plan(dict(Counter(held)), free, [], quick)
    for stream in lanes.peek(0).streams:
        got = min(count - len(taken), waiting[stream])
        waiting[stream] -= got
        taken += [stream] * got
    lanes.order(0).advance(taken[-1], filled=len(taken) == count)
    return taken


def average_slots(lanes, durations, slots, ticks=1000):
    """Serve endless backlogs, whose tasks take ``durations`` ticks."""
    waiting, running, used = Counter(dict.fromkeys(durations, 10**9)), [], Counter()
    for tick in range(ticks):
        running = [(stream, end) for stream, end in running if end > tick]
        while len(running) < slots:
            taken = claim(lanes, waiting, slots - len(running), [stream for stream, _ in running])
            running += [(stream, tick + durations[stream]) for stream in taken]
        used.update(stream for stream, _ in running)
    return {stream: used[stream] / ticks for stream in durations}


@pytest.mark.parametrize("kind", [TaskStreams, RunStreams])
@pytest.mark.parametrize("case", range(12))
def test_busy_queues_hold_similar_numbers_of_slots(kind, case):
    lanes, chance = kind(KEYS, "reader.1", NAMES[:20]), random.Random(case)
    busy = chance.sample([stream for stream in lanes.peek(0).streams if stream != lanes.own(0)], 1 + case % 4)
    durations = {stream: chance.choice([1, 7, 50, 50]) for stream in busy} | {busy[0]: 1}
    slots = chance.choice([8, 32, 100])
    for average in average_slots(lanes, durations, slots).values():
        assert average >= slots / len(busy) * (0.95 if len(busy) <= 2 else 0.5)


@pytest.mark.parametrize("slots", [1, 2, 3, 4, 5, 8, 10, 32, 128, 256])
@pytest.mark.parametrize("priorities", [["normal"], [*WEIGHTS]], ids=["one-priority", "three-priorities"])
@pytest.mark.parametrize("types", ["q", "s", "qqqqq", "sssss", "qs", "qqqss"])
def test_claim_policy(slots, priorities, types):
    """Each letter is a type with endless backlogs. A quick task takes one tick, and a slow task 10 to 20."""
    lanes, chance = TaskStreams(KEYS, "reader.1", NAMES[: len(types)]), random.Random(slots)
    for lane in priorities:
        lanes.add(0, lane)
    queues = {KEYS.tasks(NAMES[at], lane): (lane, speed) for lane in priorities for at, speed in enumerate(types)}
    quick = {stream for stream, (_, speed) in queues.items() if speed == "q"}
    waiting, running, used, started, sizes = Counter(dict.fromkeys(queues, 10**9)), [], Counter(), Counter(), set()
    for tick in range(ticks := max(300, 6000 // slots)):
        running = [(stream, end) for stream, end in running if end > tick]
        while len(running) < slots:
            taken = claim(lanes, waiting, slots - len(running), [stream for stream, _ in running], quick)
            running += [(stream, tick + (1 if stream in quick else chance.randint(10, 20))) for stream in taken]
            started.update(taken)
            sizes.add(len(taken))
        used.update(stream for stream, _ in running)
    if "s" not in types:
        assert sizes == {slots}, "quick types need no more round trips than one type"
    # From five slots on, `low` keeps a whole one.
    tolerance = 0.21 if slots == 5 else 0.11 if slots < 4 and len({*types}) > 1 else 0.08
    for lane in priorities:
        own = [stream for stream in queues if queues[stream][0] == lane]
        share = sum(used[stream] for stream in own) / (slots * ticks)
        assert share == pytest.approx(WEIGHTS[lane] / sum(map(WEIGHTS.get, priorities)), abs=tolerance), lane
        # With fewer slots than queues, a queue may get its share of the starts instead of the slot time.
        measures = [used] if share * slots >= len(own) else [used, started]
        for stream in own:
            assert max(measure[stream] / sum(map(measure.get, own)) for measure in measures) >= 0.4 / len(own), stream


@pytest.mark.parametrize("slots", range(5, 13))
def test_with_more_than_four_slots_a_quick_low_queue_keeps_one_beside_slow_backlogs(slots):
    lanes = TaskStreams(KEYS, "reader.1", NAMES[:1])
    for lane in WEIGHTS:
        lanes.add(0, lane)
    high, normal, low = (KEYS.tasks(NAMES[0], lane) for lane in ("high", "normal", "low"))
    waiting, held = Counter(dict.fromkeys((high, normal, low), 10**9)), ([high, normal, high] * 4)[: slots - 1]
    assert [claim(lanes, waiting, 1, held) for _ in range(20)] == [[low]] * 20


async def test_a_stream_is_quick_after_a_streak_and_until_one_slow_attempt():
    slots = Slots(1)

    async def attempt(seconds):
        slots.begin(held := Claim(0, "emails", "1-0", "id", 1, "", {}), asyncio.sleep(0), print)
        await held.work
        held.began -= seconds
        slots.ended(held)
        return "emails" in slots.quick

    for _ in range(2):
        assert [await attempt(-60) for _ in range(QUICK_STREAK)] == [False] * (QUICK_STREAK - 1) + [True]
        assert not await attempt(60)


async def test_a_backlog_of_quick_types_is_claimed_in_whole_batches_while_the_last_batch_runs(mesh, monkeypatch):
    monkeypatch.setattr("streammesh.agent.claiming.slots.QUICK_S", 600)
    agent, claimed_meanwhile = Agent("shop", slots=2 * MAX_CLAIM_ENTRIES), Counter()

    async def note() -> None:
        claimed_meanwhile[agent.serving.parts.tasks.slots.reserved] += 1

    for name in NAMES[:3]:
        agent.capability(name)(note)
        await mesh.enqueue_many(name, [{}] * 1000)
    await agent.serve(mesh, burst=True)
    assert claimed_meanwhile[MAX_CLAIM_ENTRIES] > 1500, claimed_meanwhile


def test_a_lone_queue_gets_all_free_slots_in_one_claim():
    lanes, waiting = TaskStreams(KEYS, "reader.1", NAMES), Counter({KEYS.tasks(NAMES[5]): 10**9})
    assert [len(claim(lanes, waiting, 32)) for _ in range(5)][2:] == [32] * 3


@pytest.mark.parametrize(("slow", "count"), [("high", 1), ("high", 3), ("normal", 1), ("normal", 3), ("low", 30)])
def test_priorities_share_the_slots_by_weight(slow, count):
    lanes = TaskStreams(KEYS, "reader.1", NAMES[:30])
    for lane in WEIGHTS:
        lanes.add(0, lane)
    queues = {KEYS.tasks(name, lane): lane for lane in WEIGHTS for name in NAMES[: count if lane == slow else 1]}
    used = average_slots(lanes, {stream: 50 if lane == slow else 1 for stream, lane in queues.items()}, 20)
    assert all(used.values())
    # A queue without a slot can exceed its priority's share, at the cost of lower priorities.
    tolerance = {"abs": 0.5} if count == 1 or slow == "low" else {"rel": 0.5}
    for lane, weight in WEIGHTS.items():
        share = sum(used[stream] for stream in queues if queues[stream] == lane)
        assert share == pytest.approx(2 * weight, **tolerance)


@pytest.mark.parametrize(("lane", "lower"), [("high", "normal"), ("high", "low"), ("normal", "low")])
@pytest.mark.parametrize("long_tasks", [1, 6, 24])
def test_a_queue_without_a_slot_does_not_wait_for_the_backlog_of_a_lower_priority(lane, lower, long_tasks):
    lanes, email = TaskStreams(KEYS, "reader.1", ["export", "email", "backfill"]), KEYS.tasks("email", lane)
    for each in WEIGHTS:
        lanes.add(0, each)
    waiting, held = Counter({KEYS.tasks("backfill", lower): 10**9}), [KEYS.tasks("export", lane)] * long_tasks
    for _ in PRIORITY_ROTATION:
        waiting[email] = 1
        assert email in [claim(lanes, waiting, 1, held)[0] for _ in range(3)][:2]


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


@pytest.mark.leaves_work
async def test_quick_tasks_keep_the_first_slot_that_a_slow_backlog_frees(mesh):
    agent, exports, finish = Agent("shop", slots=4, grace=0), [], asyncio.Semaphore(0)

    @agent.capability("email")
    async def email() -> None: ...

    @agent.capability("export")
    async def export() -> None:
        exports.append(None)
        await finish.acquire()

    await mesh.enqueue_many("export", [{}] * 50)
    async with working(mesh, agent):
        await eventually(lambda: len(exports) == 4)
        emails = await mesh.enqueue_many("email", [{}] * 50)
        finish.release()
        await mesh.results(emails, timeout=30)
        await eventually(lambda: len(exports) == 5)
