"""After "fail, then retry", the side effects are those of a run that never failed, plus its error handlers.

The workflows are generated. ``--programs 5000`` checks more of them, and the seed in a failure's message repeats it.
"""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections import Counter

import pytest

from streammesh.agent.runs import run_executor
from streammesh.errors import RunConflict
from streammesh.testing import assert_replays
from tests.runs.retry_programs import World, agent_for, case_of
from tests.support.eventually import eventually
from tests.support.seeds import FIRST_CASE, seeds

pytestmark = [pytest.mark.full, pytest.mark.sharded]

#: All but the first two are slow.
BATCHES = 4


async def family(mesh, id, state):
    """Return the runs in ``state`` among the run ``id`` and its descendants."""
    found = await mesh.runs(state, prefix=id, limit=1000)
    return [head for head in found if not head.id.removeprefix(id)[:1].isdigit()]


async def ended(mesh, run):
    """Return the run's record once it has ended, or the record of a stuck run in its family."""

    async def head():
        found = await run.head()
        if found.state.final or found.state == "stuck":
            return found
        stuck = await family(mesh, run.id, "stuck") if found.state == "parked" and "retries" in found.fields else []
        return await mesh.run(stuck[0].id).head() if stuck else None

    # The replay checks of other cases block the event loop, for a long time on a busy machine.
    return await eventually(head, timeout=180, what=f"{run.id} has ended")


async def check_case(mesh, agent, world, seed):
    """Return how often the run was retried, or 'rejected'."""
    program, expected, outages = case_of(seed)
    labels, case = {*expected.regular, *expected.always_failing}, f"case{seed}"
    world.broken |= outages[0] | {*expected.always_failing}
    run = await mesh.start("program", id=case, node=program, item=case)
    retries = 0
    # The failure of a sibling that was still in its error handler counts as handled, and needs one more retry.
    for outage in (outages[1], set(), set(), set()):
        if (head := await ended(mesh, run)).state != "failed":
            break
        world.broken = world.broken - labels | outage | {*expected.always_failing}
        try:
            assert await run.retry() == "ok"
        except RunConflict as error:
            # A sibling's failure can end the run while such a step is starting.
            assert "the outcome of its at-most-once step" in str(error)  # noqa: PT017
            return "rejected"
        retries += 1
    head = await ended(mesh, run)
    # Threads of other cases add effects. `dict.copy` runs no Python code, so they cannot interrupt it.
    all_effects = dict.copy(world.effects)
    effects = {label: count for label, count in all_effects.items() if label.startswith((f"{case}.", f"{case}/"))}
    if head.state == "stuck" and "the retry cannot continue safely" in head.fields["error"]:
        # The generated steps share a few names, so a new call can look like another item's changed call.
        assert all(effects.get(label, 0) <= 1 for label in expected.regular)
        assert not [wrong for wrong in world.wrong_results if wrong[0] in labels]
        while still_open := await family(mesh, case, "open"):
            await asyncio.gather(*(mesh.run(found.id).terminate() for found in still_open))
        return "rejected"
    assert head.state == "succeeded", head.fields.get("error")
    assert effects.pop(f"{case}/ping", 0) == expected.pings
    for label in expected.on_error:
        assert effects.pop(label, 0) <= retries, label
    once = {*expected.regular, *expected.cleanup}
    wrong = {label: effects.get(label, 0) for label in once | effects.keys() if effects.get(label) != (label in once)}
    assert not wrong, f"these effects did not happen exactly once: {wrong}"
    ids = [world.task_ids[label] for label in expected.regular if label in world.task_ids]
    assert all(len(used) == 1 for used in ids), "a retried task keeps its ID"
    assert len(set().union(*ids)) == len(ids), "different tasks have different IDs"
    assert not [wrong for wrong in world.wrong_results if wrong[0] in labels]
    assert_replays(agent, await run.history(), id=run.id, prefixes=seed % 7 == 0)
    return retries


@pytest.mark.costly
@pytest.mark.timeout(900)
@pytest.mark.parametrize("batch", seeds(2, with_slow=BATCHES))
async def test_a_retried_run_has_the_effects_of_a_run_that_never_failed(
    mesh, serve, request, monkeypatch, caplog, batch
):
    caplog.set_level(logging.CRITICAL, logger="streammesh")
    if batch % 2:
        # The run is parked at every wait, and continues with a replay.
        monkeypatch.setattr(run_executor, "LINGER_S", 0.0)
    world, turns, problems = World(), asyncio.Semaphore(8), []
    await serve(agent := agent_for(world))

    async def check(seed):
        async with turns:
            try:
                return await check_case(mesh, agent, world, seed)
            except Exception:
                problems.append(f"seed {seed}: {traceback.format_exc(-1)}")

    cases = range(batch, FIRST_CASE + (request.config.option.programs or 240), BATCHES)
    outcomes = Counter(await asyncio.gather(*map(check, cases)))
    request.node.user_properties.append(("outcomes", dict(outcomes)))
    assert not problems, "\n".join([f"{len(problems)} of {len(cases)} cases failed", *problems[:10]])
    assert outcomes[2] > len(cases) / 8 > outcomes["rejected"] + outcomes[3] + outcomes[4]
