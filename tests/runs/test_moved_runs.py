"""Continuing as another version or workflow, invalid input, and the size of an endless run's record."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, RunHandle, idempotency_key, remote_workflow
from streammesh.errors import PayloadConflict, RunCancelled, RunFailed
from streammesh.gateway.call_record import call_record
from streammesh.testing import run_until_idle
from streammesh.testing.clock import MeshClock
from tests.limits.chats import lines_left, waits_for
from tests.support.library import cancel_after_a_lost_claim, whats

pytestmark = pytest.mark.sharded


@dataclass
class Plan:
    seats: int


class Billing:
    """The signal `order` tells a run what to do next. `plan@1` moves to `plan@2` or to `contract`."""

    def __init__(self, first: tuple[str, ...] = (), second: tuple[str, ...] = ()) -> None:
        self.agent, self.keys, self.broken = Agent("billing"), list[str](), True
        agent = self.agent
        for name in ("customer", "free", "taken"):
            agent.limit(name, concurrency=1, each="key")

        async def charge(fails: bool) -> None:
            if fails and self.broken:
                raise ValueError("declined")
            self.keys.append(idempotency_key())

        async def obey(run: Run, plan: Plan, name: str) -> Any:
            order = await run.signal("order")
            await run.step(charge, order == "fail")
            if order == "move":
                run.continue_as_new(plan_2, plan=plan)
            if order == "rename":
                run.continue_as_new(contract, plan)
            return name, plan.seats, dict(run.headers)

        @agent.workflow("plan", limits=first)
        async def plan_1(run: Run, seats: int) -> Any:
            return await obey(run, Plan(seats), "plan@1")

        @agent.workflow("plan", version=2, limits=second)
        async def plan_2(run: Run, plan: Plan) -> Any:
            return await obey(run, plan, "plan@2")

        @agent.workflow("contract")
        async def contract(run: Run, plan: Plan) -> Any:
            return await obey(run, plan, "contract")

        @agent.workflow("holder", limits=["taken"])
        async def holder(run: Run) -> None:
            await run.signal("order")

        @agent.workflow("parent")
        async def parent(run: Run) -> Any:
            return await run.child("plan", seats=3, id="child")

    async def order(self, mesh: Mesh, run: RunHandle[Any], *orders: str) -> None:
        for order in orders:
            assert await run.signal("order", order) == "ok"
        await run_until_idle(mesh, self.agent)


async def listed(mesh: Mesh, state: str) -> dict[str, list[str]]:
    found = {name: [run.id for run in await mesh.runs(state, name)] for name in ("plan@1", "plan@2", "contract")}
    return {name: ids for name, ids in found.items() if ids}


async def test_moved_run_keeps_its_key_headers_and_signals_and_is_listed_under_its_new_name(mesh: Mesh) -> None:
    billing = Billing()
    run = await mesh.start("plan", {"seats": 3}, id="ada:plan", key="ada", headers={"customer": "ada"})
    await billing.order(mesh, run, "move")
    assert await listed(mesh, "open") == {"plan@2": [run.id]}
    assert [found.id for found in await mesh.runs(header={"customer": "ada"})] == [run.id]
    for name, parked in (("plan", "0"), ("plan@2", "1")):
        tally = f"{mesh.keys.prefix(mesh.keys.shard_of(run.id))}tally:{name}"
        assert (await mesh.store.command("HGET", tally, "parked") or "0") == parked

    await billing.order(mesh, run, "move", "rename", "end")
    assert await run.result(0) == ["contract", 3, {"customer": "ada"}]
    assert (await listed(mesh, "open"), await listed(mesh, "succeeded")) == ({}, {"contract": [run.id]})
    head = await run.head()
    assert (head.fields["key"], head.fields["moved_from"]) == ("ada", "plan plan@2")
    assert len(set(billing.keys)) == 4, "each generation has its own idempotency keys"
    assert call_record("r-1", dict(head.fields), []).name == "plan", "a gateway checks scopes against this name"


async def test_start_attaches_under_every_name_that_the_run_has_had(mesh: Mesh) -> None:
    billing = Billing()
    run = await mesh.start("plan", seats=3, id="r")
    await billing.order(mesh, run, "move", "rename")
    assert not (await mesh.start("plan", seats=3, id="r", signals=[("other", 1)])).created
    assert not (await mesh.start("plan", {"plan": Plan(3)}, id="r", version=2)).created
    assert not (await mesh.start("contract", plan=Plan(3), id="r")).created
    assert "signal" in await whats(run)
    for workflow, version, seats in (("plan", 1, 4), ("plan", 3, 3), ("parent", 1, 3)):
        with pytest.raises(PayloadConflict):
            await mesh.start(workflow, {"seats": seats}, id="r", version=version)

    for policy, seats in (("replace", 5), ("again", 6)):
        assert (await mesh.start("plan", {"seats": seats}, id="r", on_conflict=policy)).created
        await billing.order(mesh, run, "rename", "end")
        assert await run.result(0) == ["contract", seats, {}]


async def test_parent_awaits_and_retries_a_moved_child_which_can_also_be_forked(mesh: Mesh) -> None:
    billing = Billing()
    parent, child = await mesh.start("parent", id="p"), mesh.run("p:child")
    await run_until_idle(mesh, billing.agent)
    await billing.order(mesh, child, "rename", "fail")
    with pytest.raises(RunFailed, match="declined"):
        await parent.result(0)
    billing.broken = False
    fork = await child.fork("charge.0")
    await parent.retry()
    await run_until_idle(mesh, billing.agent)
    assert await parent.result(0) == await fork.result(0) == ["contract", 3, {}]


@pytest.mark.parametrize(
    ("first", "second", "waiting"),
    [
        (("customer",), (), [None, None]),
        (("customer",), ("customer",), [None, "customer:a"]),
        ((), ("taken",), ["taken:a", None]),
        (("customer",), ("taken",), ["taken:a", None]),
        (("customer",), ("customer", "taken"), ["taken:a", "customer:a"]),
        (("customer", "free"), ("customer",), [None, "customer:a"]),
    ],
)
async def test_moved_run_frees_the_slots_that_it_no_longer_needs_and_waits_for_new_ones(
    mesh: Mesh, first: tuple[str, ...], second: tuple[str, ...], waiting: list[str | None]
) -> None:
    billing = Billing(first, second)
    holder = await mesh.start("holder", {}, key="a")
    mover, follower = [await mesh.start("plan", {"seats": 1}, id=f"a:{name}", key="a") for name in ("mover", "next")]
    await billing.order(mesh, mover, "move")
    assert await waits_for(mover, follower) == waiting
    for run in (holder, mover, follower):
        await billing.order(mesh, run, "end")
    assert [(await run.result(0))[0] for run in (mover, follower)] == ["plan@2", "plan@1"]
    assert await lines_left(mesh) == []


async def test_carried_cancellation_waits_for_a_slot_of_the_target(mesh: Mesh) -> None:
    agent = Agent("billing")
    agent.limit("customer", concurrency=1, each="key")

    @agent.workflow("plan", version=2, limits=["customer"])
    async def plan_2(run: Run) -> None:
        await run.signal("end")

    @agent.workflow("plan")
    async def plan_1(run: Run) -> None:
        run.continue_as_new(plan_2)

    holder = await mesh.start(plan_2.with_options(key="a"))
    await run_until_idle(mesh, agent)
    mover = await mesh.start(plan_1.with_options(key="a"))
    await cancel_after_a_lost_claim(mesh, mover, "ada")
    await run_until_idle(mesh, agent)
    assert (await mover.head()).fields["waits_for"] == "customer:a"
    await holder.terminate()
    await run_until_idle(mesh, agent)
    with pytest.raises(RunCancelled, match="by ada"):
        await mover.result(0)
    assert await lines_left(mesh) == []


async def test_version_and_workflow_are_input_fields(mesh: Mesh) -> None:
    agent = Agent("documents")

    @agent.workflow("review")
    async def review(run: Run, workflow: str, version: int) -> str:
        if version == 1:
            run.continue_as_new(workflow="second", version=2)
        if version == 2:
            run.continue_as_new(review, workflow="third", version=3)
        return workflow

    run = await mesh.start(review, workflow="first", version=1)
    await run_until_idle(mesh, agent)
    assert (await run.result(0), await listed(mesh, "open")) == ("third", {})
    assert "moved_from" not in (await run.head()).fields


@remote_workflow("elsewhere", version=4)
def elsewhere(plan: Plan) -> None: ...


@pytest.mark.parametrize(
    ("args", "fields", "error"),
    [
        ((), {"month": 2, "coupon": "x"}, "InvalidPayload.*coupon"),
        ((), {}, "InvalidPayload.*month"),
        ((), {"month": "May"}, "InvalidPayload.*month"),
        ((elsewhere,), {"plan": {"seats": "many"}}, "InvalidPayload.*seats"),
        (("plan",), {"month": 2}, "ConfigError.*remote_workflow"),
        (({"month": 2},), {}, "ConfigError.*keyword arguments"),
    ],
)
async def test_invalid_call_fails_before_the_journal_is_replaced_so_a_retry_works(
    mesh: Mesh, args: tuple[Any, ...], fields: dict[str, Any], error: str
) -> None:
    agent = Agent("billing")

    @agent.workflow("plan")
    async def plan(run: Run, month: int) -> Any:
        coupon = await run.signal("renew")
        if month == 1:
            run.continue_as_new(*args, **fields)
        return coupon

    run = await mesh.start("plan", month=1, signals=[("renew", "first"), ("renew", "second")])
    await run_until_idle(mesh, agent)
    with pytest.raises(RunFailed, match=error):
        await run.result(0)
    args, fields = (), {"month": 2}
    await run.retry()
    await run_until_idle(mesh, agent)
    assert await run.result(0) == "second"


async def test_signal_ids_are_kept_for_seven_days_and_the_newest_thousand_for_ever(url: str, namespace: str) -> None:
    agent = Agent("billing")

    @agent.workflow("endless")
    async def endless(run: Run) -> None:
        await run.signal("next")
        run.continue_as_new()

    async with Mesh.connect(url, namespace=namespace) as mesh:
        clock, run = await MeshClock.take(mesh), await mesh.start("endless")

        async def generation(name: str, signals: int, **later: float) -> int:
            """End a generation that has received these signal IDs, and count the IDs that remain."""
            await clock.jump(**later)
            await run.signal("next", id=name)
            marks = [item for n in range(signals - 1) for item in (f"signal {name}-{n}", "1")]
            await mesh.store.command("HSET", mesh.keys.run(run.id), "padding", "", *marks)
            await run_until_idle(mesh, agent)
            return sum(field.startswith("signal ") for field in (await run.head()).fields)

        assert await generation("oldest", 1) == 1
        assert await generation("old", 999, days=400) == 1000
        assert await run.signal("next", id="oldest") == "duplicate"
        assert await generation("burst", 1500, days=6.9) == 2499
        assert await run.signal("next", id="old") == "duplicate"
        assert await generation("recent", 999, days=0.2) == 2499
        assert await generation("last", 1, days=30) == 1000
        assert [await run.signal("next", id=id) for id in ("recent", "burst")] == ["duplicate", "ok"]
