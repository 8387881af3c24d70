"""An erasure deletes a customer's topic messages, and other subscribers do not notice."""

import pytest

from streammesh import Agent, Mesh
from streammesh.errors import BroadcastGap
from streammesh.testing import run_until_idle

ADA, BOB = {"customer": "ada"}, {"customer": "bob"}


@pytest.fixture
async def mesh(url, namespace):
    async with Mesh.connect(url, namespace=namespace, shards=4) as mesh:
        yield mesh


async def test_an_unread_message_starts_no_work_after_the_erasure(mesh, caplog):
    agent, mailed = Agent("mailer"), []

    @agent.topic("orders")
    @agent.capability("mail")
    async def mail(to: str):
        mailed.append(to)

    await run_until_idle(mesh, agent)
    for name, headers in (("ada", ADA), ("bob", BOB), ("ada", ADA), ("nobody", None)):
        await mesh.publish("orders", {"to": name}, headers=headers)
    assert (await mesh.erase(header=ADA, dry_run=True)).messages == 2
    assert (await mesh.erase(header=ADA)).messages == 2
    assert (await mesh.erase(header=ADA)).messages == 0
    await run_until_idle(mesh, agent)
    assert sorted(mailed) == ["bob", "nobody"]
    assert "dropped" not in caplog.text


@pytest.mark.parametrize("group", [None, "billing"])
async def test_a_subscriber_that_is_behind_sees_a_gap_only_for_trimmed_messages(mesh, group):
    async with mesh.subscribe("orders", group=group) as messages:
        for number, headers in enumerate([BOB, ADA, BOB, ADA, BOB, BOB]):
            await mesh.publish("orders", {"number": number}, headers=headers)
        await mesh.erase(header=ADA)
        trimmed = (await mesh.store.command("XREVRANGE", mesh.keys.topic("orders"), "+", "-"))[1][0]
        await mesh.store.command("XDEL", mesh.keys.topic("orders"), trimmed)
        assert [(await anext(messages)).payload["number"] for _ in range(2)] == [0, 2]
        with pytest.raises(BroadcastGap) as gap:
            await anext(messages)
        assert gap.value.lost == 1
        assert (await anext(messages)).payload["number"] == 5
