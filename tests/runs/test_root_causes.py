"""The class and data of the error behind a failure reach every parent, the client and the search."""

from __future__ import annotations

import asyncio
import copy

import pytest

from streammesh import Agent, Mesh, Reject, Run, idempotency_key, injected
from streammesh.errors import InvalidPayload, PayloadTooLarge, RunFailed, StepFailed, TaskDead
from streammesh.inspection.paging import Query
from streammesh.inspection.runs.archive_listing import search_archive
from streammesh.inspection.runs.run_conditions import RunConditions
from streammesh.inspection.runs.run_listing import FIELDS
from streammesh.runs.engine.recorded_errors import error_of
from streammesh.testing import assert_replays, run_until_idle
from tests.support.archived_runs import move_to_archive
from tests.support.data_scan import places_with

DATA = {"missing": 7, "note": 'é "x"\n', "again": True}


class NoFunds(Reject): ...


ERRORS = {
    "subclass": (lambda: NoFunds("cents are missing", data=DATA), ["NoFunds", DATA]),
    "plain": (lambda: Reject("ValueError: not a type", data=[0]), ["Reject", [0]]),
    "crash": (lambda: KeyError("iban"), ["KeyError", None]),
}
WAYS = ("task", "map", "auction", "step", "group", "group in a step", "group in a task", "client", "saga", "workflow")


def cause(error) -> list:
    return [error.cause_type, error.cause_data]


def bank(paid: list) -> Agent:
    agent = Agent("bank")

    @agent.capability("debit")
    async def debit(error: str) -> None:
        if not paid:
            raise ERRORS[error][0]()

    async def debit_through_the_client(error: str, mesh: Mesh = injected) -> None:
        await mesh.call(debit, error)

    @agent.capability("debit-in-a-group")
    async def debit_in_a_group(error: str) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(debit(error))

    async def refund() -> None:
        raise OSError("the refund failed too")

    async def fail(run: Run, way: str, error: str) -> None:
        match way:
            case "task":
                await run.call(debit, error)
            case "map":
                await run.map(debit, [{"error": error}])
            case "auction":
                await run.auction("debit", {"error": error}, bidders=[], fallback="queue", window=0.01)
            case "step":
                await run.step(debit, error)
            case "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(run.call(debit, error))
            case "group in a step":
                await run.step(debit_in_a_group, error)
            case "group in a task":
                await run.call(debit_in_a_group, error)
            case "client":
                await run.step(debit_through_the_client, error)
            case "saga":
                async with run.saga() as saga:
                    saga.undo(refund)
                    await run.call(debit, error)
            case _:
                raise ERRORS[error][0]()

    @agent.workflow("pay")
    async def pay(run: Run, way: str, error: str, depth: int = 0) -> None:
        try:
            await (run.child(pay, way, error, depth - 1) if depth else fail(run, way, error))
        except StepFailed as failed:
            run.set_status(cause=cause(failed), released=[failed.error_type, failed.data])
            failed.cause_data = "changed by the workflow"
            raise

    return agent


async def failure_of(handle) -> RunFailed:
    with pytest.raises(RunFailed) as raised:
        await handle.result(30)
    return raised.value


@pytest.mark.sharded
@pytest.mark.parametrize("error", ERRORS)
async def test_the_cause_reaches_each_parent_the_client_and_the_search(mesh, error):
    agent, expected = bank([]), ERRORS[error][1]
    runs = {way: await mesh.start("pay", way=way, error=error, depth=2) for way in WAYS}
    await run_until_idle(mesh, agent, replay_every_step=True)
    for way, run in runs.items():
        failure, status = await failure_of(run), await run.status()
        assert (way, status["cause"], cause(failure)) == (way, expected, expected)
        assert [failure.error_type, *status["released"]] == ["StepFailed", "StepFailed", None]
        assert_replays(agent, await run.history())
    found = await mesh.runs(error_type=expected[0], top_level=True)
    assert {run.id for run in found} == {run.id for run in runs.values()}
    assert await mesh.runs(error_type="LookupError") == []


@pytest.mark.parametrize("way", ["task", "step"])
async def test_a_retry_clears_the_cause_and_a_fork_has_its_own(mesh, way):
    paid = []
    agent, run = bank(paid), await mesh.start("pay", way=way, error="subclass", depth=1)
    await run_until_idle(mesh, agent)
    (child,) = [found.id for found in await mesh.runs() if found.id != run.id]
    fork = await mesh.run(child).fork("debit.0")
    await run_until_idle(mesh, agent)
    assert cause(await failure_of(fork)) == ["NoFunds", DATA]
    paid.append(True)
    await run.retry()
    await run_until_idle(mesh, agent)
    assert await run.result(30) is None
    for id in (run.id, child):
        assert not {"cause_type", "cause_data"} & (await mesh.run(id).head()).fields.keys()


async def test_a_retry_keeps_the_cause_of_a_failure_that_the_workflow_handled(mesh):
    agent, outage, debits = Agent("bank"), [OSError("down")], []

    async def debit() -> None:
        debits.append(1)
        raise NoFunds("cents are missing", data=DATA)

    async def notify() -> None:
        if outage:
            raise outage.pop()

    async def declined(run: Run) -> list:
        try:
            await run.step(debit)
        except StepFailed as error:
            return cause(error)

    @agent.workflow("pay")
    async def pay(run: Run) -> list:
        handled = await declined(run)
        await run.step(len, "")
        await run.step(notify)
        return handled

    run = await mesh.start(pay)
    await run_until_idle(mesh, agent)
    assert cause(await failure_of(run)) == ["OSError", None]
    await run.retry()
    await run_until_idle(mesh, agent)
    assert (await run.result(30), debits) == (["NoFunds", DATA], [1])


