"""The records that a retry needs live as long as the failed run. If one is missing, the retry is rejected."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from streammesh import Run, TaskContext
from streammesh.errors import RunConflict, StepFailed
from streammesh.runs.retry.reopen import check_retry
from tests.runs.retry_bank import Bank, Payee, ended
from tests.support.eventually import eventually
from tests.support.library import reaches

pytestmark = pytest.mark.sharded

DAY_MS = 86_400_000


async def days_left(mesh, id):
    keys = (mesh.keys.run(id), mesh.keys.journal(id))
    (days,) = {round(await mesh.store.command("PTTL", key) / DAY_MS) for key in keys}
    return days


def add_orders(bank):
    @bank.agent.workflow("order", retention=600)
    async def order(run: Run, name: str) -> None:
        await run.call("charge", name=f"pay {name}")
        await run.child("shipment", id="s", name=name)

    @bank.agent.workflow("shipment", retention=600)
    async def shipment(run: Run, name: str) -> None:
        await run.call("charge", name=name)


async def test_failed_descendants_are_kept_as_long_as_the_failed_run(mesh, serve):
    bank = Bank("a")
    add_orders(bank)

    @bank.agent.workflow("batch", retention=30 * 86_400)
    async def batch(run: Run) -> None:
        await run.child("order", id="7", name="a")

    await serve(bank.agent)
    run = await mesh.start("batch", id="r")
    await reaches(run, "failed")
    assert [await days_left(mesh, id) for id in ("r", "r:7", "r:7:s")] == [30, 30, 30]
    assert ((await bank.retry(run)).state, bank.effects) == ("succeeded", ["pay a", "a"])
    assert [await days_left(mesh, id) for id in ("r", "r:7", "r:7:s")] == [30, 0, 0]


@pytest.mark.parametrize("continues_as_new", [False, True], ids=["succeeds", "continues as new"])
async def test_failed_child_is_kept_past_its_own_retention_only_while_its_parent_can_be_retried(
    mesh, serve, continues_as_new
):
    bank = Bank("a")
    add_orders(bank)

    @bank.agent.workflow("batch")
    async def batch(run: Run, first: bool = True) -> None:
        if first:
            with contextlib.suppress(StepFailed):
                await run.child("order", id="7", name="a")
            await run.signal("go")
            if continues_as_new:
                run.continue_as_new(first=False)

    await serve(bank.agent)
    run = await mesh.start("batch", id="r")
    await eventually(lambda: mesh.runs("failed", workflow="order"))
    assert [await days_left(mesh, id) for id in ("r:7", "r:7:s")] == [7, 7]
    await run.signal("go")
    await run.result(30)
    assert [await days_left(mesh, id) for id in ("r:7", "r:7:s")] == [0, 0]


async def test_child_cancelled_by_a_parent_failure_is_retained_as_long_as_the_parent(mesh, serve):
    bank = Bank("a")

    @bank.agent.workflow("waiting", retention=600)
    async def waiting(run: Run) -> None:
        await run.signal("go")

    async def flow(run: Run):
        await asyncio.gather(run.child("waiting", id="w"), run.call("verify", name="a"))

    await bank.fail(mesh, serve, flow)
    await reaches(mesh.run("r:w"), "cancelled")
    assert await days_left(mesh, "r:w") == 7


@pytest.mark.parametrize("gone", ["r:7", "r:7:s"])
async def test_retry_is_rejected_if_a_child_run_is_missing(mesh, serve, gone):
    bank = Bank("a")
    add_orders(bank)

    async def flow(run: Run):
        await run.child("order", id="7", name="a")

    run = await bank.fail(mesh, serve, flow)
    await mesh.store.command("DEL", mesh.keys.run(gone), mesh.keys.journal(gone))
    before = await run.history()
    for attempt in (run.retry(), check_retry(mesh.journal, "r")):
        with pytest.raises(RunConflict, match=f"{gone} cannot: it is no longer in Redis"):
            await attempt
    assert await run.history() == before


async def fail_before_a_task_succeeds(bank, mesh, serve, size=1, **options):
    """Return a failed run with a task that succeeded afterwards, and whose record has expired."""
    ids, finish = [], asyncio.Event()

    @bank.agent.capability("slow")
    async def slow(ctx: TaskContext) -> str:
        ids.append(ctx.id)
        with contextlib.suppress(asyncio.CancelledError):
            await finish.wait()
        bank.effects.append("slow")
        return "x" * size

    async def verify():
        await eventually(lambda: ids)
        await bank.verify(Payee("a"))

    async def flow(run: Run):
        return len((await asyncio.gather(run.call("slow", **options), run.step(verify)))[0])

    run = await bank.fail(mesh, serve, flow)
    finish.set()
    await mesh.task(ids[0]).result(30)
    await mesh.store.command("DEL", mesh.keys.task(ids[0]))
    return run


@pytest.mark.parametrize("mesh", [1], indirect=True)
@pytest.mark.parametrize("size", [1, 1_100_000], ids=["small", "large value"])
@pytest.mark.leaves_work
async def test_retry_reuses_a_late_task_result_even_if_the_task_record_has_expired(mesh, serve, size):
    bank = Bank("a")
    run = await fail_before_a_task_succeeds(bank, mesh, serve, size, unique="shared")
    assert await mesh.store.command("PTTL", mesh.keys.large("r")) > 6 * DAY_MS
    await bank.retry(run)
    assert (await run.result(), bank.effects) == (size, ["slow"])


@pytest.mark.parametrize("mesh", [1], indirect=True)
async def test_retry_is_rejected_if_the_outcome_of_a_task_is_unknown(mesh, serve):
    bank = Bank("a")
    run = await fail_before_a_task_succeeds(bank, mesh, serve, unique="shared")
    # An agent of an earlier release keeps no note of the task.
    await mesh.store.command("DEL", mesh.keys.large("r"))
    with pytest.raises(RunConflict, match=r"the record of its step 0:slow\.0 has expired"):
        await run.retry()


async def test_retry_enqueues_a_cancelled_task_again_even_if_the_task_record_has_expired(mesh, serve):
    bank = Bank("a")

    async def flow(run: Run):
        return await asyncio.gather(run.call("unserved"), run.call("verify", name="a"))

    run = await bank.fail(mesh, serve, flow)
    (task,) = await mesh.tasks(capability="unserved", state="cancelled")
    await mesh.store.command("DEL", mesh.keys.task(task.id))
    bank.broken.clear()
    await run.retry()
    assert [found.id for found in await eventually(lambda: mesh.tasks(capability="unserved", state="queued"))] == [
        task.id
    ]
    await run.terminate()


async def test_retried_parent_uses_the_result_of_a_child_that_was_retried_separately(mesh, serve):
    bank = Bank("a")
    add_orders(bank)

    async def flow(run: Run):
        await run.child("order", id="7", name="a")

    run = await bank.fail(mesh, serve, flow)
    assert (await bank.retry(mesh.run("r:7"))).state == "succeeded"
    assert await days_left(mesh, "r:7") == 7
    await run.retry()
    assert ((await ended(run)).state, bank.effects) == ("succeeded", ["pay a", "a"])
