"""Topics: subscribers read independently with a cursor, or share the messages in a group."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from streammesh import Mesh, Message, new_flow
from streammesh.errors import BroadcastGap, BudgetExceeded, ConfigError, HopLimit, InvalidName, NoCapableAgent
from streammesh.messaging import topics
from streammesh.testing.leaks import leaked_keys
from tests.support.eventually import eventually


@pytest.fixture(params=["memory", "one-shard", "three-shards"])
async def mesh(request: pytest.FixtureRequest, namespace: str) -> AsyncIterator[Mesh]:
    url = f"memory://{secrets.token_hex(4)}" if request.param == "memory" else request.getfixturevalue("url")
    async with Mesh.connect(url, namespace=namespace, shards=3 if request.param == "three-shards" else 1) as mesh:
        yield mesh
        assert await leaked_keys(mesh) == []


async def pending(mesh: Mesh, topic: str, group: str) -> int:
    return int((await mesh.store.command("XPENDING", mesh.keys.topic(topic), group))[0])


async def members(mesh: Mesh, topic: str, group: str) -> set[str]:
    """Those that have a consumer."""
    rows = await mesh.store.command("XINFO", "CONSUMERS", mesh.keys.topic(topic), group)
    return {row[row.index("name") + 1] for row in rows} - {"-"}


async def inbox(mesh: Mesh) -> list[tuple[str, str]]:
    return [(letter.id, letter.error) async for letter in mesh.dead.letters("inbox")]


async def read(
    mesh: Mesh,
    into: list[Message],
    count: int,
    group: str | None = None,
    start: str = "tail",
    begun: asyncio.Event | None = None,
) -> None:
    async with mesh.subscribe("news", group, start) as messages:
        if begun:
            begun.set()
        if count:
            async for message in messages:
                into.append(message)
                if len(into) >= count:
                    break


async def test_every_subscriber_gets_every_message_in_order(mesh: Mesh) -> None:
    found: list[list[Message]] = [[], []]
    begun = [asyncio.Event(), asyncio.Event()]
    await mesh.publish("news", "too early")
    reading = [asyncio.create_task(read(mesh, into, 20, begun=one)) for into, one in zip(found, begun, strict=True)]
    for one in begun:
        await one.wait()
    sent = [await mesh.publish("news", {"n": n}) for n in range(20)]
    await asyncio.wait_for(asyncio.gather(*reading), 10)
    for into in found:
        assert [message.id for message in into] == sent
        assert [message.payload["n"] for message in into] == list(range(20))
        assert {(message.type, message.source) for message in into} == {("news", mesh.messages.source)}


async def test_subscriber_starts_at_the_oldest_message_or_resumes_from_a_cursor(mesh: Mesh) -> None:
    sent = [await mesh.publish("news", n) for n in range(5)]
    async with mesh.subscribe("news", start="head") as messages:
        first = [await anext(messages) for _ in range(2)]
    async with mesh.subscribe("news", start=messages.cursor) as messages:
        rest = [await anext(messages) for _ in range(3)]
    assert [message.id for message in first + rest] == sent


async def test_the_members_of_a_group_share_the_messages(mesh: Mesh) -> None:
    await read(mesh, [], 0, "desk", "head")  # a group is durable: it gets what is published while nobody is there
    sent = {await mesh.publish("news", n) for n in range(40)}
    found: list[Message] = []
    reading = [asyncio.create_task(read(mesh, found, 40, "desk")) for _ in range(3)]
    await eventually(lambda: len(found) == 40)
    for one in reading:
        one.cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.gather(*reading)
    assert {message.id for message in found} == sent
    assert {message.delivery for message in found} == {1}


async def test_each_group_receives_every_message(mesh: Mesh) -> None:
    sent = [await mesh.publish("news", n) for n in range(5)]
    for group in ("desk", "archive"):
        found: list[Message] = []
        await read(mesh, found, 5, group, "head")
        assert [message.id for message in found] == sent
        assert await pending(mesh, "news", group) == 0


async def test_message_is_acknowledged_only_when_the_subscriber_fetches_the_next_one_or_calls_done(mesh: Mesh) -> None:
    for n in range(2):
        await mesh.publish("news", n)
    async with mesh.subscribe("news", "desk", "head") as messages:
        one = await anext(messages)
        assert await pending(mesh, "news", "desk") == 1
        two = await anext(messages)
        assert (one.payload, two.payload) == (0, 1)
        assert await pending(mesh, "news", "desk") == 1
        await two.done()
        await two.done()
        assert await pending(mesh, "news", "desk") == 0


async def test_message_is_redelivered_immediately_if_the_subscriber_loop_raises(mesh: Mesh) -> None:
    sent = await mesh.publish("news", 1)
    with pytest.raises(RuntimeError, match="mine"):  # noqa: PT012
        async with mesh.subscribe("news", "desk", "head", lease=60) as messages:
            async for _ in messages:
                raise RuntimeError("mine")
    assert await members(mesh, "news", "desk") == set(), "its consumer is gone, and nothing is pending with it"
    async with mesh.subscribe("news", "desk", lease=60) as messages:
        again = await asyncio.wait_for(anext(messages), 30)
    assert (again.id, again.delivery) == (sent, 2)
    assert await pending(mesh, "news", "desk") == 0
    assert await members(mesh, "news", "desk") == set()


async def test_prefetched_messages_return_to_the_group_when_the_subscriber_exits(mesh: Mesh) -> None:
    sent = [await mesh.publish("news", n) for n in range(10)]
    async with mesh.subscribe("news", "desk", "head", prefetch=10, lease=60) as messages:
        assert (await anext(messages)).id == sent[0]
        assert await pending(mesh, "news", "desk") == 10
    found: list[Message] = []
    await asyncio.wait_for(read(mesh, found, 9, "desk"), 30)
    assert sorted(message.id for message in found) == sorted(sent[1:])


@pytest.mark.realtime
async def test_message_is_redelivered_if_the_subscriber_that_holds_it_stops_renewing_its_lease(mesh: Mesh) -> None:
    sent = await mesh.publish("news", 1)
    silent = mesh.subscribe("news", "desk", "head", lease=0.3)
    await silent.__aenter__()
    held = await anext(silent)
    async with mesh.subscribe("news", "desk", lease=0.3) as messages:
        waiting = asyncio.ensure_future(anext(messages))
        done, _ = await asyncio.wait([waiting], timeout=1.0)
        assert not done, "it is renewed while its body runs"
        assert silent._renewer is not None
        silent._renewer.cancel()
        message = await asyncio.wait_for(waiting, 30)
        assert (message.id, message.delivery) == (sent, 2)
        await held.done()
        assert silent.lost == 1
        assert await pending(mesh, "news", "desk") == 1, "who lost it cannot acknowledge it"
    await silent.__aexit__(None, None, None)


async def test_message_is_dead_lettered_after_three_group_members_fail_to_handle_it(mesh: Mesh) -> None:
    poison, good = await mesh.publish("news", "poison"), await mesh.publish("news", "good")
    heard = []
    for _ in range(10):
        try:
            async with mesh.subscribe("news", "desk", "head") as messages:
                async for message in messages:
                    heard.append(message.id)
                    if message.payload == "poison":
                        raise RuntimeError
                    break
                break
        except RuntimeError:
            continue
    assert heard == [poison] * 3 + [good]
    ((id, error),) = await inbox(mesh)
    assert id == poison
    assert "3 members of group desk did not finish it" in error


async def test_message_can_be_dead_lettered_explicitly(mesh: Mesh) -> None:
    id = await mesh.publish("news", 1)
    async with mesh.subscribe("news", "desk", "head") as messages:
        await (await anext(messages)).done(failed="it makes no sense")
    assert await inbox(mesh) == [(id, "message news, group desk: it makes no sense")]
    assert await pending(mesh, "news", "desk") == 0


async def test_lagging_subscriber_learns_how_many_messages_it_missed(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topics, "TOPIC_LENGTH", 50)
    for n in range(5):
        await mesh.publish("news", n)
    async with (
        mesh.subscribe("news", start="head") as alone,
        mesh.subscribe("news", "desk", "head") as member,
    ):
        assert [(await anext(messages)).payload for messages in (alone, member)] == [0, 0]
        with new_flow():
            for n in range(5, 500):
                await mesh.publish("news", n)
        alone._ready.clear()  # what it had read already
        for messages in (alone, member):
            told: list[BroadcastGap] = []
            found: list[int] = []
            while not found or found[-1] != 499:
                try:
                    async for message in messages:
                        found.append(message.payload)
                        if message.payload == 499:
                            break
                except BroadcastGap as gap:
                    told.append(gap)
            (only,) = told
            assert only.lost
            assert found == list(range(500 - len(found), 500))
            assert only.lost in (499 - len(found), 495 - len(found)), "exactly: from the last one that was given to it"
    with pytest.raises(BroadcastGap, match="were dropped before"):
        async with mesh.subscribe("news", start="1-1") as messages:
            await anext(messages)


async def test_subscriber_gets_broadcast_gap_if_an_unacknowledged_message_was_trimmed_from_the_topic(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mesh.publish("news", "old")
    with pytest.raises(RuntimeError):  # noqa: PT012
        async with mesh.subscribe("news", "desk", "head") as messages:
            async for _ in messages:
                raise RuntimeError
    monkeypatch.setattr(topics, "TOPIC_LENGTH", 1)
    for n in range(300):
        await mesh.publish("news", n)
    async with mesh.subscribe("news", "desk") as messages:
        with pytest.raises(BroadcastGap):
            await anext(messages)
        assert isinstance((await anext(messages)).payload, int)


async def test_publish_raises_if_a_subscriber_is_required_and_none_exists(mesh: Mesh) -> None:
    with pytest.raises(NoCapableAgent, match="topic news has no subscribers") as refused:
        await mesh.publish("news", require_subscriber=True)
    assert refused.value.reason == "no_subscriber"
    assert await mesh.store.command("EXISTS", mesh.keys.topic("news")) == 0
    async with mesh.subscribe("news"):
        await mesh.publish("news", require_subscriber=True)
    with pytest.raises(NoCapableAgent):
        await mesh.publish("news", require_subscriber=True)
    await read(mesh, [], 0, "desk")
    await mesh.publish("news", require_subscriber=True)


async def test_message_id_is_deduplicated_for_a_minute(mesh: Mesh) -> None:
    assert {await mesh.publish("news", 1, id="order-17") for _ in range(3)} == {"order-17"}
    assert await mesh.store.command("XLEN", mesh.keys.topic("news")) == 1
    assert 0 < await mesh.store.command("PTTL", f"{mesh.keys.prefix()}sent:news/order-17") <= 60_000


async def test_message_published_in_a_subscriber_loop_inherits_the_correlation_id_and_hop_count(mesh: Mesh) -> None:
    first = await mesh.publish("news", 0)
    heard: list[Message] = []
    with pytest.raises(HopLimit):  # noqa: PT012
        async with mesh.subscribe("news", "desk", "head") as messages:
            async for message in messages:
                heard.append(message)
                await mesh.publish("news", message.payload + 1)
    assert {message.correlation for message in heard} == {first}
    assert [message.hops for message in heard] == list(range(17))
    assert heard[1].causation == heard[0].id
    assert (await mesh.publish("news", "outside")) != first
    mesh.boundaries.messages = 0
    with pytest.raises(BudgetExceeded):
        await mesh.publish("news")


async def test_stopping_a_subscription_ends_iteration_after_the_current_message(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    for n in range(3):
        await mesh.publish("news", n)
    found = []
    async with mesh.subscribe("news", "desk", "head") as messages:
        async for message in messages:
            found.append(message.payload)
            messages.stop()
    assert found == [0]
    # Only `stop` can end this read in time.
    monkeypatch.setattr("streammesh.messaging.topics.LONGEST_READ_S", 600)
    async with mesh.subscribe("quiet", "desk", lease=600) as messages:
        asyncio.get_running_loop().call_later(0.05, messages.stop)
        async with asyncio.timeout(30):
            async for _ in messages:
                raise AssertionError


async def test_invalid_topic_options_raise(mesh: Mesh) -> None:
    for wrong in ({"start": "middle"}, {"lease": 0}, {"prefetch": 0}):
        with pytest.raises(ConfigError):
            mesh.subscribe("news", **wrong)
    with pytest.raises(InvalidName):
        mesh.subscribe("News: today")
    with pytest.raises(InvalidName):
        await mesh.publish("News: today")
    with pytest.raises(InvalidName):
        mesh.subscribe("news", "a b")
    with pytest.raises(ConfigError):
        await anext(mesh.subscribe("news"))
