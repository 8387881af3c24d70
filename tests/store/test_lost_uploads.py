"""A reference is written only if its value is complete and registered. Otherwise the writer uploads the value again.

Each kind of writer meets each kind of loss, before each of its calls that stores a piece or writes a reference.
"""

from __future__ import annotations

import asyncio
import subprocess
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Bid, CallForBids, Mesh, Run
from streammesh.errors import InvalidPayload, StoreUnavailable
from streammesh.serialization.large_reference import MARK
from streammesh.store.storage import large_values
from streammesh.store.store import Store
from streammesh.testing import working
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually
from tests.support.large_values_app import text_of
from tests.support.servers import Server
from tests.support.value_lifetimes import keys_of, reaches, remaining

#: It compresses to three pieces of `PIECE_BYTES`.
TEXT, PIECE_BYTES = "ab" * 530_000, 2500
WAIT = 30


def press(calls: Counter[str]) -> Agent:
    agent = Agent("press")
    agent.limit("presses", concurrency=1)

    def write(label: str = "") -> str:
        calls[label] += 1
        return TEXT

    agent.capability("write", retries=0)(write)

    @agent.bids("write")
    async def bid(call: CallForBids) -> Bid:
        return Bid(eta=1, cost=1)

    @agent.capability("echo", retries=0)
    async def echo(text: str) -> bool:
        return text == TEXT

    @agent.capability("limited", retries=0, limits=["presses"])
    async def limited(text: str) -> str:
        return text

    @agent.workflow("book")
    async def book(run: Run, how: str = "", text: str = "", label: str = "") -> Any:
        match how:
            case "step":
                return await run.step(write, label)
            case "task":
                return await run.call("echo", text=TEXT)
            case "child":
                return await run.child("book", text=TEXT)
            case "again":
                run.continue_as_new(text=TEXT)
            case "signal":
                text = await run.signal("text")
            case "skip":
                text = await run.call("unserved")
            case "fork":
                await run.step(write, label)
                await run.step(len, "")
            case "known":
                await run.signal("go")
                return text
            case "retry":
                text = await run.step(write, label)
                await run.step(lambda: 1 / (calls.update([f"tries of {label}"]) or calls[f"tries of {label}"] - 1))
        return text == TEXT

    return agent


async def finished(started: Awaitable[Any]) -> Any:
    return await (await started).result(timeout=WAIT)


async def many(mesh: Mesh, id: str) -> bool:
    tasks: list[Any] = await mesh.enqueue_many("echo", [{"text": ""}, {"text": TEXT}])
    return [await task.result(timeout=WAIT) for task in tasks] == [False, True]


async def batched(mesh: Mesh, id: str) -> bool:
    return await asyncio.gather(*(mesh.call("echo", text=TEXT, timeout=WAIT) for _ in range(2))) == [True, True]


async def duplicate(mesh: Mesh, id: str) -> Any:
    await mesh.enqueue("echo", text=TEXT, id=id)
    return await mesh.call("echo", text=TEXT, id=id, timeout=WAIT)


async def signal(mesh: Mesh, id: str) -> Any:
    run = await mesh.start("book", how="signal")
    await run.signal("text", TEXT)
    return await run.result(timeout=WAIT)


async def skip(mesh: Mesh, id: str) -> Any:
    run = await mesh.start("book", how="skip")

    async def open_paths() -> list[str]:
        return list((await run.head()).open)

    await run.skip((await eventually(open_paths))[0], TEXT)
    return await run.result(timeout=WAIT)


async def retry(mesh: Mesh, id: str) -> Any:
    run = await mesh.start("book", how="retry", label=id)
    await reaches(run, "failed")
    await run.retry()
    return await run.result(timeout=WAIT)


async def fork(mesh: Mesh, id: str, shard: int, **options: Any) -> bool:
    run = await mesh.start("book", how="fork", text=TEXT, label=id, id=mesh.keys.new_id(0))
    await run.result(timeout=WAIT)
    return bool(await finished(run.fork("len.0", id=mesh.keys.new_id(shard), **options)))


