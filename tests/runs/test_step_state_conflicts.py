"""Recorded changes meet other writes: those of workflow code in a replay, and those of repeated steps in a retry."""

import asyncio
import json
import random
import threading
from collections import deque
from contextlib import suppress
from copy import deepcopy
from decimal import Decimal
from fractions import Fraction

import pytest

from streammesh.runs.engine.step_state.changes import LostUpdate
from streammesh.runs.engine.step_state.tracking import StateTracker
from streammesh.runs.engine.step_state.values import Lost
from streammesh.testing import run_until_idle
from tests.runs.test_step_state import LEAVES, Record, hosting, mutate, new_value, outline, step


def begun(state):
    tracker = StateTracker(__file__)
    tracker.declare("edit.0", state, None)
    tracker.begin("edit.0")
    return tracker


def record_of(tracker):
    tracker.add_changes(records := [{"what": "step", "path": "edit.0", "name": "edit"}], 0)
    return json.loads(json.dumps(records[0]))


def apply(record, state, **fields):
    tracker = StateTracker(__file__)
    tracker.declare("edit.0", state, record)
    tracker.apply(record | fields)


#: Each way to replace a value: a function that puts the value in a holder, and the step's edit of the holder.
REPLACEMENTS = {
    "attribute": (Record, lambda holder: setattr(holder, "a", "new")),
    "entry": (lambda value: {7: value}, lambda holder: holder.update({7: "new"})),
    "deleted entry": (lambda value: {7: value}, dict.clear),
    "item": (lambda value: [0, value, 0], lambda holder: holder.__setitem__(1, "new")),
    "removed item": (lambda value: deque([value]), deque.pop),
}


@pytest.mark.parametrize(("hold", "edit"), REPLACEMENTS.values(), ids=REPLACEMENTS)
def test_retry_reuses_a_change_only_if_it_replaces_the_same_value(hold, edit):
    values = [*LEAVES, "", Decimal("1.1"), [1], [True], {"a": 1, "b": 2}, {"b": 2, "a": 1}, Fraction(1), Fraction(2)]
    values += [new_value(random.Random(seed), LEAVES) for seed in range(20)]
    for earlier in values:
        tracker = begun(live := hold(deepcopy(earlier)))
        edit(live)
        record = record_of(tracker)
        for present in values:
            state = hold(deepcopy(present))
            if outline(present, {}) == outline(earlier, {}):
                apply(record, state, reused=True)
                assert state == live
            else:
                with pytest.raises(LostUpdate):
                    apply(record, state, reused=True)


@pytest.mark.parametrize(
    ("earlier", "edit", "present"),
    [
        ({"coupon"}, set.pop, set()),
        (set(), lambda seats: seats.add("1A"), {"1A"}),
        ({"a": 1}, dict.clear, {}),
        ({}, lambda entries: entries.update(a=1), {"a": 1}),
        ([], lambda items: items.append(1), [1]),
        ([threading.Lock()], list.clear, [threading.Lock()]),
    ],
)
def test_retry_stops_if_an_item_was_taken_or_cannot_be_compared(earlier, edit, present):
    tracker = begun(live := earlier.copy())
    edit(live)
    with pytest.raises(LostUpdate):
        apply(record_of(tracker), present, reused=True)


async def test_generated_changes_are_reused_if_the_state_is_the_same():
    for seed in range(100):
        live, retried = Record([], {"a": 1}), Record([], {"a": 1})
        for turn in range(6):
            tracker = begun(live)
            with suppress(OSError):
                await mutate(f"{seed} {turn}", live)
            apply(record_of(tracker), retried, reused=True)
            assert outline(retried, {}) == outline(live, {}), seed


class Connection:
    def __init__(self, number):
        self.number, self.lock = number, threading.Lock()

    def __eq__(self, other):
        return True

    def __repr__(self):
        return f"Connection({self.number})"


def test_value_of_workflow_code_takes_a_recorded_place_only_if_it_is_provably_equal():
    makers = [Fraction, ValueError, Connection, lambda n: {"error": KeyError(n)}, lambda n: [(1, True, 1.0)[n]]]
    for seed in range(300):
        rng, live, replayed = random.Random(seed), Record([], {"last": 0}), Record([], {"last": 0})
        writes = [(rng.choice(makers), rng.randrange(3), rng.random() < 0.5) for _ in range(5)]
        tracker = begun(live)
        for make, number, by_workflow in writes:
            for state in (live, replayed) if by_workflow else (live,):
                state.a.append(make(number))
                state.b["last"] = make(number)
        held = [item for item in replayed.a if type(item) is not Connection]
        apply(record_of(tracker), replayed)
        for real, restored in zip([*live.a, live.b["last"]], [*replayed.a, replayed.b["last"]], strict=True):
            assert type(restored) is Lost or repr(restored) == repr(real), seed
        assert {*map(id, held)} <= {*map(id, replayed.a)}, seed


def test_item_that_workflow_code_adds_and_a_step_changes_is_not_duplicated():
    tracker = begun(live := [])
    live.append({"status": "done"})
    apply(record_of(tracker), replayed := [{"status": "started"}])
    assert replayed == live


async def test_write_of_workflow_code_between_a_comparison_and_its_record_survives_a_replay(mesh, monkeypatch):
    from streammesh.agent.runs.run_committer import RunCommitter

    endings, send = [], RunCommitter.send

    async def signal_first(self, claim, commit):
        if any(b'"changes"' in record for record in commit.records):
            await handle.signal("go", id="once")
        return await send(self, claim, commit)

    async def count(state):
        state.a.append("call")
        state.b += 1

    async def flow(run):
        counting = asyncio.create_task(step(run, "count", count, state=(state := Record([], 0))))
        await run.signal("go")
        await count(state)
        await counting
        endings.append(state)
        await run.sleep(3600)

    monkeypatch.setattr(RunCommitter, "send", signal_first)
    handle = await mesh.start("flow")
    await run_until_idle(mesh, hosting(flow), timers=False)
    await run_until_idle(mesh, hosting(flow))
    assert endings == [Record(["call", "call"], 2)] * 2
