"""A release can remove a `run.patched` guard and rename a step while runs are open."""

from __future__ import annotations

import asyncio
from functools import lru_cache, partial
from itertools import product

import pytest

from streammesh import Agent, Run, idempotency_key, step_name
from streammesh.errors import ConfigError, NonDeterminism
from streammesh.runs.release_check import ReleaseCheck, read_run
from streammesh.runs.replay import replay
from streammesh.runs.workflow import Workflow
from streammesh.testing import run_until_idle
from tests.runs.retry_bank import Payee, ended
from tests.support.eventually import eventually
from tests.support.library import reaches


def check_fraud() -> None: ...


async def original(run: Run) -> str:
    await run.signal("confirmed")
    await run.signal("paid")
    return "unchecked"


async def guarded(run: Run) -> str:
    if checked := run.patched("fraud-check"):
        await run.step(check_fraud)
    await run.signal("confirmed")
    await run.signal("paid")
    return "checked" if checked else "unchecked"


async def cleaned(run: Run) -> str:
    await run.step(check_fraud)
    await run.signal("confirmed")
    await run.signal("paid")
    return "checked"


def release(function, name="signup") -> Agent:
    agent = Agent(name)
    agent.workflow("signup")(function)
    return agent


@pytest.mark.parametrize("woken", [False, True])
async def test_without_the_guard_a_run_of_the_new_branch_continues_and_one_of_the_old_branch_stops(mesh, woken):
    old = await mesh.start("signup", id="old")
    await run_until_idle(mesh, release(original))
    new = await mesh.start("signup", id="new")
    if woken:
        await old.signal("other")
    await run_until_idle(mesh, release(guarded))

    check = ReleaseCheck(release(cleaned).workflows, prefixes=True)
    assert check.verdict(await read_run(mesh.journal, "new")).mismatches == {}
    assert check.verdict(await read_run(mesh.journal, "old")).mismatches
    for name in ("confirmed", "paid"):
        for run in (old, new):
            await run.signal(name)
        await run_until_idle(mesh, release(cleaned))
    assert await new.result(30) == "checked"
    assert (await old.head()).state == "stuck"
    assert check.verdict(await read_run(mesh.journal, "new")).mismatches == {}


def without_own_commands(is_new, difference: str, step_before: bool, step_after: bool) -> Agent:
    """A release whose branches leave the same journal."""

    async def flow(run: Run) -> int:
        if step_before:
            await run.step(check_fraud)
        new = is_new(run)
        if step_after:
            await run.step(check_fraud)
        await run.signal("settled" if new and difference == "signal" else "paid")
        return 2 if new else 1

    return release(flow)


def asserted(run: Run) -> bool:
    assert run.patched("price")
    return True


@pytest.mark.parametrize("woken", [False, True])
@pytest.mark.parametrize("shape", [*product(["value", "signal"], [False, True], [False, True])], ids=str)
async def test_an_asserted_patch_stops_an_old_run_even_if_both_branches_issue_the_same_commands(mesh, shape, woken):
    def code(is_new) -> Agent:
        return without_own_commands(is_new, *shape)

    old = await mesh.start("signup", id="old")
    await run_until_idle(mesh, code(lambda run: False))
    new, last = await mesh.start("signup", id="new"), await mesh.start("signup")
    if woken:
        await old.signal("other")
    await run_until_idle(mesh, code(lambda run: run.patched("price")))

    check = ReleaseCheck(code(asserted).workflows)
    assert check.verdict(await read_run(mesh.journal, "new")).mismatches == {}
    assert check.verdict(await read_run(mesh.journal, "old")).mismatches
    for run, name in product((old, new), ("paid", "settled")):
        await run.signal(name)
    await run_until_idle(mesh, code(asserted))
    assert (await new.result(30), (await old.head()).state) == (2, "stuck")

    await old.resume()
    await run_until_idle(mesh, code(lambda run: run.patched("price")))
    for name in ("paid", "settled"):
        await last.signal(name)
    await run_until_idle(mesh, code(lambda run: True))
    assert (await old.result(30), await last.result(30)) == (1, 2)