@pytest.mark.parametrize(
    ("text", "expected"), [("KeyError: 'iban'", "KeyError"), ("StepFailed: ValueError: not a type", "")]
)
async def test_a_failure_without_a_stored_cause_has_only_a_type_that_its_text_proves(mesh, text, expected):
    assert error_of({"what": "failed", "of": "pay.0", "state": "failed", "error": text}).cause_type == expected
    run = await mesh.start("pay", way="workflow", error="crash")
    await run_until_idle(mesh, bank([]))
    await mesh.store.command("HDEL", mesh.keys.run(run.id), "cause_type")
    await mesh.store.command("HSET", mesh.keys.run(run.id), "error", text)
    assert cause(await failure_of(run)) == [expected, None]


async def test_a_dead_task_names_the_first_error_of_its_group(mesh):
    task = await mesh.enqueue("debit-in-a-group", error="crash")
    await run_until_idle(mesh, bank([]))
    with pytest.raises(TaskDead) as dead:
        await task.result(30)
    assert (dead.value.error_type, dead.value.cause_type) == ("ExceptionGroup", "KeyError")


async def test_a_new_failure_does_not_keep_data_that_a_retry_has_left(mesh):
    run = await mesh.start("pay", way="workflow", error="crash")
    await mesh.store.command("HSET", mesh.keys.run(run.id), "cause_data", "7")
    await run_until_idle(mesh, bank([]))
    assert cause(await failure_of(run)) == ["KeyError", None]


async def test_erase_deletes_the_data(mesh):
    for customer in ("ada", "bob"):
        error = "subclass" if customer == "ada" else "plain"
        for way in ("task", "step"):
            await mesh.start("pay", {"way": way, "error": error, "depth": 1}, headers={"customer": customer})
        await mesh.enqueue("debit", {"error": error}, headers={"customer": customer})
    await run_until_idle(mesh, bank([]))
    assert await places_with("again", mesh)
    await mesh.erase(header={"customer": "ada"})
    assert not await places_with("again", mesh)
    assert len(await mesh.runs(error_type="Reject")) == 4


async def test_a_step_that_takes_an_error_keeps_the_idempotency_key_that_release_0_6_gave_it(mesh):
    agent = Agent("bank")

    async def debit() -> None:
        raise KeyError("iban")

    async def report(error: StepFailed) -> str:
        return idempotency_key()

    @agent.workflow("pay")
    async def pay(run: Run) -> None:
        try:
            await run.step(debit)
        except StepFailed as error:
            error.detail = ""
            await run.step(report, error)

    run = await mesh.start(pay)
    await run_until_idle(mesh, agent)
    (record,) = [record for record in await run.history() if record.get("path") == "report.0"]
    assert record["args"].split()[0] == "re23U8CS5cStVfC-mPjvaR"


def test_invalid_data_is_an_error_where_the_reject_is_made():
    with pytest.raises(InvalidPayload, match="data of a Reject"):
        Reject("no", data=object())
    with pytest.raises(PayloadTooLarge, match="data of a Reject"):
        Reject("no", data="x" * 70_000)


async def test_an_attribute_called_data_of_an_existing_subclass_stays_private(mesh):
    class Invalid(Reject):
        def __init__(self, data: str) -> None:
            self.data = data
            super().__init__("invalid")

    agent = Agent("bank")

    @agent.workflow("pay")
    async def pay(run: Run) -> None:
        raise Invalid("card 4111")

    run = await mesh.start(pay)
    await run_until_idle(mesh, agent)
    assert (Invalid("card 4111").data, cause(await failure_of(run))) == ("card 4111", ["Invalid", None])


async def test_the_error_keeps_its_cause_in_a_copy(mesh):
    run = await mesh.start("pay", way="task", error="subclass")
    await run_until_idle(mesh, bank([]))
    assert cause(copy.copy(await failure_of(run))) == ["NoFunds", DATA]


async def test_an_auctioned_task_that_dies_without_a_traceback_is_not_a_rejection(mesh):
    agent = Agent("bank")

    @agent.capability("debit")
    async def debit():
        return object()

    @agent.workflow("pay")
    async def pay(run: Run, way: str) -> None:
        await (run.call("debit") if way == "task" else run.auction("debit", bidders=[], fallback="queue", window=0.01))

    called, auctioned = [await mesh.start(pay, way) for way in ("task", "auction")]
    await run_until_idle(mesh, agent)
    assert cause(await failure_of(auctioned)) == cause(await failure_of(called)) != ["Reject", None]
    # A gateway shows this field to its caller.
    assert not [record for record in await auctioned.history() if "rejected" in record]


def test_a_crashed_auction_task_in_a_journal_of_release_0_6_is_not_a_rejection():
    record = {"what": "failed", "of": "debit.0", "state": "failed", "error": "KeyError: 'iban'", "attempts": 1}
    assert error_of({**record, "detail": "Traceback ..."}).cause_type == "KeyError"
    assert error_of({**record, "detail": ""}).cause_type == "Reject"


async def test_a_search_of_the_archive_finds_a_run_by_its_cause(url, namespace, tmp_path, monkeypatch):
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", tmp_path.as_uri())
    async with Mesh.connect(url, namespace=namespace) as mesh:
        for error in ERRORS:
            await mesh.start("pay", {"way": "task", "error": error, "depth": 1}, id=error)
        await run_until_idle(mesh, bank([]))
        for error in ERRORS:
            await move_to_archive(mesh, error)
        failed = Query.of("run", FIELDS, ["failed"], *[None] * 6)
        for error, (_, (kind, _)) in ERRORS.items():
            conditions = RunConditions.of(None, None, kind, False)
            found = search_archive(mesh.store.external, failed.narrowed(conditions), pytest.fail)
            assert [run.head.id async for run in found] == [error]
