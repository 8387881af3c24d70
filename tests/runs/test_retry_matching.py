"""A retry gives an earlier result only to the same call, and stops if it cannot tell."""

from __future__ import annotations

import asyncio
import itertools
import threading
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from uuid import UUID, uuid4

import pytest

from streammesh import Run
from streammesh.errors import RunConflict, StepFailed
from streammesh.inspection.runs.run_history import RunHistory
from tests.runs.retry_bank import Bank, Payee, each, ended
from tests.support.eventually import eventually

pytestmark = pytest.mark.sharded

RECEIPTS = [f"receipt for {name}" for name in "abc"]


async def assert_stopped(run, head, reason):
    assert head.state == "stuck"
    assert reason in head.fields["error"]
    assert "streammesh run fork r" in head.fields["error"]
    await run.terminate()


@pytest.mark.parametrize("once", [False, True], ids=["ordinary", "at most once"])
async def test_retried_loop_reuses_each_successful_result_without_calling_again(mesh, serve, once):
    bank = Bank("a")

    async def flow(run: Run):
        async def process(name):
            await run.step(bank.verify, Payee(name))
            return await run.step(bank.pay, Payee(name), at_most_once=once)

        return await each("abc", process)

    run = await bank.fail(mesh, serve, flow)
    await bank.retry(run)
    assert (await run.result(), bank.effects) == (RECEIPTS, ["b", "c", "a"])


async def test_retry_keeps_the_id_of_a_task_whose_position_in_a_loop_has_changed(mesh, serve):
    bank = Bank("verify a", "c")

    async def flow(run: Run):
        async def process(name):
            await run.call("verify", name=f"verify {name}")
            return await run.call("charge", name=name)

        return await each("abc", process)

    run = await bank.fail(mesh, serve, flow)
    await bank.retry(run)
    assert (await run.result(), bank.effects) == (RECEIPTS, ["b", "a", "c"])
    (a,), (b,), (c, c_again) = (bank.ids[name] for name in "abc")
    assert a != b != c == c_again != a
    steps = (await RunHistory(mesh.store, mesh.keys).read("r")).steps
    assert [step.id for step in steps if step.name == "charge"] == [a, b, c]


async def test_retry_does_not_reuse_a_step_result_from_the_except_block_for_the_success_path(mesh, serve):
    bank = Bank("a")

    async def flow(run: Run):
        try:
            await run.call("verify", name="a")
        except StepFailed:
            await run.step(bank.pay, Payee("failed"), run.now())
            raise
        await run.step(bank.pay, Payee("done"), run.now())

    await bank.retry(await bank.fail(mesh, serve, flow))
    assert bank.effects == ["failed", "done"]


async def test_retry_does_not_mix_up_equal_calls_on_different_objects(mesh, serve):
    bank, app = Bank("a"), SimpleNamespace(rejected=Bank(), accepted=Bank())

    async def flow(run: Run):
        try:
            await run.call("verify", name="a")
        except StepFailed:
            await run.step(app.rejected.pay, Payee("a"))
            raise
        await run.step(app.accepted.pay, Payee("a"))

    await bank.retry(await bank.fail(mesh, serve, flow))
    assert (app.rejected.effects, app.accepted.effects) == (["a"], ["a"])


async def test_retry_does_not_mix_up_equal_payloads_with_different_headers(mesh, serve):
    bank = Bank("a")

    async def flow(run: Run):
        async def process(name):
            await run.call("verify", name=name)
            await run.call("charge", {"name": "fee"}, headers={"tenant": name})

        await each("ab", process)

    run = await bank.fail(mesh, serve, flow)
    await bank.retry(run)
    steps = (await RunHistory(mesh.store, mesh.keys).read("r")).steps
    assert [step.id for step in steps if step.name == "charge"] == bank.ids["fee"][::-1]


@pytest.mark.parametrize("step", ["client from a table", "library step without a key"])
async def test_retry_is_rejected_if_a_step_that_succeeded_after_the_failure_has_incomparable_arguments(
    mesh, serve, step
):
    bank = Bank("a")
    clients = {name: SimpleNamespace(lock=threading.Lock()) for name in "ab"}

    async def flow(run: Run):
        async def process(name):
            await run.call("verify", name=name)
            if step == "client from a table":
                await run.step(bank.pay, Payee("fee"), clients[name])
            else:
                await run.library_step("pay", partial(bank.pay, Payee(name)))

        await each("ab", process)

    run = await bank.fail(mesh, serve, flow)
    before = await run.history()
    with pytest.raises(RunConflict, match=r"step pay\.0 succeeded after .* run fork r --from verify\.0 -N \S+$"):
        await run.retry()
    assert await run.history() == before


