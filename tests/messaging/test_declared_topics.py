"""`@agent.topic`: each topic message starts one task or run, whichever agent reads it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, TaskContext
from streammesh.agent.declared_topic import DeclaredTopic
from streammesh.errors import ConfigError, InvalidPayload
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.testing import run_until_idle, working
from streammesh.wire.lineage import Lineage, lineage
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def shop(name: str, done: list[str]) -> Agent:
    agent = Agent(name)

    @agent.topic("orders")
    @agent.capability("bill", retries=1)
    async def bill(order: str, ctx: TaskContext) -> None:
        if order == "first fails" and ctx.attempt == 1:
            raise RuntimeError
        done.append(f"{order} billed")

    @agent.topic("orders")
    @agent.workflow("ship")
    async def ship(run: Run, order: str) -> None:
        await run.sleep(0)
        done.append(f"{order} shipped")

    return agent


async def test_each_topic_message_starts_each_subscribed_function_once_across_agents(mesh: Mesh, serve: Serve) -> None:
    done: list[str] = []
    for name in ("a", "b", "c"):
        await serve(shop(name, done))
    await eventually(lambda: _groups(mesh, 2))
    orders = [f"order {n}" for n in range(50)]
    await asyncio.gather(*(mesh.publish("orders", {"order": order}) for order in orders))
    await eventually(lambda: len(done) >= 100)
    await mesh.publish("orders", {"order": "first fails"})
    await eventually(lambda: len(done) >= 102)
    expected = [*orders, "first fails"]
    assert sorted(done) == sorted([f"{one} billed" for one in expected] + [f"{one} shipped" for one in expected])


async def _groups(mesh: Mesh, count: int) -> bool:
    try:
        return len(await mesh.store.command("XINFO", "GROUPS", mesh.keys.topic("orders"))) >= count
    except Exception:
        return False


async def test_topic_message_published_while_no_agent_is_running_is_handled_once_an_agent_starts(mesh: Mesh) -> None:
    done: list[str] = []
    async with working(mesh, shop("a", done)):
        await eventually(lambda: _groups(mesh, 2))
    await mesh.publish("orders", {"order": "lamp"})
    async with working(mesh, shop("b", done)):
        await eventually(lambda: len(done) == 2)
    assert sorted(done) == ["lamp billed", "lamp shipped"]


@pytest.mark.leaves_work
async def test_message_with_an_invalid_task_payload_is_dead_lettered(mesh: Mesh) -> None:
    done: list[str] = []
    async with working(mesh, shop("a", done)):
        await eventually(lambda: _groups(mesh, 2))
        await mesh.publish("orders", ["no", "object"])
        await mesh.publish("orders", {"order": "lamp"})
        await eventually(lambda: len(done) == 2)

        async def letters() -> list[str]:
            return [letter.error async for letter in mesh.dead.letters("inbox")]

        async def both() -> bool:
            return len(await letters()) == 2

        await eventually(both)
        assert set(await letters()) == {
            f"message orders, group {group}: the payload is a list; expected a mapping of names to JSON values"
            for group in ("bill", "ship")
        }


@pytest.mark.leaves_work
async def test_message_that_exceeds_the_hop_limit_is_dead_lettered_and_does_not_block_other_messages(
    mesh: Mesh,
) -> None:
    done: list[str] = []
    mesh.boundaries.hops = 16
    async with working(mesh, shop("a", done)):
        await eventually(lambda: _groups(mesh, 2))
    before = lineage.set(Lineage.of({"correlation": "loop", "hops": "15"}, "x", "me"))
    await mesh.publish("orders", {"order": "once more"})
    lineage.reset(before)
    for n in range(20):
        await mesh.publish("orders", {"order": f"order {n}"})
    async with working(mesh, shop("b", done)):
        await eventually(lambda: len(done) == 40)
        assert {letter.id async for letter in mesh.dead.letters("inbox")} != set()


def test_topic_decorator_raises_config_error_if_the_function_is_not_a_capability_or_workflow() -> None:
    agent = Agent("a")
    with pytest.raises(ConfigError, match=r"@agent.topic was applied to a function that is not .* put it above"):

        @agent.topic("orders")
        async def bill(order: str) -> None: ...


@pytest.mark.leaves_work
async def test_doctor_reports_unread_topic_messages(mesh: Mesh) -> None:
    async def told() -> list[str]:
        return [one.text for one in await examine_mesh(mesh.store, mesh.keys) if one.subject == "topic"]

    async with working(mesh, shop("a", [])):
        await eventually(lambda: _groups(mesh, 2))
    assert await told() == []
    await mesh.publish("orders", {"order": "lamp"})
    waiting = "1 message waits in topic orders for the group {}, which has no live member"
    assert sorted(await told()) == [waiting.format("bill"), waiting.format("ship")]
    await mesh.store.command("XGROUP", "DESTROY", mesh.keys.topic("orders"), "ship")
    assert await told() == [waiting.format("bill")]


def test_topic_decorator_without_a_name_raises_config_error() -> None:
    async def bill(order: str) -> None: ...

    with pytest.raises(ConfigError, match="topic"):
        Agent("a").topic(bill)  # type: ignore[arg-type]


def test_two_functions_with_the_same_name_cannot_subscribe_to_one_topic() -> None:
    agent = Agent("shop")

    async def bill(n: int) -> None: ...
    async def flow(run: Run, n: int) -> None: ...

    agent.topic("orders")(agent.capability("invoice")(bill))
    declared = agent.workflow("invoice")(flow)
    agent.topic("returns")(declared)
    with pytest.raises(ConfigError, match="'invoice' is already subscribed"):
        agent.topic("orders")(declared)


def witness(seen: list[dict[str, str]]) -> Agent:
    agent = Agent("witness")

    @agent.topic("orders")
    @agent.capability("bill")
    async def bill(ctx: TaskContext) -> None:
        seen.append(dict(ctx.headers))

    @agent.topic("orders")
    @agent.workflow("ship")
    async def ship(run: Run) -> None:
        seen.append(dict(run.headers))

    return agent


async def test_published_headers_reach_subscribers_tasks_and_runs(mesh: Mesh) -> None:
    seen: list[dict[str, str]] = []
    # A message has fields of its own with the last names.
    headers = {"customer": "Zoë", "header.customer": "other", "source": "shop", "number": "x", "request": "r"}
    async with working(mesh, witness(seen)), mesh.subscribe("orders") as messages:
        id = await mesh.publish("orders", {}, headers=headers)
        message = await anext(aiter(messages))
        await eventually(lambda: len(seen) == 2)
    assert [message.headers, *seen] == [headers] * 3
    assert (message.source, message.request) == (mesh.messages.source, id)
    erased = await mesh.erase(header={"customer": "Zoë"})
    assert (erased.tasks, erased.runs) == (1, 1)


@pytest.mark.parametrize("headers", [{"id": "1"}, {"customer": 7}, ["customer"]])
async def test_publish_rejects_invalid_headers(mesh: Mesh, headers: dict[str, str]) -> None:
    with pytest.raises(InvalidPayload):
        await mesh.publish("orders", {}, headers=headers)
    assert await mesh.topics.names() == []


async def test_raw_entry_starts_its_work_even_if_a_field_is_no_valid_header(mesh: Mesh) -> None:
    seen: list[dict[str, str]] = []
    async with working(mesh, witness(seen)):
        await mesh.store.command("XADD", mesh.keys.topic("orders"), "*", "payload", "{}", "sent by", "a script")
        await eventually(lambda: len(seen) == 2)
    assert seen == [{}, {}]


async def test_run_until_idle_handles_each_published_message_once(mesh: Mesh) -> None:
    done: list[str] = []
    for order in ("lamp", "desk"):
        await mesh.publish("orders", {"order": order})
        await run_until_idle(mesh, shop("a", done))
        assert sorted(done) == [f"{order} billed", f"{order} shipped"]
        done.clear()


@pytest.mark.parametrize("burst", [True, False], ids=["burst", "run_until_idle"])
async def test_agent_is_not_idle_while_a_message_is_unread_or_has_not_started_its_task(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, burst: bool
) -> None:
    seen: list[dict[str, str]] = []
    looks, has_unread = list[bool](), mesh.topics.has_unread

    async def look(topic: str, group: str) -> bool:
        looks.append(await has_unread(topic, group))
        return looks[-1]

    def after_several_looks(function: Any) -> Any:
        async def delayed(*args: Any) -> Any:
            enough = len(looks) + 6
            await eventually(lambda: len(looks) >= enough)
            return await function(*args)

        return delayed

    await witness(seen).serve(mesh, burst=True)
    await mesh.publish("orders", {})
    monkeypatch.setattr(mesh.topics, "has_unread", look)
    for name in ("read", "_send"):
        monkeypatch.setattr(DeclaredTopic, name, after_several_looks(getattr(DeclaredTopic, name)))
    await (witness(seen).serve(mesh, burst=True) if burst else run_until_idle(mesh, witness(seen)))
    assert len(seen) == 2
