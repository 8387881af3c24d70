"""Workflow code changes while runs wait. No emitted chunk or update reply is lost or duplicated."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, SecretStr

from streammesh import Agent, Mesh, Run, RunHandle
from streammesh.agent import lifecycle
from streammesh.errors import UpdateFailed
from streammesh.runs.saga import Saga
from tests.support.eventually import eventually
from tests.support.library import reaches

pytestmark = pytest.mark.sharded


@asynccontextmanager
async def release(mesh: Mesh, workflow: Callable[..., Any]) -> AsyncIterator[None]:
    """An agent that has this code, and is gone afterwards."""
    agent = Agent("shop")
    agent.workflow("order")(workflow)
    working = asyncio.create_task(agent.serve(mesh))
    yield
    agent.stop()
    await working


async def test_deploy_that_adds_or_removes_emit_calls_neither_loses_nor_repeats_streamed_values(mesh: Mesh) -> None:
    def giving(*first: str) -> Callable[..., Any]:
        async def order(run: Run) -> None:
            for word in first:
                run.emit(word)
            await run.signal("go")
            run.emit("approved")

        return order

    for id, before, after in (("less", ("begun", "noted"), ("begun",)), ("more", ("begun",), ("noted", "begun"))):
        async with release(mesh, giving(*before)):
            run = await mesh.start("order", id=id)
            await reaches(run, "parked")
        async with release(mesh, giving(*after)):
            await run.signal("go")
            await run.result(20)
            assert [getattr(part, "value", part) async for part in run.stream()] == [*before, "approved"]


def basket(name: str, count: bool) -> Callable[..., Any]:
    async def order(run: Run) -> list[str]:
        items: list[str] = []

        async def add(item: str) -> int:
            items.append(item)
            return len(items)

        async def add_many(item: str, count: int) -> int:
            items.extend([item] * count)
            return len(items)

        run.update(name)(add_many if count else add)
        await run.signal("paid")
        return items

    return order


@pytest.mark.parametrize(
    ("name", "count", "why"),
    [("put", False, "no handler for that update; keep @run.update('add')"), ("add", True, "is missing count")],
    ids=["renamed", "new parameter"],
)
@pytest.mark.leaves_work
async def test_removing_the_handler_of_an_answered_update_makes_the_run_stuck(
    mesh: Mesh, name: str, count: bool, why: str
) -> None:
    async with release(mesh, basket("add", count=False)):
        run = await mesh.start("order")
        assert await run.update("add", item="lamp", timeout=20) == 1
        await reaches(run, "parked")
    async with release(mesh, basket(name, count)):
        await run.signal("paid")
        await reaches(run, "stuck")
        assert why in (await run.head()).fields["error"]
    async with release(mesh, basket("add", count=False)):
        await run.resume()
        assert await run.result(20) == ["lamp"]


async def test_rejected_update_stays_rejected_in_a_replay(mesh: Mesh) -> None:
    async with release(mesh, basket("add", count=False)):
        run = await mesh.start("order")
        with pytest.raises(UpdateFailed, match="is missing item"):
            await run.update("add", number=1, timeout=20)
        await reaches(run, "parked")
        await run.signal("paid")
        assert await run.result(20) == []


@pytest.mark.parametrize("what", ["the timeout of a signal", "a call"])
@pytest.mark.leaves_work
async def test_run_gets_stuck_if_new_code_awaits_a_step_that_the_journal_records_as_cancelled(
    mesh: Mesh, what: str
) -> None:
    """Nothing would ever come."""

    def ordering(new: bool) -> Callable[..., Any]:
        async def order(run: Run) -> None:
            if what == "a call":
                writing = asyncio.create_task(run.call("report"))
                await run.signal("hurry")
                if new:
                    await writing
                writing.cancel()
            else:
                await run.signal("approval" if new else "hurry", timeout=60)
            await run.signal("sent")

        return order

    async with release(mesh, ordering(new=False)):
        run = await mesh.start("order", signals=[("hurry", None), ("unread", None)])
        await reaches(run, "parked")
    async with release(mesh, ordering(new=True)):
        await run.signal("sent")
        await reaches(run, "stuck")
        assert "the journal records it as cancelled" in (await run.head()).fields["error"]


@dataclass
class Paid:
    euros: int


@dataclass
class PaidByVoucher(Paid):
    voucher: str = ""


async def test_input_or_signal_that_an_old_agent_cannot_deserialize_is_handled_by_a_newer_agent(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Old and new agents work side by side: the first one that reads it may be an old one."""

    async def old(run: Run, n: int = 0) -> int:
        return (await run.signal("paid", as_type=Paid)).euros + n

    async def new(run: Run, n: int = 0, more: int = 0) -> int:
        return (await run.signal("paid", as_type=PaidByVoucher)).euros + n + more

    # Within one process all agents know the same classes.
    shapes = iter(("old", "new"))
    monkeypatch.setattr(lifecycle, "shapes", lambda _: next(shapes))
    async with release(mesh, old), release(mesh, new):
        await eventually(lambda: two_ready(mesh))
        runs = [await mesh.start("order", n=1, more=1) for _ in range(10)]
        for run in runs:
            await run.signal("paid", {"euros": 5, "voucher": "X"})
        assert [await run.result(30) for run in runs] == [7] * 10


