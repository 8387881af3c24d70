"""A deployment that fixes the failed call lets the retry finish, and repeats nothing else."""

from __future__ import annotations

import asyncio
import logging
from types import SimpleNamespace

import pytest

from streammesh import Run
from streammesh.runs.retry.reopen import check_retry
from streammesh.testing import assert_replays
from tests.runs.retry_bank import Bank, Payee, each, ended
from tests.support.library import reaches

pytestmark = pytest.mark.sharded


@pytest.fixture
def release():
    """Stands for the deployed code. A test changes it before the retry."""
    return SimpleNamespace(currency="euro", fixed=False)


async def fix_and_retry(bank, run, release):
    release.currency, release.fixed = "EUR", True
    return await bank.retry(run)


async def test_retry_runs_a_task_with_corrected_arguments_under_a_new_id(mesh, serve, release):
    bank = Bank()

    async def flow(run: Run):
        await run.call("charge", name="reservation")
        async with asyncio.timeout(600):
            return await run.call("charge", name="a", currency=release.currency)

    run = await bank.fail(mesh, serve, flow)
    await fix_and_retry(bank, run, release)
    assert (await run.result(), bank.effects) == ("receipt for a", ["reservation", "a"])
    assert len(set(bank.ids["a"])) == 2
    assert_replays(bank.agent, await run.history(), id="r")


async def test_retry_applies_corrected_arguments_to_tasks_that_the_failure_cancelled(mesh, serve, release):
    bank = Bank()

    async def flow(run: Run):
        return await run.map("charge", [{"name": str(n), "currency": release.currency} for n in range(60)])

    run = await bank.fail(mesh, serve, flow)
    assert (await fix_and_retry(bank, run, release)).state == "succeeded"
    assert sorted(map(int, bank.effects)) == list(range(60))


@pytest.mark.parametrize("added", ["task", "local step", "sleep"])
async def test_retry_succeeds_if_the_fix_adds_a_step_before_the_failed_call_in_one_of_two_branches(
    mesh, serve, release, added
):
    bank = Bank("a")

    @bank.agent.capability("late", retries=0)
    async def late() -> None:
        while "sibling 2" not in bank.effects:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        await bank.verify(Payee("a"))

    async def sibling(run):
        for number in range(3):
            await run.call("charge", name=f"sibling {number}")

    async def branch(run):
        if release.fixed and added == "task":
            await run.call("charge", name="added")
        elif release.fixed:
            await (run.sleep(0.001) if added == "sleep" else run.step(bank.pay, Payee("added")))
        async with asyncio.timeout(600):
            await run.call("late")

    async def flow(run: Run):
        await asyncio.gather(sibling(run), branch(run))

    run = await bank.fail(mesh, serve, flow)
    assert (await fix_and_retry(bank, run, release)).state == "succeeded"
    assert bank.effects == ["sibling 0", "sibling 1", "sibling 2", *["added"] * (added != "sleep")]
    assert_replays(bank.agent, await run.history(), id="r")


def add_order(bank, *, reserve_with_currency=False):
    @bank.agent.workflow("order")
    async def order(run: Run, name: str, currency: str, padding: str = "") -> str:
        await run.call("charge", name=f"reserve {name}", note=currency if reserve_with_currency else "")
        return await run.call("charge", name=name, currency=currency)


@pytest.mark.parametrize("id", [None, "7"], ids=["generated ID", "chosen ID"])
@pytest.mark.parametrize("padding", [0, 20_000, 1_100_000], ids=["small", "large record", "large value"])
@pytest.mark.leaves_work
async def test_retry_with_corrected_child_input_reuses_the_child_run_and_its_step_results(
    mesh, serve, release, id, padding
):
    bank = Bank()
    add_order(bank)

    async def flow(run: Run):
        return await run.child("order", id=id, name="a", currency=release.currency, padding="x" * padding)

    run = await bank.fail(mesh, serve, flow)
    await fix_and_retry(bank, run, release)
    assert (await run.result(), bank.effects) == ("receipt for a", ["reserve a", "a"])
    (child,) = await mesh.runs(workflow="order")
    assert child.state == "succeeded"
    if padding < 1_000_000:
        assert_replays(bank.agent, await mesh.run(child.id).history(), id=child.id)


