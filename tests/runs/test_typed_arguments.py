"""A replay compares the fields of the dataclasses and models that a local step takes."""

import uuid
from dataclasses import dataclass, field, make_dataclass
from functools import partial

import pytest
from pydantic import AliasChoices, Field, create_model

from streammesh import Agent
from streammesh.runs.release_check import ReleaseCheck, read_run
from streammesh.testing import assert_replays, run_until_idle

MISMATCH = "with other field values than the code passes"


def pay(*args, **kwargs):
    pass


def data(*fields):
    return make_dataclass("Invoice", [("number", str), ("cents", int), *fields], namespace={"pay": pay})


def model(**fields):
    return create_model("Invoice", **{"cents": (int, ...), **(fields or {"number": (str, ...)})})


CALLS = {
    "argument": lambda run, invoice: run.step(pay, invoice),
    "keyword": lambda run, invoice: run.step(pay, "card", invoice=invoice),
    "nested": lambda run, invoice: run.step(pay, {**dict.fromkeys("abcdefgh"), "invoices": [invoice]}),
    "method": lambda run, invoice: run.step(invoice.pay),
    "partial": lambda run, invoice: run.step(partial(pay, invoice)),
    "closure": lambda run, invoice: run.step(lambda: pay(invoice)),
    "default": lambda run, invoice: run.step(lambda a, b, one=invoice: pay(one), 1, 2),
    "once": lambda run, invoice: run.step(pay, invoice, at_most_once=True),
}


def release(kind, order=list, call=CALLS["argument"]):
    agent = Agent("payouts")

    @agent.workflow("payout")
    async def payout(run):
        for number in order("CBA"):
            await call(run, kind(number=number, cents=5))
            await run.signal("booked")

    return agent


async def parked(mesh, agent, **options):
    handle = await mesh.start("payout")
    await run_until_idle(mesh, agent, **options)
    return handle


@pytest.mark.parametrize(("kind", "call"), [*((data(), call) for call in CALLS), (model(), "argument")])
async def test_the_checks_notice_a_reordered_loop(mesh, kind, call):
    old, new = release(kind, list, CALLS[call]), release(kind, sorted, CALLS[call])
    handle = await parked(mesh, old)
    stored = await read_run(mesh.journal, handle.id)
    assert ReleaseCheck(old.workflows).verdict(stored).mismatches == {}
    ((place, reason),) = ReleaseCheck(new.workflows).verdict(stored).mismatches.items()
    assert ("test_typed_arguments.py:" in place, MISMATCH in reason) == (True, True)
    with pytest.raises(pytest.fail.Exception, match=MISMATCH):
        assert_replays(new, await handle.history())


HARMLESS = {
    "new default": (data(), data(("currency", str, "EUR"))),
    "changed default": (data(("currency", str, "USD")), data(("currency", str, "EUR"))),
    "value becomes the default": (model(), model(number=(str, ...), cents=(int, 5), memo=(str, ""))),
    "generated": (data(), data(("id", uuid.UUID, field(default_factory=uuid.uuid4)))),
    "dataclass to model": (data(), model()),
    "alias": (model(), model(code=(str, Field(validation_alias="number")))),
    "alias choices": (model(), model(code=(str, Field(validation_alias=AliasChoices("code", "number"))))),
}


@pytest.mark.parametrize("change", HARMLESS)
async def test_a_harmless_change_passes(mesh, change):
    old, new = (release(kind, call=CALLS["keyword"]) for kind in HARMLESS[change])
    handle = await parked(mesh, old)
    assert_replays(new, await handle.history(), id=handle.id)


async def test_swapped_keyword_arguments_are_noticed(mesh):
    kind = data()
    old = release(kind, call=lambda run, invoice: run.step(pay, source=invoice, target=kind("X", 1)))
    new = release(kind, call=lambda run, invoice: run.step(pay, target=invoice, source=kind("X", 1)))
    handle = await parked(mesh, old)
    with pytest.raises(pytest.fail.Exception, match=MISMATCH):
        assert_replays(new, await handle.history(), id=handle.id)


async def test_the_same_values_pass_under_other_names(mesh):
    renamed = make_dataclass("Invoice", ["code", "amount"])
    handle = await parked(mesh, release(data()))
    assert_replays(release(lambda number, cents: renamed(number, cents)), await handle.history(), id=handle.id)


async def test_a_field_with_the_id_of_the_run_passes_in_a_history_and_in_a_fork(mesh):
    kind = data()
    agent = release(kind, call=lambda run, invoice: run.step(pay, kind(run.id, 5)))
    handle = await parked(mesh, agent)
    await handle.signal("booked")
    await run_until_idle(mesh, agent)
    assert_replays(agent, await handle.history())
    fork = await handle.fork("pay.1")
    await run_until_idle(mesh, agent, replay_every_step=True)
    assert (await fork.head()).state == "parked"


async def test_replaying_every_step_notices_a_random_field(mesh):
    kind = model()
    agent = release(lambda number, cents: kind(number=str(uuid.uuid4()), cents=cents))
    head = await (await parked(mesh, agent, replay_every_step=True)).head()
    assert (head.state, MISMATCH in head.fields["error"]) == ("stuck", True)


@dataclass(frozen=True)
class Settings:
    api_key: str


SETTINGS = Settings("first")


async def test_rotated_settings_stop_no_run_that_has_used_the_result(mesh, monkeypatch):
    agent = release(data(), call=lambda run, invoice: run.step(pay, SETTINGS, invoice))
    handle = await parked(mesh, agent)
    monkeypatch.setitem(globals(), "SETTINGS", Settings("second"))
    verdict = ReleaseCheck(agent.workflows).verdict(await read_run(mesh.journal, handle.id))
    assert (verdict.mismatches, len(verdict.edits)) == ({}, 1)


@pytest.mark.parametrize("began_before_0_9", [False, True])
async def test_other_values_stop_only_a_new_run(mesh, began_before_0_9):
    kind = data()
    handle = await parked(mesh, release(kind))
    if began_before_0_9:
        start = await mesh.store.command("LINDEX", key := mesh.keys.journal(handle.id), 0)
        await mesh.store.command("LSET", key, 0, start.replace('"typed":2', '"typed":true'))
    for _ in range(3):
        await handle.signal("booked")
    await run_until_idle(mesh, agent := release(lambda number, cents: kind(number, 6)))
    if not began_before_0_9:
        assert MISMATCH in (await handle.head()).fields["error"]
        await handle.resume(accept_changes=True)
        await run_until_idle(mesh, agent)
    await handle.result(0)