@pytest.mark.parametrize("source", ["now", "uuid", "random"])
async def test_retry_does_not_repeat_a_step_whose_arguments_depend_on_time_or_randomness(mesh, serve, source):
    bank = Bank("a")

    async def flow(run: Run):
        async def process(name):
            await run.call("verify", name=name)
            return await run.step(bank.pay, Payee(name), getattr(run, source)())

        await each("abc", process)

    run = await bank.fail(mesh, serve, flow)
    await assert_stopped(run, await bank.retry(run), f"run.{source}()")
    assert bank.effects == ["b", "c"]


@pytest.mark.parametrize("concurrent", [False, True], ids=["loop", "gather"])
async def test_retry_keeps_the_uuid_that_each_loop_item_generated_before_its_first_step(mesh, serve, concurrent):
    bank = Bank("a", "b")

    async def flow(run: Run):
        async def process(name):
            key = run.uuid()
            await run.call("verify", name=name)
            return await run.step(bank.pay, Payee(name), key)

        tasks = {name: asyncio.ensure_future(process(name)) for name in "abc" if concurrent}
        return await each("abc", tasks.get if concurrent else process)

    run = await bank.fail(mesh, serve, flow)
    await bank.retry(run)
    assert (await run.result(), sorted(bank.effects)) == (RECEIPTS, ["a", "b", "c"])


@pytest.mark.parametrize("names", ["ab", "abc"])
async def test_retry_stops_instead_of_giving_one_loop_item_the_task_result_of_another_item(mesh, serve, names):
    bank, numbers = Bank("a"), itertools.count()

    @bank.agent.capability("next_number")
    async def next_number() -> int:
        return next(numbers)

    async def flow(run: Run):
        async def process(name):
            await run.call("verify", name=name)
            await run.step(bank.pay, Payee(name), await run.call("next_number"))

        await each(names, process)

    run = await bank.fail(mesh, serve, flow)
    await assert_stopped(run, await bank.retry(run), "a result of 'next_number'")
    assert bank.effects == list(names[1:])


@pytest.mark.parametrize("wait", ["signal", "ask"])
async def test_retry_does_not_apply_an_approval_to_a_different_item(mesh, serve, wait):
    bank = Bank("a")

    @bank.agent.workflow("flow")
    async def flow(run: Run):
        async def process(name):
            await run.call("verify", name=name)
            await (run.signal("approved") if wait == "signal" else run.ask("Pay?"))
            await run.step(bank.pay, Payee(name))

        await each("abc", process)

    async def approve(name):
        if wait == "signal":
            await run.signal("approved")
        else:
            await mesh.inbox.answer((await eventually(mesh.inbox.questions))[0].id, "yes")
        await eventually(lambda: name in bank.effects)

    await serve(bank.agent)
    run = await mesh.start("flow", id="r")
    await approve("b")
    await approve("c")
    await ended(run)
    await assert_stopped(run, await bank.retry(run), "'approved'" if wait == "signal" else "'Pay?'")
    assert bank.effects == ["b", "c"]


async def test_retry_stops_instead_of_repeating_an_at_most_once_step_whose_argument_changed(mesh, serve):
    bank = Bank("a")

    async def transfer(name, position):
        await bank.verify(Payee(name))
        await bank.pay(Payee(name))

    async def flow(run: Run):
        paid = []

        async def process(name):
            paid.append(await run.step(transfer, name, len(paid), at_most_once=True))

        await each("abc", process)

    run = await bank.fail(mesh, serve, flow)
    await assert_stopped(run, await bank.retry(run), "at-most-once step")
    assert bank.effects == ["b", "c", "a"]


@dataclass
class Order:
    receipts: list[str] = field(default_factory=list)