async def test_retry_with_a_new_child_input_does_not_repeat_a_successful_child_step(mesh, serve, release):
    bank = Bank()
    add_order(bank, reserve_with_currency=True)

    async def flow(run: Run):
        return await run.child("order", id="7", name="a", currency=release.currency)

    run = await bank.fail(mesh, serve, flow)
    release.currency = "EUR"
    await run.retry()
    await reaches(mesh.run("r:7"), "stuck")
    assert "the run has a new input" in (await mesh.run("r:7").head()).fields["error"]
    assert bank.effects == ["reserve a"]
    await mesh.run("r:7").terminate()
    await ended(run)


async def test_retry_passes_corrected_input_to_every_named_child_in_a_loop(mesh, serve, release):
    bank = Bank()
    add_order(bank)

    async def flow(run: Run):
        await each("ab", lambda name: run.child("order", id=name, name=name, currency=release.currency))

    head = await fix_and_retry(bank, await bank.fail(mesh, serve, flow), release)
    assert (head.state, bank.effects) == ("succeeded", ["reserve a", "reserve b", "a", "b"])


async def test_retry_gets_stuck_if_the_fixed_code_changes_a_successful_call(mesh, serve, release):
    bank = Bank("a")

    async def flow(run: Run):
        await each("ab", lambda name: run.call("charge", name=name, note=release.currency))

    run = await bank.fail(mesh, serve, flow)
    head = await fix_and_retry(bank, run, release)
    assert (head.state, bank.effects) == ("stuck", ["b", "a"])
    await run.terminate()


async def test_retry_cancels_a_child_that_the_fixed_code_no_longer_starts(mesh, serve, release):
    bank = Bank()
    add_order(bank)

    async def flow(run: Run):
        if not release.fixed:
            await run.child("order", id="7", name="a", currency="euro")

    run = await bank.fail(mesh, serve, flow)
    assert (await fix_and_retry(bank, run, release)).state == "succeeded"
    assert ((await mesh.run("r:7").head()).state, len(bank.ids["a"])) == ("cancelled", 1)


@pytest.mark.parametrize("names", ["ab", "abc"])
async def test_retry_gets_stuck_if_a_call_inserted_into_a_loop_would_shift_the_results(mesh, serve, release, names):
    bank = Bank()

    async def flow(run: Run):
        errors = []
        for name in names:
            if name == "a" and not release.fixed:
                errors.append(ValueError("a has no account"))
            else:
                await run.step(bank.pay, Payee(name))
        if errors:
            raise ExceptionGroup("some items failed", errors)

    run = await bank.fail(mesh, serve, flow)
    head = await fix_and_retry(bank, run, release)
    assert (head.state, bank.effects) == ("stuck", list(names[1:]))
    assert "results would reach the wrong calls" in head.fields["error"]
    await run.terminate()


async def test_retry_after_a_workflow_bug_does_not_repeat_the_steps_of_the_except_block(mesh, serve, release, caplog):
    bank = Bank()

    async def flow(run: Run):
        try:
            await run.call("charge", name="a")
            rate = {"EUR": 1}[release.currency]
        except KeyError:
            await run.call("charge", name="alert")
            raise
        return await run.call("charge", name=f"rate {rate}")

    run = await bank.fail(mesh, serve, flow)
    assert await check_retry(mesh.journal, "r") == "ok nothing"
    with caplog.at_level(logging.WARNING, "streammesh.mesh"):
        assert (await fix_and_retry(bank, run, release)).state == "succeeded"
    assert "no step runs again" in caplog.text
    assert bank.effects == ["a", "alert", "rate 1"]


async def test_retry_reruns_a_successful_step_if_the_workflow_blamed_the_failure_on_that_step(mesh, serve):
    bank, answers = Bank(), iter(["nonsense", "42"])

    async def ask_model():
        return next(answers)

    async def flow(run: Run):
        await run.call("charge", name="a")
        answer = await run.library_step("model", ask_model, retry_key="question")
        try:
            return int(answer)
        except ValueError as error:
            run.blame(error, run.last_path)
            raise

    run = await bank.fail(mesh, serve, flow)
    assert await check_retry(mesh.journal, "r") == "ok"
    await bank.retry(run)
    assert (await run.result(), bank.effects) == (42, ["a"])