#: Each returns True or `TEXT` if its value arrived whole. The second argument is a unique ID.
WRITERS: dict[str, Callable[[Mesh, str], Awaitable[Any]]] = {
    "enqueue": lambda mesh, id: mesh.call("echo", text=TEXT, timeout=WAIT),
    "durable enqueue": lambda mesh, id: finished(mesh.enqueue("echo", text=TEXT, durability="primary")),
    "concurrent enqueues": batched,
    "duplicate": duplicate,
    "enqueue_many": many,
    "unique": lambda mesh, id: finished(mesh.enqueue("echo", text=TEXT, unique=id)),
    "debounce": lambda mesh, id: finished(mesh.enqueue("echo", text=TEXT, key=id, debounce=0.01)),
    "task result": lambda mesh, id: mesh.call("write", label=id, timeout=WAIT),
    "auction": lambda mesh, id: finished(mesh.auction("write", label=id)),
    "forwarded task": lambda mesh, id: mesh.call("limited", text=TEXT, id=mesh.keys.new_id(1), timeout=WAIT),
    "run input": lambda mesh, id: finished(mesh.start("book", text=TEXT)),
    "first signal": lambda mesh, id: finished(mesh.start("book", how="signal", signals=[("text", TEXT)])),
    "signal": signal,
    "skip": skip,
    "step and run result": lambda mesh, id: finished(mesh.start("book", how="step", label=id)),
    "task effect": lambda mesh, id: finished(mesh.start("book", how="task")),
    "child effect": lambda mesh, id: finished(mesh.start("book", how="child")),
    "continue as new": lambda mesh, id: finished(mesh.start("book", how="again")),
    "retry": retry,
    "fork": lambda mesh, id: fork(mesh, id, 1),
    "fork with input": lambda mesh, id: fork(mesh, id, 0, input={"how": "fork", "text": TEXT, "label": id}),
}


#: This has to be atomic. Otherwise a concurrent writer could become a value's holder between the check and the damage.
DAMAGE = """
local index, kind = KEYS[1], ARGV[1]
for _, id in ipairs(redis.call('ZRANGE', index, 0, -1)) do
  local value, pieces = index .. id, index .. id .. ':pieces'
  if redis.call('HEXISTS', value, 'used') == 0 then
    if kind == 'swept' then
      redis.call('HSET', value, 'at', 0)
      redis.call('ZADD', index, 0, id)
    elseif kind == 'latest' and redis.call('HLEN', pieces) > 1 then
      redis.call('HDEL', pieces, redis.call('HLEN', pieces) - 1)
      redis.call('HDEL', value, 'whole')
    else
      redis.call('DEL', value, pieces)
      redis.call('ZREM', index, id)
    end
  end
end
"""


