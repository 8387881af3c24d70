"""Every call accepts a declared function instead of a name, and uses its types for arguments and results."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import date

import pytest

from streammesh import Agent, Mesh, Run, RunHandle, TaskContext
from streammesh.errors import ConfigError, InvalidName, InvalidPayload, PayloadConflict, TaskDead
from streammesh.sync import Mesh as SyncMesh
from streammesh.testing import working

pytestmark = [pytest.mark.anyio, pytest.mark.sharded]
agent = Agent("clerk")


@dataclass
class Receipt:
    to: str
    day: date
    cents: int = 0


@agent.capability("issue")
async def issue(to: str, cents: int = 100) -> Receipt:
    return Receipt(to, date(2026, 12, 18), cents)


@agent.capability("count")
def count(ctx: TaskContext, text: str) -> int:
    return len(text) + ctx.attempt


@agent.capability("lies")
async def lies() -> Receipt:
    return "no receipt"  # type: ignore[return-value]


@agent.workflow("order")
async def order(run: Run, to: str, items: int = 2) -> list[Receipt]:
    first = await run.call(issue, to=to)
    others = await run.map(issue, [{"to": to, "cents": n} for n in range(1, items)])
    assert isinstance(first, Receipt)
    return [first, *others]


@agent.workflow("orders")
async def orders(run: Run, to: str) -> int:
    return len(await run.child(order, to)) + len(await run.child(order.with_options(id="b", close="abandon"), to=to))


@pytest.fixture
async def mesh(url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        yield mesh


async def test_call_returns_the_declared_result_type(mesh: Mesh) -> None:
    """Also where a field has the name of an option."""
    assert await mesh.call(issue, to="bob@example.org") == Receipt("bob@example.org", date(2026, 12, 18), 100)
    assert await mesh.call(issue, "ann", 5) == Receipt("ann", date(2026, 12, 18), 5)
    assert await mesh.call(count, text="four") == 5
    assert await issue("ann") == Receipt("ann", date(2026, 12, 18), 100), "it is still the function"


async def test_with_options_separates_options_from_the_payload(mesh: Mesh) -> None:
    task = await mesh.enqueue(issue.with_options(id="r-1", headers={"user": "7"}), to="ann")
    assert (task.id, (await task.result(10)).to) == ("r-1", "ann")
    assert not (await mesh.enqueue(issue.with_options(id="r-1"), to="ann")).created
    with pytest.raises(PayloadConflict):
        await mesh.enqueue(issue.with_options(id="r-1"), to="bob")
    keyed = await mesh.enqueue(issue.with_options(key="acme", cost=2), to="ann")
    assert (await keyed.record()).fields["key"] == "acme"
    with pytest.raises(ConfigError, match="with_options has no option 'too'; it takes id, delay"):
        issue.with_options(too="ann")  # type: ignore[call-arg]
    with pytest.raises(
        InvalidPayload, match=r"has no parameter delay; to set the option, use issue.with_options\(delay=…"
    ):
        await mesh.enqueue(issue, to="ann", delay=5)  # type: ignore[call-overload]
    with pytest.raises(InvalidName, match=r"~ and / are reserved for generated IDs, so replace them"):
        await mesh.enqueue(issue.with_options(id="sweep~20261220.0"), to="ann")


async def test_list_find_and_pause_calls_accept_a_declared_function_instead_of_a_name(mesh: Mesh) -> None:
    task, run = await mesh.enqueue(issue, to="ann"), await mesh.start(order, to="ann")
    await task.result(20)
    await run.result(20)
    assert task.id in [one.id for one in await mesh.tasks(capability=issue, state="succeeded")]
    assert run.id in [one.id for one in await mesh.runs(workflow=order)]
    assert [one.name for one in await mesh.find(issue)] == [one.name for one in await mesh.peers(issue)] == ["clerk"]
    assert await mesh.pause(issue)
    assert await mesh.resume(issue)
    with pytest.raises(ConfigError, match="is not a declared workflow"):
        await mesh.runs(workflow=issue)


async def test_bulk_enqueue_and_map_accept_a_declared_function(mesh: Mesh) -> None:
    made = await mesh.enqueue_many(issue, [{"to": "ann"}, {"to": "bob"}], ids=["a", "b"])
    assert [(await one.result(30)).to for one in made if not isinstance(one, PayloadConflict)] == ["ann", "bob"]
    assert [one.cents async for one in mesh.map(issue, [{"to": "ann", "cents": n} for n in range(3)])] == [0, 1, 2]


async def test_workflows_and_steps_can_be_called_by_function_instead_of_by_name(mesh: Mesh) -> None:
    run: RunHandle[list[Receipt]] = await mesh.start(order, to="ann", items=3)
    assert [one.cents for one in await run.result(20)] == [100, 1, 2]
    assert await (await mesh.start(orders.with_options(id="all"), "ann")).result(20) == 4


async def test_sync_client_accepts_a_declared_function_instead_of_a_name(url: str, namespace: str, mesh: Mesh) -> None:
    import asyncio

    def plainly() -> tuple[int, int, int]:
        with SyncMesh.connect(url, namespace=namespace) as client:
            return (
                client.call(issue, to="ann").cents,
                client.enqueue(issue, to="ann", cents=3).result(10).cents,
                len(client.start(order, to="ann").result(20)),
            )

    if mesh.store.is_real_server:
        assert await asyncio.to_thread(plainly) == (100, 3, 2)


async def test_values_that_do_not_match_the_signature_raise_invalid_payload(mesh: Mesh) -> None:
    with pytest.raises(InvalidPayload, match="is missing to and has unknown fields: too; issue takes to, cents"):
        await mesh.enqueue(issue, too="ann")  # type: ignore[call-overload]
    with pytest.raises(InvalidPayload, match="'to' of issue is given twice"):
        await mesh.call(issue, "ann", to="bob")  # type: ignore[misc]
    with pytest.raises(InvalidPayload, match="3 positional arguments"):
        await mesh.call(issue, "ann", 1, 2)  # type: ignore[call-overload]
    with pytest.raises(InvalidPayload, match="the result of lies does not match its return annotation"):
        await mesh.call(lies)


async def test_undeclared_function_raises_config_error(mesh: Mesh) -> None:
    async def stranger() -> None: ...

    for call in (mesh.call, mesh.enqueue):
        with pytest.raises(
            ConfigError, match=r"stranger' is not a declared capability; declare it with @agent.capability"
        ):
            await call(stranger)  # type: ignore[call-overload]
    with pytest.raises(ConfigError, match="is not a declared workflow"):
        await mesh.start(issue, to="ann")


async def test_payload_field_named_like_a_call_option_raises_with_a_hint(mesh: Mesh) -> None:
    with pytest.raises(InvalidName, match=r"expected an agent's ID or name.*; to send a payload field"):
        await mesh.call("elsewhere", to="bob@example.org")
    with pytest.raises(InvalidName, match="id= is an option of the call"):
        await mesh.call("issue", id=17)
    with pytest.raises(TaskDead, match="has unknown fields: region"):
        await mesh.call("issue", {"to": "ann", "region": "eu"}, timeout=10)


async def test_schedules_and_auctions_accept_a_declared_function_instead_of_a_name(mesh: Mesh) -> None:
    schedule = await mesh.schedule("daily", task=issue, every=86_400, input={"to": "ann"})
    assert (await schedule.record()).target == "issue"
    await schedule.remove()
    auction = await mesh.auction(issue, {"to": "ann"}, window=0.2)
    assert (await auction.record()).capability == "issue"


async def test_key_and_cost_passed_to_with_options_are_stored_in_the_task_record(mesh: Mesh) -> None:
    task = await mesh.enqueue(issue.with_options(key="acme", cost=2), "ada")
    await task.result(10)
    assert await mesh.store.command("HMGET", mesh.keys.task(task.id), "key", "cost") == ["acme", "2"]
