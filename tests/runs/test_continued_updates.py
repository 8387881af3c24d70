"""An update that a retry or fork continues takes effect once, and its ID leads to its handler's answer."""

import asyncio
from dataclasses import dataclass

import pytest

from streammesh import Agent, Reject, Run, idempotency_key
from streammesh.errors import PayloadConflict, RunFailed, UpdateFailed
from streammesh.testing import run_until_idle, working
from tests.support.eventually import eventually
from tests.support.library import reaches, waits_for

pytestmark = pytest.mark.parametrize("mesh", [4], ids=["four-shards"], indirect=True)


class NoFunds(Reject):
    pass


@dataclass
class Payment:
    to: str
    cents: int


class Bank:
    """``wallet`` declares its handler ``late``, after a call that fails while the bank is broken, or before it."""

    def __init__(self):
        self.agent, self.charges, self.broken = Agent("bank", gossip=False), set(), True
        agent = self.agent

        @agent.capability("sync", retries=0)
        async def sync() -> None:
            if self.broken:
                raise OSError("down")

        @agent.capability("charge")
        async def charge() -> None:
            self.charges.add(idempotency_key())

        @agent.workflow("owner")
        async def owner(run: Run) -> int:
            return await run.child("wallet", id="wallet")

        @agent.workflow("wallet")
        async def wallet(run: Run, late: bool = False, waits: bool = False, again: bool = False) -> int:
            paid = []

            async def pay(payment: Payment) -> int:
                if payment.cents > 100:
                    raise NoFunds("Sorry: too much", data={"most": 100})
                await run.call(charge)
                if payment.to == "stranger":
                    await run.signal("approved")
                paid.append(payment.cents)
                return sum(paid)

            if not late:
                run.update("pay")(pay)
            await run.signal("sync")
            try:
                await run.call(sync)
            finally:
                if waits:
                    await run.signal("cleaned")
            if again:
                run.continue_as_new(late=True)
            run.update("pay")(pay)
            await run.signal("close")
            return sum(paid)


def pay(run, id="p", to="stranger", cents=50):
    return asyncio.create_task(run.update("pay", payment=Payment(to, cents), id=id, timeout=60))


async def is_open(mesh, run, id="p"):
    await eventually(lambda: mesh.store.command("HEXISTS", mesh.keys.run(run.id), f"update {id}"))


async def fail_during_update(mesh, bank, run):
    first = pay(run)
    await is_open(mesh, run)
    await run_until_idle(mesh, bank.agent)
    await run.signal("sync")
    await run_until_idle(mesh, bank.agent)
    with pytest.raises(UpdateFailed, match="ended without an answer"):
        await first
    bank.broken = False


@pytest.mark.parametrize("expired", [False, True], ids=["remembered", "expired"])
@pytest.mark.parametrize("kind", ["running", "unread", "child", "carried"])
async def test_a_resent_id_joins_the_update_that_a_retry_continues(mesh, kind, expired):
    bank = Bank()
    if kind == "child":
        root, run = await mesh.start("owner", id="o"), mesh.run("o:wallet")
        await run_until_idle(mesh, bank.agent)
    else:
        root = run = await mesh.start("wallet", late=kind != "running", again=kind == "carried")
    await fail_during_update(mesh, bank, run)
    if expired:
        assert await mesh.store.command("DEL", mesh.keys.update(run.id, "p"))
    await root.retry()
    with pytest.raises(PayloadConflict):
        await pay(run, cents=51)
    await run_until_idle(mesh, bank.agent, replay_every_step=True)
    again = pay(run)
    for name in ("sync", "approved", "approved"):
        await run.signal(name)
    async with working(mesh, bank.agent, replay_every_step=True):
        assert await again == await pay(run) == 50
        await run.signal("close")
        assert (await root.result(60), len(bank.charges)) == (50, 1)


async def test_a_resent_id_gets_the_success_of_a_step_that_the_retry_has_repeated(mesh):
    bank = Bank()

    @bank.agent.workflow("tab")
    async def tab(run: Run) -> None:
        @run.update("tip")
        async def tip(cents: int) -> int:
            if cents > 100:
                raise NoFunds("too much")
            await run.signal("approved")
            await run.call("sync")
            return cents

        try:
            await run.call("sync")
        finally:
            await run.signal("cleaned")
        await run.signal("close")

    run = await mesh.start("tab")
    async with working(mesh, bank.agent):
        await waits_for(run, "cleaned", "update tip")
        await run.signal("approved")
        for cents in (50, 500):
            with pytest.raises(UpdateFailed):
                await run.update("tip", cents=cents, id=f"tip-{cents}")
        await run.signal("cleaned")
        await reaches(run, "failed")
        bank.broken = False
        await run.retry()
        assert await run.update("tip", cents=50, id="tip-50") == 50
        with pytest.raises(UpdateFailed, match="too much"):
            await run.update("tip", cents=500, id="tip-500")
        await run.signal("close")
        await run.result(60)


