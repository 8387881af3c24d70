"""Cancelling starts nothing: however a wide run ends, its running work is stopped after its waiting work.

The running tasks never finish, so only the cancellation can free a slot. The rule is checked after every script,
because a quick cancellation could outrun the agent's next claim. The rule covers the tasks of a child only if the
child is terminated, because a cancelled child decides for itself.
"""

import asyncio
import random
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from streammesh import Agent, Run
from streammesh.runs.engine.outbox import Effect, Outbox
from streammesh.store.store import Store
from streammesh.testing import MeshClock
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.seeds import SEED
from tests.support.serving import at_work, evict

#: More than two commits cancel, and more than two scripts release.
WIDTH, SLOTS = 620, 8
BY_SIGNAL = ("task group", "gather", "map", "return", "continue as new", "cancel some and fail")


def campaigns():
    agent = Agent("flows", lease=60)
    agent.limit("turns", concurrency=SLOTS)

    @agent.workflow("limited", limits=["turns"])
    async def limited(run: Run, n: int):
        await run.call("mail", n=n)

    @agent.workflow("single")
    async def single(run: Run, n: int):
        await run.call("mail", n=n, priority="high" if n % 77 == 40 else "low")

    @agent.workflow("part")
    async def part(run: Run, first: int):
        await asyncio.gather(*(run.call("mail", n=n) for n in range(first, WIDTH, 4)))

    @agent.workflow("campaign")
    async def campaign(run: Run, ending: str = "", work: str = "tasks"):
        async def send(n):
            if work == "limited children":
                await run.child("limited", n=n)
            elif work == "terminated children":
                await run.child("single", n=n, close="terminate")
            elif work == "roles":
                await run.collect("ask" if n % 77 == 40 else "unserved", n, roles=["mailer"])
            # The running tasks are neither the oldest nor the newest, and belong to two queues.
            await run.call(("mail", "text")[n % 2], n=n, priority="high" if n % 77 == 40 else "low")

        async def fail():
            await run.signal("end")
            raise ValueError("wrong list")

        def everything():
            if work == "grandchildren":
                return asyncio.gather(*(run.child("part", first=n, close="terminate") for n in range(4)))
            return asyncio.gather(*map(send, range(WIDTH)))

        match ending:
            case "":
                pass
            case "task group":
                async with asyncio.TaskGroup() as group:
                    for one in (*map(send, range(WIDTH)), fail()):
                        group.create_task(one)
            case "gather":
                await asyncio.gather(everything(), fail())
            case "map":
                async with asyncio.TaskGroup() as group:
                    group.create_task(run.map("mail", [{"n": n} for n in range(WIDTH)], limit=WIDTH))
                    group.create_task(fail())
            case "saga":
                async with run.saga() as saga:
                    saga.undo(run.sleep, 0)
                    await everything()
            case "cleanup":
                try:
                    await everything()
                finally:
                    await run.sleep(0.01)
            case "timeout":
                with suppress(TimeoutError):
                    await asyncio.wait_for(everything(), 3600)
            case "return" | "continue as new" | "cancel some and fail":
                calls = [asyncio.ensure_future(send(n)) for n in range(WIDTH)]
                await run.signal("end")
                if ending == "continue as new":
                    run.continue_as_new()
                if ending == "cancel some and fail":
                    for call in calls[:100]:
                        call.cancel()
                    await asyncio.wait(calls[:100])
                    raise ValueError("wrong list")
            case _:
                await everything()

    return agent


def mailer(started):
    agent = Agent("mailer", slots=SLOTS, grace=0, lease=60)

    async def send(n: int):
        started.append(n)
        await asyncio.Event().wait()

    agent.capability("mail")(send)
    agent.capability("text")(send)
    agent.on("ask")(lambda message: send(message.payload))
    return agent


async def wait_for_tasks(mesh, count):
    async def listed():
        return len(await mesh.tasks("open", limit=1000)) == count

    await eventually(listed, 120)


@pytest.mark.parametrize(
    ("ending", "work"),
    [
        *(
            (ending, "tasks")
            for ending in (*BY_SIGNAL, "cancel", "saga", "timeout", "deadline", "terminate", "replace")
        ),
        *(
            (ending, work)
            for ending in ("cancel", "cleanup", "terminate")
            for work in ("limited children", "grandchildren")
        ),
        ("cancel", "terminated children"),
        ("cancel", "roles"),
        ("terminate", "roles"),
    ],
)
async def test_no_ending_of_a_wide_run_starts_its_waiting_work(mesh, monkeypatch, ending, work):
    clock, started, overtaken, run_script = await MeshClock.take(mesh), [], [], Store.run

    async def checked(store, script, *args, **options):
        reply = await run_script(store, script, *args, **options)
        if script in ("run_commit", "run_release", "run_act", "run_start"):
            overtaken.append(await mesh.store.command("EVAL", OVERTAKEN, 0, mesh.keys.prefix(0)))
        return reply

    async with at_work(mesh, campaigns()):
        run = await mesh.start("campaign", id="c", ending=ending, work=work, deadline=7200)
        await reaches(run, "parked")
        await wait_for_tasks(mesh, SLOTS if work == "limited children" else WIDTH)
        async with at_work(mesh, mailer(started)):
            await eventually(lambda: len(started) == SLOTS)
            monkeypatch.setattr(Store, "run", checked)
            if ending in BY_SIGNAL:
                await run.signal("end")
            elif ending in ("timeout", "deadline"):
                await clock.jump(hours=1 if ending == "timeout" else 2)
            elif ending == "replace":
                await mesh.start("campaign", id="c", on_conflict="replace")
            else:
                await (run.terminate() if ending == "terminate" else run.cancel())
            await eventually(lambda: is_idle(mesh), 120)
    assert (len(started), max(overtaken)) == (SLOTS, 0)