@pytest.mark.parametrize("broken", ["b", "bc"])
@pytest.mark.parametrize("kind", ["local step", "task"])
async def test_retry_stops_instead_of_repeating_a_successful_call_whose_argument_holds_earlier_results(
    mesh, serve, kind, broken
):
    bank = Bank(*broken)

    async def verify(order: Order, name: str) -> None:
        await bank.verify(Payee(name))

    async def pay(order: Order, name: str) -> str:
        return await bank.pay(Payee(name))

    bank.agent.capability("verify_line", retries=0)(verify)
    bank.agent.capability("pay_line")(pay)

    async def flow(run: Run):
        order = Order()

        async def process(name):
            if kind == "task":
                await run.call("verify_line", order=order, name=name)
                order.receipts.append(await run.call("pay_line", order=order, name=name))
            else:
                await run.step(verify, order, name)
                order.receipts.append(await run.step(pay, order, name))

        await each("abcd", process)

    run = await bank.fail(mesh, serve, flow)
    await assert_stopped(run, await bank.retry(run), "they share an identifying argument")
    assert sorted(bank.effects) == list("abcd")


async def test_retry_does_not_mix_up_items_that_happen_to_share_an_argument(mesh, serve):
    bank, lines = Bank(("a", 7)), {"a": [7, 5], "b": [5, 9]}

    async def ship(customer, quantity):
        await bank.verify(Payee((customer, quantity)))
        bank.effects.append((customer, quantity))

    async def flow(run: Run):
        async def process(customer):
            for quantity in lines[customer]:
                await run.step(ship, customer, quantity)

        await each("ab", process)

    head = await bank.retry(await bank.fail(mesh, serve, flow))
    assert (head.state, bank.effects) == ("succeeded", [("b", 5), ("b", 9), ("a", 7), ("a", 5)])


@pytest.mark.parametrize("names", ["ab", "abcd"])
async def test_retry_gives_each_concurrent_item_its_own_result_of_an_identical_call(mesh, serve, names):
    bank, numbers = Bank("a"), itertools.count()

    @bank.agent.capability("next_number")
    async def next_number() -> int:
        return next(numbers)

    async def flow(run: Run):
        turn = asyncio.Lock()

        async def process(name):
            async with turn:
                await run.call("verify", name=name)
                await run.step(bank.pay, Payee(f"{name}{await run.call('next_number')}"))

        await each(names, {name: asyncio.ensure_future(process(name)) for name in names}.get)

    head = await bank.retry(await bank.fail(mesh, serve, flow))
    assert (head.state, bank.effects) == ("succeeded", [f"{name}{n}" for n, name in enumerate(f"{names[1:]}a")])


async def test_retry_reuses_results_even_if_a_different_asyncio_task_processes_the_item(mesh, serve):
    bank, names = Bank("1", "4"), [str(number) for number in range(12)]

    async def flow(run: Run):
        queue, errors = iter(names), []

        async def worker():
            for name in queue:
                try:
                    await run.call("verify", name=name)
                    await run.call("charge", name=name)
                except StepFailed as error:
                    errors.append(error)

        await asyncio.gather(worker(), worker(), worker())
        if errors:
            raise ExceptionGroup("some items failed", errors)

    head = await bank.retry(await bank.fail(mesh, serve, flow))
    assert (head.state, sorted(bank.effects, key=int)) == ("succeeded", names)


@pytest.mark.parametrize("argument", ["client from a table", "time"])
async def test_retry_does_not_repeat_the_fallback_step_of_a_later_item(mesh, serve, argument):
    bank, clients = Bank("a"), {name: SimpleNamespace(lock=threading.Lock()) for name in "ab"}

    async def flow(run: Run):
        async def process(name):
            await run.call("verify", name=name)
            try:
                await run.call("charge", name=name, currency="unknown")
            except StepFailed:
                await run.step(bank.pay, Payee(name), run.now() if argument == "time" else clients[name])

        await each("ab", process)

    run = await bank.fail(mesh, serve, flow)
    if argument == "time":
        await assert_stopped(run, await bank.retry(run), "run.now()")
    else:
        with pytest.raises(RunConflict, match="cannot be compared"):
            await run.retry()
    assert bank.effects == ["b"]


async def test_retry_reruns_a_successful_call_whose_argument_depends_on_the_retried_steps(mesh, serve):
    bank = Bank("a")

    async def flow(run: Run):
        results = await asyncio.gather(*(run.call("charge", name=name) for name in "ab"), return_exceptions=True)
        errors = [result for result in results if isinstance(result, Exception)]
        await run.call("charge", name=f"{len(errors)} errors")
        if errors:
            raise ExceptionGroup("some items failed", errors)

    await bank.retry(await bank.fail(mesh, serve, flow))
    assert bank.effects == ["b", "1 errors", "a", "0 errors"]


