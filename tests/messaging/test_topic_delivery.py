"""A declared subscription handles each message once, even after a redelivery or if it lags behind another."""

import asyncio

import pytest

from streammesh import Agent, Run
from streammesh.messaging import topics
from streammesh.testing import run_until_idle, working
from tests.support.eventually import eventually


@pytest.mark.parametrize("kind", ["task", "run"])
async def test_a_redelivered_message_starts_no_second_task_or_run(mesh, monkeypatch, kind):
    agent, billed, deliveries, acknowledge = Agent("shop"), [], [], topics.Topics.done

    async def bill(order: str):
        billed.append(order)

    async def billing(run: Run, order: str):
        await run.step(bill, order)

    async def lose_first_acknowledgement(*args):
        deliveries.append(args)
        return len(deliveries) == 1 or await acknowledge(*args)

    agent.topic("orders")(agent.capability("bill")(bill) if kind == "task" else agent.workflow("bill")(billing))
    monkeypatch.setattr(topics.Topics, "done", lose_first_acknowledgement)
    await mesh.topics.declare("orders", "bill")
    await mesh.publish("orders", {"order": "lamp"})
    async with working(mesh, agent):
        await eventually(lambda: billed and deliveries)
    async with working(mesh, agent):
        await eventually(lambda: len(deliveries) == 2)
    await run_until_idle(mesh, agent)
    assert billed == ["lamp"]


@pytest.mark.parametrize(("slow", "fast"), [("archive", "index"), ("index", "archive")])
async def test_trimming_keeps_the_backlog_of_the_slowest_subscription(mesh, monkeypatch, slow, fast):
    async def publish(numbers):
        await asyncio.gather(*(mesh.publish("files", {"number": number}) for number in numbers))

    monkeypatch.setattr(topics, "TOPIC_LENGTH", 100)
    await mesh.topics.declare("files", slow)
    await publish(range(300))
    await mesh.topics.declare("files", fast)
    await publish(range(300, 310))
    await mesh.topics.trim()
    agent, seen = Agent("indexer"), []

    @agent.topic("files")
    @agent.capability(slow)
    async def handle(number: int):
        seen.append(number)

    async with working(mesh, agent):
        await eventually(lambda: len(seen) >= 310)
    assert sorted(seen) == list(range(310))