#: Counts the tasks and children that still wait, if one that had started has been told to stop.
OVERTAKEN = """
local waiting, stopping = 0, false
for _, key in ipairs(redis.call('KEYS', ARGV[1] .. 'task:*')) do
  local state, cancel = unpack(redis.call('HMGET', key, 'state', 'cancel'))
  stopping = stopping or cancel
  if state == 'queued' then waiting = waiting + 1 end
end
for _, key in ipairs(redis.call('KEYS', ARGV[1] .. 'run:*')) do
  local workflow, state, agent = unpack(redis.call('HMGET', key, 'capability', 'state', 'agent'))
  if workflow == 'limited' and agent then
    local journal = table.concat(redis.call('LRANGE', (string.gsub(key, 'run:', 'journal:', 1)), 0, -1))
    stopping = stopping or string.find(journal, '"what":"cancel"')
  elseif workflow == 'limited' and state ~= 'cancelled' then
    waiting = waiting + 1
  end
end
return stopping and waiting or 0
"""


async def is_idle(mesh):
    return not (await mesh.runs("open", limit=1) or await mesh.tasks("open", limit=1))


KILLED_AFTER_ONE_PIECE = """
import os, signal, sys
from streammesh.runs.run_store import Journal
from tests.runs.test_wide_cancellation import campaigns
commit = Journal.commit
async def once(*arguments):
    await commit(*arguments)
    os.kill(os.getpid(), signal.SIGKILL)
Journal.commit = once
campaigns().run(sys.argv[1], namespace=sys.argv[2])
"""


@pytest.mark.full
@pytest.mark.parametrize("ending", ["cancel", "saga"])
async def test_nothing_starts_if_the_agent_is_killed_in_the_middle_of_a_cancellation(mesh, ending):
    async with at_work(mesh, campaigns()):
        await reaches(run := await mesh.start("campaign", ending=ending), "parked")
    async with at_work(mesh, mailer(started := [])):
        await eventually(lambda: len(started) == SLOTS)
        await run.cancel()
        command = [sys.executable, "-c", KILLED_AFTER_ONE_PIECE, mesh.url, mesh.namespace]
        assert await asyncio.to_thread(subprocess.call, command, timeout=120) == -signal.SIGKILL
        assert SLOTS < len(await mesh.tasks("open", limit=1000)) < WIDTH
        await evict(mesh, "flows")
        async with at_work(mesh, campaigns()):
            await eventually(lambda: is_idle(mesh), 120)
    assert (len(started), (await run.head()).state) == (SLOTS, "cancelled")


def test_cancellations_move_only_within_their_notification_and_never_before_their_start():
    dice = random.Random(SEED)
    for _ in range(30):
        outbox, after, started = Outbox(), 0, set()
        for number in range(dice.randrange(300, 1200)):
            after += dice.random() < 0.005
            kind, path = dice.choice(("task", "child", "timer", "uncommitted")), f"p.{number}"
            if kind == "uncommitted":
                outbox.effects.append(Effect("child", f"shared.{number}", (path,), after))
            elif kind != "timer" and dice.random() < 0.1:
                started.add(f"{kind} {path}")
            outbox.effects.append(Effect("drop", path, (f"{kind.replace('uncommitted', 'child')} {path}",), after))
        before, movable = [*outbox.effects], outbox.unordered_cancellations()
        outbox.order_cancellations(movable, started, ())

        places = {effect.path: place for place, effect in enumerate(outbox.effects)}
        assert sorted(places) == sorted(effect.path for effect in before)
        assert [effect.after for effect in outbox.effects] == [effect.after for effect in before]
        assert all(places[effect.path] < places[effect.args[0]] for effect in before if effect.verb == "child")
        order = [(effect.after, effect.args[0] in started) for effect in sorted(movable, key=lambda e: places[e.path])]
        assert order == sorted(order)
        assert started <= {effect.args[0] for effect in movable}
        assert outbox.unordered_cancellations() == []