async def two_ready(mesh: Mesh) -> bool:
    return sum(one.state == "ready" for one in await mesh.agents()) == 2


async def test_new_field_with_a_default_does_not_break_replay_of_a_call(mesh: Mesh) -> None:
    def ordering(kind: type[Paid]) -> Callable[..., Any]:
        async def order(run: Run, long: str) -> None:
            await run.call("pack", paid=kind(5), long=long)
            await run.child("pack", paid=kind(5), wait=False)
            await run.signal("sent")

        return order

    async with release(mesh, ordering(Paid)):
        runs = [await mesh.start("order", long="x" * size) for size in (1, 1000)]
        for run in runs:
            await reaches(run, "parked")
    async with release(mesh, ordering(PaidByVoucher)):
        for run in runs:
            await run.signal("sent")
            await run.cancel()
            await reaches(run, "cancelled")


@dataclass
class Decision:
    yes: bool
    id: UUID = field(default_factory=uuid4)
    word: str = ""

    def __post_init__(self) -> None:
        self.word = self.word or str(uuid4())


async def test_generated_default_is_the_same_in_each_replay(mesh: Mesh) -> None:
    async def order(run: Run, first: Decision) -> list[list[str]]:
        answer = await run.ask("Sell it?", schema=Decision)
        signal = await run.signal("also", as_type=Decision)
        before = [f"{one.id} {one.word}" for one in (first, answer, signal)]
        noted = await run.step(list, before)
        await run.signal("go")
        return [before, noted]

    async with release(mesh, order):
        run = await mesh.start("order", first={"yes": True}, signals=[("also", {"yes": True})])
        (question,) = await eventually(mesh.inbox.questions)
        await mesh.inbox.answer(question, {"yes": True})
        await eventually(lambda: waits_for_go(run))
    async with release(mesh, order):
        await run.signal("go")
        now, noted = await run.result(20)
        assert now == noted
        assert len(set(now)) == 3


async def waits_for_go(run: RunHandle[Any]) -> bool:
    head = await run.head()
    return head.state == "parked" and "go" in head.fields.get("waits", "")


async def test_step_result_that_fails_validation_raises_step_failed_in_the_workflow_exactly_once(mesh: Mesh) -> None:
    """Agents with other types are asked for before."""
    seen: list[str] = []

    def due() -> date:
        return datetime(2026, 1, 1, 5, tzinfo=UTC)

    async def order(run: Run) -> None:
        try:
            await run.step(due)
        except Exception as error:
            seen.append(type(error).__name__)

    async with release(mesh, order):
        await (await mesh.start("order")).result(20)
    assert seen == ["StepFailed"]


