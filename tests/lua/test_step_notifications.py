"""An agent that settles a step of its own run gets the run's notification in the reply, instead of in its stream."""

from __future__ import annotations

import contextlib
import random

import pytest

from tests.lua.run_shard import CLIENT, Runs, task
from tests.lua.shard import complete, reject
from tests.lua.test_quick_parts import AGENTS, RETENTIONS, VALUES, Frozen
from tests.support.seeds import seeds

NEVER_IN_THE_REPLY = ("if step and not task[7] and", "if false and")


def settle_random_steps(shard, seed):
    """Return the statuses, all notifications, the other keys, and the number of notifications in replies."""
    rng, runs, steps = random.Random(seed), Runs(shard), []
    shard.run("stream_open", "x", AGENTS[0], streams=["tasks:x"])
    shard.redis.xgroup_create(shard.key("runs:w"), "agents", "0", mkstream=True)
    for stream in ("tasks:x", "runs:w"):
        shard.pin_entry_ids(stream)
    for id in map("r{}".format, range(12)):
        run = runs.running(id)
        runs.do(run, effects=[task(f"{id}:x.{n}", f"x.{n}") for n in range(6)])
        steps += [(agent, shard.claim(agent, 1)[0]) for agent in rng.choices(AGENTS, (3, 1), k=6)]
        shard.wait("beef", f"{id}:x.0")
        if rng.random() < 0.2:
            runs.do(run, "park", number="2")
    statuses, in_replies = [], []
    for agent, step in rng.choices(steps, k=120):
        if rng.random() < 0.05:
            runs.act(rng.choice(("pause", "terminate")), step.id.partition(":")[0])
        outcome = complete(step, rng.choice(VALUES), rng.choice((90_000, *RETENTIONS)))
        (reply,) = shard.settle(agent, outcome if rng.random() < 0.9 else reject(step, keep=RETENTIONS[0]))
        status, *notification = reply.split(" ", 3)
        statuses.append(status)
        if notification:
            id, length, record = notification
            assert (agent, runs.head(id).get("paused")) == (runs.head(id)["agent"], None)
            in_replies.append({"id": f"run {id}", "state": f"nudge {length}", "value": record})
    keys = shard.contents()
    in_stream, _ = keys.pop(f"replies:{CLIENT}")
    return statuses, sorted([*in_stream, *in_replies], key=str), keys, len(in_replies)


@pytest.mark.parametrize("seed", seeds(3))
def test_step_notifications_in_the_settle_reply_are_equivalent_to_those_sent_through_the_stream(
    each_server, namespace, seed
):
    results = []
    for change in (("", ""), NEVER_IN_THE_REPLY):
        with contextlib.closing(Frozen(each_server.scratch, namespace, quick=True)) as shard:
            shard.mistake = change
            try:
                results.append(settle_random_steps(shard, seed))
            finally:
                each_server.clear()
    (*direct, in_replies), (*general, none) = results
    assert direct == general
    assert in_replies > none == 0
