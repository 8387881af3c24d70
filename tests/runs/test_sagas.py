"""Sagas: which compensations run and in which order, under failures, cancellations and timeouts."""

from __future__ import annotations

import asyncio
import operator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, Reject, Run, TaskContext
from streammesh.errors import ConfigError, InvalidPayload, RunCancelled, RunFailed
from streammesh.testing import run_until_idle
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

Steps = list[Any]


def shop(undone: Steps, held: asyncio.Event | None = None) -> Agent:
    """An agent with the capability ``refund``, which notes what it refunds and fails for 2; the first one waits for
    ``held``.
    """
    agent = Agent("shop")

    @agent.capability("refund")
    async def refund(payment: int) -> int:
        if held is not None and not undone:
            await held.wait()
        undone.append(payment)
        if payment == 2:
            raise OSError("cannot refund 2")
        return payment

    @agent.workflow("order")
    async def order(run: Run, payments: list[int], then: str = "fail") -> str:
        async with run.saga() as saga:
            for payment in payments:
                saga.undo("refund", payment=payment)
            if then == "fail":
                raise ValueError("the cause")
            if then == "wait":
                await run.signal("never")
            if then == "again":
                run.continue_as_new(payments=payments, then="end")
        return then

    @agent.workflow("patient")
    async def patient(run: Run) -> str:
        try:
            async with run.saga() as saga:
                saga.undo("refund", payment=1)
                raise ValueError("the cause")
        except ValueError:
            await run.signal("never")
        return "not cancelled"

    return agent


async def test_compensation_can_be_a_capability_name(mesh: Mesh, serve: Serve) -> None:
    undone: Steps = []
    await serve(shop(undone))
    with pytest.raises(RunFailed, match="ValueError: the cause"):
        await (await mesh.start("order", payments=[1, 3, 4])).result(10)
    assert undone == [4, 3, 1]


async def test_capability_handler_used_as_a_compensation_runs_as_a_task(mesh: Mesh, serve: Serve) -> None:
    """As by its name: its code does not run in the workflow. Arguments that do not fit are refused at once."""
    agent, where = Agent("bank"), []

    @agent.capability("refund")
    async def refund(ctx: TaskContext, payment: int) -> None:
        where.append((ctx.capability, payment))

    @agent.workflow("order")
    async def order(run: Run) -> str:
        async with run.saga() as saga:
            saga.undo(refund, payment=1)
            saga.undo(refund.with_options(priority="high"), 2)
            try:
                saga.undo(refund, paymnt=3)
            except InvalidPayload as error:
                raise ValueError(f"refused: {error}") from None
        return "not reached"

    await serve(agent)
    with pytest.raises(RunFailed, match="refused: the payload is missing payment and has unknown fields: paymnt"):
        await (await mesh.start("order")).result(10)
    assert where == [("refund", 2), ("refund", 1)]


async def test_failing_compensation_does_not_skip_the_others(mesh: Mesh, serve: Serve) -> None:
    undone: Steps = []
    await serve(shop(undone))
    with pytest.raises(RunFailed, match=r"ValueError: the cause; .*OSError: cannot refund 2"):
        await (await mesh.start("order", payments=[0, 1, 2, 3])).result(10)
    assert undone == [3, 2, 1, 0]


async def test_compensations_complete_despite_repeated_cancellation(mesh: Mesh, serve: Serve) -> None:
    undone: Steps = []
    held = asyncio.Event()
    await serve(shop(undone, held))
    run = await mesh.start("order", payments=[1, 3, 4, 5], then="wait")
    await reaches(run, "parked")
    for _ in range(3):
        assert await run.cancel(by="ada") == "ok"
    held.set()
    with pytest.raises(RunCancelled):
        await run.result(10)
    assert undone == [5, 4, 3, 1]


async def test_cancelling_a_run_during_compensation_takes_effect_after_the_compensation_finishes(
    mesh: Mesh, serve: Serve
) -> None:
    undone: Steps = []
    held = asyncio.Event()
    await serve(shop(undone, held))
    run = await mesh.start("patient")
    await reaches(run, "parked")
    await run.cancel(by="ada")
    held.set()
    with pytest.raises(RunCancelled, match="cancelled by ada"):
        await run.result(10)
    assert undone == [1]