class Losses:
    """Damages the values that have no holder yet, before the call number ``point``.

    - 'all': Redis returns to a state without them.
    - 'latest': Redis loses only the latest piece or registration.
    - 'swept': their writer has waited for over an hour, and a sweep has begun. It deletes the objects after the call.
    """

    def __init__(self, mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
        self.mesh, self.kind, self.point, self.calls, self.repeat = mesh, "", -1, 0, False
        run = Store.run

        async def losing(
            store: Store, name: str, keys: Any, args: Sequence[Any], link: Any = None, *more: Any, **options: Any
        ) -> Any:
            doomed = []
            if link is not None and (name == "value_put" or any(MARK in str(arg) for arg in args)):
                self.calls += 1
                if self.calls == self.point or (self.repeat and name != "value_put"):
                    doomed = await self.damage(keys[0])
            try:
                return await run(store, name, keys, args, link, *more, **options)
            finally:
                for id in doomed:
                    assert mesh.store.external
                    await mesh.store.external.delete(f"values/{id}.json.gz")
                    await mesh.store.command("ZADD", f"{keys[0]}large:~", "XX", 0, id)

        monkeypatch.setattr(Store, "run", losing)

    async def damage(self, prefix: str) -> list[str]:
        await self.mesh.store.command("EVAL", DAMAGE, 1, f"{prefix}large:~", self.kind)
        doomed: list[str] = []
        while self.kind == "swept":
            more, *ids = await self.mesh.store.run("value_sweep", [prefix], [3_600_000, 1])
            doomed += ids
            if not more:
                break
        return doomed


@pytest.fixture
def place(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_values, "PIECE_BYTES", PIECE_BYTES)
    if request.param == "storage":
        monkeypatch.setenv("STREAMMESH_STORAGE_URL", request.getfixturevalue("directory_url"))


async def assert_nothing_is_left(mesh: Mesh) -> None:
    for shard in range(mesh.keys.shards):
        for pattern in ("task:*", "auction:*", "run:*", "large:[^~]*"):
            for key in await keys_of(mesh, shard, pattern):
                await mesh.store.command("DEL", key)
    assert await remaining(mesh) == []


QUICK = ("enqueue", "enqueue_many", "task result", "signal", "step and run result")
CASES = [
    pytest.param(writer, place, kind, marks=() if writer in QUICK and kind == "all" else pytest.mark.slow)
    for writer in WRITERS
    for place, kinds in (("redis", ("all", "latest", "swept")), ("storage", ("all", "swept")))
    for kind in kinds
]


async def survives(url: str, namespace: str, monkeypatch: pytest.MonkeyPatch, *cases: tuple[str, str, bool]) -> None:
    """Run each (writer, kind of loss, whether only its last call meets the loss)."""
    calls = Counter[str]()
    async with Mesh.connect(url, namespace=namespace, shards=2) as mesh:
        losses, ids = Losses(mesh, monkeypatch), map(str, count())
        async with working(mesh, press(calls)):
            for writer, losses.kind, only_last in cases:
                losses.point, losses.calls = -1, 0
                assert await WRITERS[writer](mesh, next(ids)) in (True, TEXT)
                assert losses.calls >= 2
                for point in [losses.calls] if only_last else range(1, losses.calls + 1):
                    losses.point, losses.calls = point, 0
                    whole = await WRITERS[writer](mesh, next(ids)) in (True, TEXT)
                    assert whole, (writer, point)
        assert {times for label, times in calls.items() if label.isdigit()} <= {1}
        await assert_nothing_is_left(mesh)


@pytest.mark.parametrize(("writer", "place", "kind"), CASES, indirect=["place"])
async def test_large_value_arrives_intact_if_its_upload_is_lost_at_any_stage(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch, writer: str, place: None, kind: str
) -> None:
    await survives(url, namespace, monkeypatch, (writer, kind, False))


@pytest.mark.costly
@pytest.mark.parametrize(("place", "kind"), [("redis", "latest"), ("storage", "swept")], indirect=["place"])
async def test_every_operation_reuploads_a_large_value_that_is_lost_before_the_reference_is_written(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch, place: None, kind: str
) -> None:
    await survives(url, namespace, monkeypatch, *((writer, kind, True) for writer in WRITERS))


@pytest.mark.parametrize("place", ["storage"], indirect=True)
async def test_nothing_is_left_if_a_writer_releases_a_value_while_the_sweep_deletes_it(
    place: None, mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = await mesh.queue.values.stored(f'"{TEXT}"'.encode(), 0)
    await mesh.queue.values.release(body)
    command = Store.command

    async def releasing_after(store: Store, *args: Any, **options: Any) -> Any:
        reply = await command(store, *args, **options)
        if args[0] != "ZREM":
            await mesh.queue.values.release(body)
        return reply

    await mesh.store.command("ZADD", mesh.keys.values(0), "XX", 0, body.upload.large.id)
    with monkeypatch.context() as patch:
        patch.setattr(Store, "command", releasing_after)
        await mesh.queue.values.sweep(0)
    await mesh.queue.values.release(body)
    assert await remaining(mesh) == []


@pytest.mark.parametrize("place", ["redis"], indirect=True)
async def test_enqueue_raises_store_unavailable_if_redis_keeps_losing_the_uploaded_payload(
    place: None, mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    Losses(mesh, monkeypatch).repeat = True
    with pytest.raises(StoreUnavailable, match="lost a large value"):
        await mesh.enqueue("echo", text=TEXT, id="a")
    assert not await keys_of(mesh, 0, "task:*")


@pytest.mark.parametrize("place", ["storage"], indirect=True)
async def test_run_that_returns_a_large_input_from_an_earlier_release_stores_a_copy_and_keeps_the_input(
    place: None, mesh: Mesh
) -> None:
    run = await mesh.start("book", how="known", text=TEXT)
    (old,) = await mesh.store.command("ZRANGE", mesh.keys.values(0), 0, -1)
    await mesh.store.command("DEL", mesh.keys.values(0), mesh.keys.value(old))
    await run.signal("go")
    async with working(mesh, press(Counter())):
        assert await run.result(timeout=WAIT) == TEXT
    assert old not in (await run.head()).fields["result"]
    await remaining(mesh)
    assert (await run.history())[0]["input"]["text"] == TEXT


@pytest.mark.parametrize("place", ["redis"], indirect=True)
async def test_run_fork_raises_invalid_payload_if_a_large_value_of_the_original_run_is_missing(
    place: None, mesh: Mesh
) -> None:
    async with working(mesh, press(Counter())):
        run = await mesh.start("book", how="fork", text=TEXT)
        await run.result(timeout=WAIT)
    await mesh.store.command("DEL", *await keys_of(mesh, 0, "large:~*"))
    with pytest.raises(InvalidPayload, match="is missing"):
        await run.fork("len.0", id="copy")
    assert not await keys_of(mesh, 0, "run:copy")


OLD = """
import asyncio, sys
from streammesh import Mesh
async def main():
    async with Mesh.connect(sys.argv[1], namespace=sys.argv[2]) as mesh:
        await mesh.start("book", how="known", text="ab" * 530_000, id="old", signals=[("go", None)])
asyncio.run(main())
"""


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("place", ["redis", "storage"], indirect=True)
async def test_large_value_stored_by_release_0_3_is_used_without_a_second_upload(
    place: None, mesh: Mesh, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    command, env = release_python("-c", OLD, mesh.url, mesh.namespace), unpack_release("a1d1212c", tmp_path / "old")
    if mesh.store.external:
        env = {**env, "STREAMMESH_STORAGE_URL": mesh.store.external.url}
    await asyncio.to_thread(subprocess.run, command, env=env, check=True, timeout=60)
    async with working(mesh, press(Counter())):
        assert await mesh.run("old").result(timeout=WAIT) == TEXT
    assert "uploading it again" not in caplog.text


async def test_large_payload_is_intact_if_redis_restarts_from_a_snapshot_during_the_upload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, text, run, pieces = Server("redis", tmp_path, {"appendonly": "no"}), text_of(3), Store.run, count()

    async def restarting(
        store: Store, name: str, keys: Any, args: Any, link: Any = None, *more: Any, **options: Any
    ) -> Any:
        number = next(pieces) if name == "value_put" and link is not None else None
        if number == 1:
            await store.command("SAVE")
        elif number == 3:
            server.kill()
            server.start()
        return await run(store, name, keys, args, link, *more, **options)

    monkeypatch.setattr(Store, "run", restarting)
    server.start()
    try:
        async with Mesh.connect(server.url) as mesh:
            task = await mesh.enqueue("measure", text=text)
            assert next(pieces) > 4
            assert (await task.record()).payload == {"text": text}
    finally:
        server.kill()