class Login(BaseModel):
    password: SecretStr
    id: UUID = Field(default_factory=uuid4)


async def test_secret_str_in_a_run_input_or_signal_reaches_the_workflow_unmasked(mesh: Mesh) -> None:
    async def order(run: Run, first: Login) -> list[str]:
        return [one.password.get_secret_value() for one in (first, await run.signal("also", as_type=Login))]

    async with release(mesh, order):
        given = {"password": "x"}
        run = await mesh.start("order", first=given, signals=[("also", given)])
        assert await run.result(20) == ["x", "x"]


def counting(price: Callable[[Run, int], int]) -> Callable[..., Any]:
    async def order(run: Run) -> int:
        total = 0
        while item := await run.signal("item"):
            total += price(run, item)
        return total

    return order


@pytest.mark.parametrize("items", [[10], [10, 20]])
async def test_patched_returns_false_for_an_old_run_that_is_past_the_patch_but_has_journaled_no_step(
    mesh: Mesh, items: list[int]
) -> None:
    signals = [("item", item) for item in items]
    async with release(mesh, counting(lambda run, item: item)):
        old = await mesh.start("order", signals=signals)
        await reaches(old, "parked")
    async with release(mesh, counting(lambda run, item: item * 2 if run.patched("dearer") else item)):
        new = await mesh.start("order", signals=signals)
        await reaches(new, "parked")
        for run in (old, new):
            await run.signal("item", 1)
            await reaches(run, "parked")
            await run.signal("item", 0)
        assert await mesh.results([old, new], timeout=20) == [sum(items) + 1, 2 * sum(items) + 2]