async def test_redis_write_interrupted_by_a_cancellation_is_compensated(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("stock")

    @agent.workflow("reserve")
    async def reserve(run: Run) -> None:
        async def take() -> None:
            await run.signal("ordered")
            await run.redis(("INCRBY", run.key("taken"), 1))
            saga.undo(run.redis, ("INCRBY", run.key("taken"), -1))

        async def pay() -> None:
            await run.signal("refused")
            raise ValueError("no credit")

        async with run.saga() as saga, asyncio.TaskGroup() as group:
            group.create_task(take())
            group.create_task(pay())

    run = await mesh.start("reserve", signals=[("ordered", None), ("refused", None)])
    await serve(agent)
    with pytest.raises(RunFailed, match="no credit"):
        await run.result(10)
    taken = mesh.keys.user("taken", mesh.keys.shard_of(run.id))
    assert await mesh.store.command("GET", taken) == "0"
    await mesh.store.command("DEL", taken)


async def test_continue_as_new_runs_no_compensation(mesh: Mesh, serve: Serve) -> None:
    undone: Steps = []
    await serve(shop(undone))
    assert await (await mesh.start("order", payments=[1], then="again")).result(10) == "end"
    assert undone == []


@pytest.mark.parametrize("wrong", [None, 5, "not a name!", "coroutine", ("refund", {}, {})])
async def test_invalid_compensation_is_rejected_when_registered(mesh: Mesh, serve: Serve, wrong: Any) -> None:
    agent = Agent("shop")

    @agent.workflow("odd")
    async def odd(run: Run) -> str:
        async with run.saga() as saga:
            try:
                if wrong == "coroutine":
                    saga.undo(run.call("refund"))  # type: ignore[arg-type]
                elif isinstance(wrong, tuple):
                    saga.undo(*wrong)
                else:
                    saga.undo(wrong)
            except ConfigError as error:
                return str(error)
        return "taken"

    await serve(agent)
    said = await (await mesh.start("odd")).result(10)
    assert "saga.undo" in said or "not a name!" in said


async def test_failed_compensation_with_stuck_true_makes_the_run_stuck_until_an_operator_skips_it(
    mesh: Mesh, serve: Serve
) -> None:
    """An operator puts it right by hand, and says so; then the other undos go on."""
    undone: Steps = []
    agent = shop(undone)

    @agent.workflow("strict")
    async def strict(run: Run) -> None:
        async with run.saga(stuck=True) as saga:
            for payment in (1, 2, 3):
                saga.undo("refund", payment=payment)
            raise ValueError("the cause")

    await serve(agent)
    run = await mesh.start("strict", id="strict")
    await reaches(run, "stuck")
    assert undone == [3, 2]
    error = (await run.head()).fields["error"]
    assert "cannot refund 2" in error
    path = error.partition("run skip strict ")[2].split()[0]
    await run.resume()
    await reaches(run, "stuck")
    assert undone == [3, 2], "nobody has answered"
    assert await run.skip(path, by="ada") == "ok"
    await run.resume()
    with pytest.raises(RunFailed, match="ValueError: the cause"):
        await run.result(10)
    assert undone == [3, 2, 1]


@pytest.mark.parametrize("function", [False, True])
async def test_timeout_is_still_raised_when_a_compensation_fails(
    mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture, function: bool
) -> None:
    agent = Agent("shop")

    async def fails() -> None:
        raise OSError("cannot refund")

    @agent.workflow("late")
    async def late(run: Run) -> str:
        try:
            async with asyncio.timeout(0.05), run.saga() as saga:
                saga.undo(fails) if function else saga.undo(run.step, fails)
                await run.signal("never")
        except TimeoutError as error:
            # It is no cancellation of the run.
            await run.sleep(0.01)
            return repr(error.__cause__.__cause__) if error.__cause__ else ""
        return "not late"

    await serve(agent)
    said = await (await mesh.start("late")).result(10)
    assert "could not be undone as a whole" in said
    assert "cannot refund" in said
    [told] = [record for record in caplog.records if "could not be undone" in record.message]
    assert told.levelname == "ERROR"


async def test_cancelled_run_reports_its_failed_compensation(mesh: Mesh, serve: Serve) -> None:
    undone: Steps = []
    await serve(shop(undone))
    run = await mesh.start("order", payments=[1, 2, 3], then="wait")
    await reaches(run, "parked")
    await run.cancel(by="ada")
    with pytest.raises(RunCancelled, match=r"cancelled by ada; .*could not be undone.*cannot refund 2"):
        await run.result(10)
    assert undone == [3, 2, 1]


async def test_step_that_ends_after_its_saga_failed_is_compensated(mesh: Mesh, serve: Serve) -> None:
    agent, booked, ever = Agent("trips"), set[str](), set[str]()

    @agent.capability("book")
    async def book(what: str) -> None:
        if what == "flight":
            raise OSError("no seat left")
        booked.add(what)
        ever.add(what)

    @agent.capability("unbook")
    async def unbook(what: str) -> list[str]:
        booked.discard(what)
        return sorted(booked)

    @agent.workflow("trip")
    async def trip(run: Run) -> str:
        go_on = asyncio.Event()

        async def reserve(what: str) -> None:
            if what == "hotel":
                await go_on.wait()
            await run.call("book", what=what)
            saga.undo("unbook", what=what)

        try:
            async with run.saga() as saga:
                await asyncio.gather(reserve("hotel"), reserve("flight"))
        except Exception:
            go_on.set()
        await run.signal("go on")
        async with run.saga() as other:
            pass
        with pytest.raises(ConfigError, match="was called too late"):
            other.undo("unbook", what="nothing")
        return "home"

    await serve(agent)
    started = await mesh.start("trip")
    await eventually(lambda: ever and not booked)
    await started.signal("go on")
    assert await started.result(10) == "home"


async def test_continue_as_new_compensates_unfinished_sagas_in_other_asyncio_tasks(mesh: Mesh, serve: Serve) -> None:
    undone: Steps = []
    agent = shop(undone)

    @agent.workflow("leaves")
    async def leaves(run: Run, n: int = 0) -> int | None:
        async def order() -> None:
            async with run.saga() as saga:
                saga.undo("refund", payment=5)
                await run.signal("never")

        if n:
            return n
        kept = asyncio.create_task(order())
        await run.sleep(0.01)
        assert not kept.done()
        return run.continue_as_new(n=1)

    await serve(agent)
    assert await (await mesh.start("leaves")).result(10) == 1
    assert undone == [5]


@pytest.mark.parametrize("how", ["saga", "group", "wait_for"])
async def test_expired_timeout_does_not_cancel_a_later_step(mesh: Mesh, serve: Serve, how: str) -> None:
    """Before Python 3.13 asyncio cannot take back a cancellation that was not delivered yet."""
    undone: Steps = []
    agent = shop(undone)

    @agent.capability("slow")
    async def slow() -> None:
        await asyncio.sleep(0.3)

    @agent.workflow("pens")
    async def pens(run: Run) -> int:
        async def work() -> None:
            try:
                await run.sleep(60)
            finally:
                await run.call("refund", payment=2)

        async def group() -> None:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(work())

        try:
            async with asyncio.timeout(0.1 if how != "wait_for" else 60):
                if how == "saga":
                    async with run.saga() as saga:
                        saga.undo("slow")
                        raise ValueError("no pens left")
                await (group() if how == "group" else asyncio.wait_for(group(), 0.1))
        except* Exception:
            pass
        return await run.call("refund", payment=7)

    await serve(agent)
    assert await (await mesh.start("pens")).result(10) == 7


async def test_a_loop_of_sagas_can_be_cancelled(mesh: Mesh, serve: Serve) -> None:
    """Each undo puts a cancellation off until it is over, but not until the next saga is."""
    undone: Steps = []
    agent = shop(undone)

    @agent.workflow("check")
    async def check(run: Run) -> None:
        for item in range(10, 10_000):
            try:
                async with run.saga() as saga:
                    saga.undo("refund", payment=item)
                    raise ValueError("not in order")
            except ValueError:
                pass

    await serve(agent)
    run = await mesh.start("check")
    await eventually(lambda: len(undone) > 2)
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result(20)


@pytest.mark.parametrize("end", ["stops", "succeeds all the same", "waits in the queue", "is unique"])
async def test_compensations_wait_until_cancelled_calls_have_ended(mesh: Mesh, serve: Serve, end: str) -> None:
    agent, done = Agent("shop"), list[str]()
    charging = asyncio.Event()

    @agent.capability("charge")
    async def charge() -> str:
        charging.set()
        try:
            await asyncio.sleep(30)
        except asyncio.CancelledError:
            await asyncio.sleep(0.2)
            if end == "stops":
                raise
        finally:
            done.append("charged")
        return "5 EUR"

    @agent.capability("refund")
    async def refund() -> None:
        done.append("refunded")

    @agent.workflow("buy")
    async def buy(run: Run, capability: str) -> None:
        unique: dict[str, Any] = {"unique": run.id} if end == "is unique" else {}

        async def fail() -> None:
            if end != "waits in the queue":
                await run.step(charging.wait)
            raise ValueError("no pens left")

        async with run.saga() as saga:
            saga.undo("refund")
            async with asyncio.TaskGroup() as group:
                group.create_task(run.call(capability, **unique))
                group.create_task(fail())

    await serve(agent)
    run = await mesh.start("buy", capability="charge" if end != "waits in the queue" else "nobody-offers-it")
    with pytest.raises(RunFailed, match="no pens left"):
        await run.result(20)
    await eventually(lambda: end == "waits in the queue" or "charged" in done)
    assert done == (["refunded"] if end == "waits in the queue" else ["charged", "refunded"])


@pytest.mark.parametrize("way", ["cancels and raises", "map"])
async def test_compensations_wait_for_calls_that_are_cancelled_just_as_the_saga_block_fails(
    mesh: Mesh, serve: Serve, way: str
) -> None:
    """The cancelled task learns of it only when the block has failed."""
    agent, done = Agent("shop"), list[str]()
    charging = asyncio.Event()

    @agent.capability("charge")
    async def charge(late: bool = True) -> None:
        if not late:
            await charging.wait()
            raise Reject("no pens left")
        charging.set()
        try:
            await asyncio.sleep(30)
        finally:
            await asyncio.sleep(0.2)
            done.append("charged")

    @agent.capability("refund")
    async def refund() -> None:
        done.append("refunded")

    @agent.workflow("buy")
    async def buy(run: Run) -> None:
        async with run.saga() as saga:
            saga.undo("refund")
            if way == "map":
                await run.map("charge", [{}, {"late": False}])
            charge = asyncio.create_task(run.call("charge"))
            try:
                await run.step(charging.wait)
                raise ValueError("no pens left")
            except ValueError:
                charge.cancel()
                raise

    await serve(agent)
    with pytest.raises(RunFailed, match="no pens left"):
        await (await mesh.start("buy")).result(20)
    assert done == ["charged", "refunded"]


def give_back(amount: int, place: str) -> None:
    with Path(place).open("a") as file:
        file.write(f"{amount}\n")


class Bank:
    def give_back(self, amount: int, place: str) -> object:
        give_back(amount, place)
        return self

    @classmethod
    def by_class(cls, amount: int, place: str) -> None:
        give_back(amount, place)


async def awaited(amount: int, place: str) -> None:
    give_back(amount, place)


BANK = Bank()


@pytest.mark.parametrize(
    ("undo", "name"),
    [
        (lambda: give_back, "give_back"),
        (lambda: BANK.give_back, "give_back"),
        (lambda: Bank.by_class, "by_class"),
        (lambda: partial(give_back), "give_back"),
        (lambda: awaited, "awaited"),
    ],
)
async def test_module_level_compensation_function_runs_once_and_is_not_repeated_by_a_replay(
    mesh: Mesh, serve: Serve, tmp_path: Path, undo: Any, name: str
) -> None:
    """In the workflow's own code it would be done again by each replay."""
    agent, place = Agent("shop"), tmp_path / "given back"

    @agent.workflow("book")
    async def book(run: Run) -> None:
        booked = ["room"]
        async with run.saga() as saga:
            # The run is parked meanwhile, and replayed.
            saga.undo(lambda: run.sleep(1 - len(booked)))
            saga.undo(operator.delitem, booked, 0)
            saga.undo(booked.reverse)
            saga.undo(undo(), 5, place=str(place))
            raise OSError("sold out")

    await serve(agent)
    run = await mesh.start("book")
    with pytest.raises(RunFailed, match="sold out"):
        await run.result(20)
    assert place.read_text() == "5\n"
    assert [one["name"] for one in await run.history() if one["what"] in ("step", "timer")] == [name, "timer"]


async def test_back_compensates_in_reverse_and_returns_the_errors(mesh: Mesh) -> None:
    agent, released = Agent("desk"), []

    @agent.capability("release")
    async def release(seat: str) -> None:
        released.append(seat)
        if seat == "4b":
            raise ValueError("unknown seat")

    @agent.workflow("book")
    async def book(run: Run) -> list[str]:
        async with run.saga() as saga:
            saga.undo("release", seat="4a")
            saga.undo("release", seat="4b")
            return [str(error) for error in await saga.back()]

    handle = await mesh.start("book")
    await run_until_idle(mesh, agent)
    assert await handle.result(timeout=30) == ["ValueError: unknown seat"]
    assert released == ["4b", "4a"]