async def test_code_from_before_the_patch_leaves_a_patched_run_to_agents_with_the_guard(mesh, serve):
    def price(patched: bool):
        async def before(run: Run) -> int:
            await run.signal("paid")
            return 1

        async def after(run: Run) -> int:
            amount = 2 if run.patched("price") else 1
            await run.signal("paid")
            return amount

        return after if patched else before

    runs = [await mesh.start("signup") for _ in range(3)]
    await run_until_idle(mesh, release(price(True)))
    old, new = release(price(False), "old"), release(price(True), "new")
    busy, free = asyncio.Event(), asyncio.Event()

    async def hold(run: Run) -> None:
        async def wait() -> None:
            busy.set()
            await free.wait()

        await run.library_step("wait", wait)

    for agent in (old, new):
        agent.workflow("hold")(hold)
    # A draining agent is live but claims nothing, so the old agent gets every run.
    await serve(new)
    await mesh.start("hold")
    await eventually(busy.is_set)
    new.stop()
    await eventually(partial(is_draining, mesh))
    await serve(old)
    try:
        for run in runs:
            await run.signal("paid")
            await eventually(partial(was_handed_over, run))
        await serve(release(price(True), "newer"))
        assert [await run.result(30) for run in runs] == [2, 2, 2]
    finally:
        free.set()


async def is_draining(mesh) -> bool:
    return (await mesh.agents())[0].state == "draining"


async def was_handed_over(run) -> bool:
    head = await run.head()
    assert not head.state.final
    return "misfits" in head.fields


@pytest.mark.parametrize("mark", ["keeps-signals", "accepted update add 1", "streammesh-llm", "fraud-check"])
def test_only_the_new_branch_of_a_users_patch_may_be_skipped(mark):
    start = {"what": "start", "workflow": "signup", "version": 1, "typed": True, "input": {}}
    path = f"unpatched/{mark}" if mark == "fraud-check" else f"patched/{mark}"
    with pytest.raises(NonDeterminism, match="did not reach it"):
        replay(
            Workflow.make("signup", 1, original), [start, {"what": "patched", "path": path, "name": mark, "after": 0}]
        )


keys: list[str] = []


def open_invoice(payee, name=""):
    keys.append(idempotency_key())
    raise OSError


@step_name("open_invoice")
def create_invoice(payee, name=""):
    keys.append(idempotency_key())
    return name


class Books:
    def open_invoice(self, payee, name=""):
        return open_invoice(payee, name)

    @step_name("open_invoice")
    def create_invoice(self, payee, name=""):
        return create_invoice(payee, name)


def nested():
    async def open_invoice(payee, name=""):
        return Books().open_invoice(payee, name)

    @step_name("open_invoice")
    async def create_invoice(payee, name=""):
        return Books().create_invoice(payee, name)

    return open_invoice, create_invoice


CALLS = {
    "scalars": lambda run, new: run.step(create_invoice if new else open_invoice, "ada"),
    "object": lambda run, new: run.step(create_invoice if new else open_invoice, Payee("ada"), name="n"),
    "partial": lambda run, new: run.step(partial(create_invoice if new else open_invoice, "ada")),
    "method": lambda run, new: run.step(Books().create_invoice if new else Books().open_invoice, "ada"),
    "nested": lambda run, new: run.step(nested()[new], "ada"),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
async def test_a_renamed_step_keeps_its_record_and_its_idempotency_key(mesh, call):
    def code(new: bool):
        async def flow(run: Run):
            return await call(run, new)

        return release(flow)

    keys.clear()
    before, after = await mesh.start("signup"), await mesh.start("signup", id="after")
    await after.pause()
    await run_until_idle(mesh, code(False))
    assert ReleaseCheck(code(True).workflows).verdict(await read_run(mesh.journal, before.id)).mismatches == {}
    (old,) = [record for record in await before.history() if record["what"] == "step"]
    await before.retry()
    await run_until_idle(mesh, code(True))
    assert ((await ended(before)).state, len(keys), len(set(keys))) == ("succeeded", 2, 1)

    await after.resume()
    await run_until_idle(mesh, code(True))
    await reaches(after, "succeeded")
    (new,) = [record for record in await after.history() if record["what"] == "step"]
    assert [new.get(name) for name in ("path", "args", "uses")] == [old.get(name) for name in ("path", "args", "uses")]
    assert new["result"] == ("n" if call is CALLS["object"] else "")


def test_step_name_renames_through_other_decorators_and_rejects_what_it_cannot_rename():
    cached = step_name("former")(lru_cache(lambda: None))
    assert (cached.__name__, cached.__wrapped__.__name__) == ("former", "former")
    for name in (check_fraud, "", "open-invoice"):
        with pytest.raises(ConfigError, match="former name"):
            step_name(name)
    for function in (Books, Books().open_invoice, partial(check_fraud), len, None):
        with pytest.raises(ConfigError, match="needs a function"):
            step_name("former")(function)