@pytest.mark.parametrize("undoes", [False, True])
async def test_run_becomes_stuck_if_redeployed_code_raises_during_replay(mesh: Mesh, undoes: bool) -> None:
    def ordering(parts: int) -> Callable[..., Any]:
        async def order(run: Run) -> int:
            async with run.saga() as saga:
                if undoes:
                    saga.undo("refund")
                return await counting(lambda run, item: item // parts)(run)

        return order

    async with release(mesh, ordering(1)):
        run = await mesh.start("order", signals=[("item", 10)])
        await reaches(run, "parked")
    async with release(mesh, ordering(0)):
        await run.signal("item", 0)
        await reaches(run, "stuck")
        assert "fails where an earlier execution continued: ZeroDivisionError" in (await run.head()).fields["error"]
    async with release(mesh, ordering(1)):
        await run.resume()
        assert await run.result(20) == 10


Slip = Callable[[], object]


async def at_first(run: Run, slip: Slip) -> None:
    slip()
    await run.signal("go")


async def compensating(run: Run, slip: Slip) -> None:
    try:
        await at_first(run, slip)
    except ZeroDivisionError:
        await run.call("refund")


async def by_a_step(run: Run, slip: Slip) -> None:
    try:
        await at_first(run, slip)
    except ZeroDivisionError:
        await run.step(int)


async def by_a_write(run: Run, slip: Slip) -> None:
    try:
        await at_first(run, slip)
    except ZeroDivisionError:
        await run.redis(("INCR", run.key("refunds")))


async def catching(run: Run, slip: Slip) -> None:
    await asyncio.gather(at_first(run, slip), return_exceptions=True)


async def listening(run: Run, slip: Slip) -> None:
    async def listen() -> None:
        slip()
        await run.signal("item")

    listener = asyncio.create_task(listen())
    await run.signal("go")
    listener.cancel()


@pytest.mark.parametrize("steps", [0, 1])
@pytest.mark.parametrize("shape", [at_first, compensating, by_a_step, by_a_write, catching, listening])
async def test_run_gets_stuck_if_new_code_raises_before_the_signal_wait_that_the_run_had_reached(
    mesh: Mesh, shape: Any, steps: int
) -> None:
    def ordering(parts: int) -> Callable[..., Any]:
        async def order(run: Run) -> None:
            for _ in range(steps):
                await run.step(str)
            await shape(run, lambda: 1 / parts)

        return order

    async with release(mesh, ordering(1)):
        run = await mesh.start("order")
        await reaches(run, "parked")
    before = await mesh.journal.history(run.id)
    async with release(mesh, ordering(0)):
        await run.signal("go")
        await reaches(run, "stuck")
        assert "where an earlier execution continued" in (await run.head()).fields["error"]
        assert (await mesh.journal.history(run.id))[:-1] == before
    async with release(mesh, ordering(1)):
        await run.resume()
        await run.result(20)


async def test_parked_run_finishes_after_a_deploy_renames_its_signal_and_adds_a_run_patched_step(mesh: Mesh) -> None:
    def ordering(name: str, new: bool) -> Callable[..., Any]:
        async def order(run: Run) -> str:
            more = await run.step(str, "checked, ") if new and run.patched("check") else ""
            return more + await run.step(str, await run.signal(name))

        return order

    async with release(mesh, ordering("og", new=False)):
        runs = [await mesh.start("order"), await mesh.start("order", signals=[("go", "early")])]
        for run in runs:
            await reaches(run, "parked")
    async with release(mesh, ordering("go", new=True)):
        for run in runs:
            await run.signal("go", "late")
        assert await mesh.results(runs, timeout=20) == ["late", "early"]


async def test_run_patched_is_true_after_continue_as_new_with_unread_signals(mesh: Mesh) -> None:
    async def order(run: Run, first: bool = True) -> bool:
        await run.signal("go")
        if first:
            await run.signal("again")
            run.continue_as_new(first=False)
        return run.patched("new")

    async with release(mesh, order):
        run = await mesh.start("order", signals=[("go", 1), ("go", 2)])
        await reaches(run, "parked")
        await run.signal("again")
        assert await run.result(20) is True


@pytest.mark.parametrize("forked", [False, True])
@pytest.mark.parametrize(
    "step", [lambda name: (name.upper,), lambda name: (Path(name).as_posix,), lambda name: (len, name)]
)
@pytest.mark.leaves_work
async def test_reordered_steps_make_the_run_stuck(mesh: Mesh, step: Any, forked: bool) -> None:
    def ordering(names: str) -> Callable[..., Any]:
        async def order(run: Run) -> None:
            for name in names:
                await run.step(*step(name))
            await run.signal("go", timeout=3600)

        return order

    async with release(mesh, ordering("ab")):
        run = await mesh.start("order")
        await reaches(run, "parked")
    async with release(mesh, ordering("ba")):
        run = await run.fork(from_step="timer.0") if forked else run
        await run.signal("go")
        await reaches(run, "stuck")


async def test_step_argument_changed_by_a_new_install_path_or_fork_input_does_not_break_replay(mesh: Mesh) -> None:
    def ordering(folder: str) -> Callable[..., Any]:
        async def order(run: Run, year: int) -> str:
            await run.step(Path(folder, "template").exists)
            await run.step(int, year)
            await run.step(int, year - 1)
            await run.signal("go")
            return await run.step(str, year)

        return order

    async with release(mesh, ordering("/releases/1")):
        run = await mesh.start("order", year=2025)
        await reaches(run, "parked")
    async with release(mesh, ordering("/releases/2")):
        await run.signal("go")
        assert await run.result(20) == "2025"
        for input in ({"year": 2026}, None):
            run = await run.fork("str.0", input=input)
            assert await run.result(20) == "2026"


async def test_run_that_registered_an_invalid_compensation_under_an_older_version_still_finishes(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def order(run: Run) -> str:
        async with run.saga() as saga:
            saga.undo("refund", priority="urgent")
            await run.signal("sent")
        return "done"

    with monkeypatch.context() as before:
        before.setattr(Saga, "_check", lambda *_, **__: None)
        async with release(mesh, order):
            run = await mesh.start("order")
            await reaches(run, "parked")
    async with release(mesh, order):
        await run.signal("sent")
        assert await run.result(10) == "done"