@dataclass
class Invoice:
    name: str
    id: UUID = field(default_factory=uuid4)


async def test_retry_keeps_the_default_factory_values_in_a_reused_step_result(mesh, serve):
    bank = Bank("a")

    async def draft(name: str) -> Invoice:
        await bank.verify(Payee(name))
        return {"name": name}

    async def flow(run: Run):
        async def process(name):
            invoice = await run.step(draft, name)
            await run.call("charge", name=name, note=str(invoice.id))

        await each("ab", process)

    head = await bank.retry(await bank.fail(mesh, serve, flow))
    assert (head.state, bank.effects) == ("succeeded", ["b", "a"])


async def test_retry_reruns_timed_out_calls_whose_errors_the_workflow_collected(mesh, serve):
    bank, hangs = Bank(), {"a", "b"}

    async def slow(name):
        if name in hangs:
            await asyncio.Event().wait()
        return await bank.pay(Payee(name))

    async def flow(run: Run):
        return await each("abc", lambda name: asyncio.wait_for(run.step(slow, name), 0.01 if name in hangs else 60))

    run = await bank.fail(mesh, serve, flow)
    hangs.clear()
    await bank.retry(run)
    assert (await run.result(), bank.effects) == (RECEIPTS, ["c", "a", "b"])


async def test_retry_is_rejected_if_the_workflow_caught_a_timeout_after_the_failed_step(mesh, serve):
    bank = Bank("a")

    async def flow(run: Run):
        async def process(name):
            await run.call("verify", name=name)
            try:
                await asyncio.wait_for(run.call("primary", name=name), 0.01)
            except TimeoutError:
                await run.call("charge", name=name)

        await each("ab", process)

    run = await bank.fail(mesh, serve, flow)
    with pytest.raises(RunConflict, match="handled the timeout"):
        await run.retry()


async def test_retry_does_not_repeat_a_thread_step_that_finished_after_the_failure(mesh, serve):
    bank, started, failing = Bank("a"), threading.Event(), threading.Event()

    def pay(name):
        started.set()
        assert failing.wait(30)
        bank.effects.append(name)

    async def verify():
        await eventually(started.is_set)
        await bank.verify(Payee("a"))

    async def flow(run: Run):
        try:
            await asyncio.gather(run.step(pay, "b"), run.step(verify))
        finally:
            failing.set()

    head = await bank.retry(await bank.fail(mesh, serve, flow))
    assert (head.state, bank.effects) == ("succeeded", ["b"])


PAYROLL = """
import os, signal
from dataclasses import dataclass
from streammesh import Agent, Run, TaskContext
from streammesh.errors import StepFailed
from redis import Redis, RedisCluster

agent = Agent("payroll")
client = (RedisCluster if "+cluster" in URL else Redis).from_url(URL.replace("+cluster", "").partition(",")[0])

@dataclass
class Payee:
    number: int

def verify(payee):
    if payee.number % 10 == 3:
        if not client.exists(f"{SPACE}-fixed"):
            raise ConnectionError("the bank is down")
        if client.sadd(f"{SPACE}-killed-at", payee.number):
            os.kill(os.getpid(), signal.SIGKILL)

def pay(payee):
    client.rpush(f"{SPACE}-paid", payee.number)
    return payee.number

@agent.workflow("payroll")
async def payroll(run: Run):
    receipts, errors = [], []
    for number in range(20):
        try:
            await run.step(verify, Payee(number))
            receipts.append(await run.step(pay, Payee(number), at_most_once=True))
        except StepFailed as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("some payments failed", errors)
    return receipts

agent.run(URL, namespace=SPACE)
"""


@pytest.mark.full
@pytest.mark.leaves_work
async def test_retried_run_pays_each_item_once_even_if_its_agent_is_killed_twice(mesh, redis, namespace, script):
    agent = script(PAYROLL)
    run = await mesh.start("payroll")
    assert (await ended(run)).state == "failed"
    await redis.set(f"{namespace}-fixed", 1)
    await run.retry()
    for _ in range(2):
        await eventually(agent.poll)
        agent = script(PAYROLL)
    assert await run.result(60) == list(range(20))
    assert sorted(map(int, await redis.lrange(f"{namespace}-paid", 0, -1))) == list(range(20))
    await redis.delete(*(f"{namespace}-{name}" for name in ("paid", "fixed", "killed-at")))