async def test_updates_that_were_answered_after_the_failed_step_keep_their_answers(mesh):
    bank, run = Bank(), await mesh.start("wallet", waits=True)
    await run.signal("sync")
    async with working(mesh, bank.agent):
        await waits_for(run, "cleaned", "update pay")
        assert [await pay(run, id, "friend") for id in "ab"] == [50, 100]
        await run.signal("cleaned")
        await reaches(run, "failed")
        bank.broken = False
        await run.retry()
        await waits_for(run, "close", "update pay")
        assert [await pay(run, id, "friend") for id in "ab"] == [50, 100]
        await run.signal("close")
        assert (await run.result(60), len(bank.charges)) == (100, 2)


async def test_a_fork_answers_its_inherited_ids_without_repeating_them(mesh):
    bank, run = Bank(), await mesh.start("wallet")
    async with working(mesh, bank.agent):
        assert await pay(run, "accepted", "friend") == 50
        await run.update("pay", payment=Payment("friend", 1))
        with pytest.raises(UpdateFailed):
            await pay(run, "rejected", cents=500)
    await fail_during_update(mesh, bank, run)
    fork = await run.fork(from_step="sync.0")
    fields = (await fork.head()).fields
    assert {name for name in fields if name.startswith("update ")} == {"update accepted", "update rejected", "update p"}
    again = pay(fork)
    async with working(mesh, bank.agent, replay_every_step=True):
        assert await pay(fork, "accepted", "friend") == 50
        with pytest.raises(UpdateFailed, match="too much"):
            await pay(fork, "rejected", cents=500)
        await fork.signal("approved")
        assert await again == 101
        await fork.signal("close")
        assert (await fork.result(60), len(bank.charges)) == (101, 3)


async def test_a_fork_carries_an_unread_update_over_continue_as_new(mesh):
    bank, run = Bank(), await mesh.start("wallet", late=True, again=True)
    await fail_during_update(mesh, bank, run)
    fork = await run.fork(from_step="sync.0")
    await run_until_idle(mesh, bank.agent)
    again = pay(fork)
    for name in ("sync", "approved", "approved"):
        await fork.signal(name)
    async with working(mesh, bank.agent):
        assert await again == 50
        await fork.signal("close")
        assert (await fork.result(60), len(bank.charges)) == (50, 1)


async def test_a_failed_update_has_the_error_of_a_task(mesh):
    agent = Agent("bank", gossip=False)
    errors = {
        "plain": Reject("Sorry: locked", data=[1]),
        "subclass": NoFunds("Sorry: empty", data={"cents": 7}),
        "bug": KeyError("cents"),
    }

    @agent.capability("debit")
    async def debit() -> None:
        raise errors["subclass"]

    @agent.workflow("wallet")
    async def wallet(run: Run) -> None:
        @run.update("pay")
        async def pay(how: str) -> None:
            if how in errors:
                raise errors[how]
            await run.call(debit)

        await run.signal("close")

    @agent.workflow("client")
    async def client(run: Run) -> None:
        await run.step(send)

    async def send() -> None:
        await mesh.run("w").update("pay", how="subclass")

    async with working(mesh, agent):
        run, found = await mesh.start("wallet", id="w"), {}
        for how in (*errors, "task") * 2:
            with pytest.raises(UpdateFailed) as caught:
                await run.update("pay", how=how, id=how)
            error = caught.value
            facts = error.id, str(error), error.error_type, error.cause_type, error.cause_data
            assert found.setdefault(how, facts) == facts
        with pytest.raises(RunFailed) as failed:
            await (await mesh.start("client")).result(60)
        await run.terminate()
    assert (failed.value.cause_type, failed.value.cause_data) == ("NoFunds", {"cents": 7})
    assert found == {
        "plain": ("w", "Sorry: locked", "", "Reject", [1]),
        "subclass": ("w", "Sorry: empty", "NoFunds", "NoFunds", {"cents": 7}),
        "bug": ("w", "KeyError: 'cents'", "KeyError", "KeyError", None),
        "task": ("w", "StepFailed: Sorry: empty", "StepFailed", "NoFunds", {"cents": 7}),
    }
