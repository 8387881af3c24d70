"""A running task streams chunks in order to any number of readers, even if its agent is killed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from streammesh import Agent, Chunk, Idle, Mesh, Restarted, TaskContext
from streammesh.errors import InvalidPayload, PayloadTooLarge, StreamGap, TaskNotFound
from streammesh.store.reply_waits import NewReply
from streammesh.tasks.result_stream import EmittedChunks
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


@pytest.fixture
def go_on() -> asyncio.Event:
    return asyncio.Event()


async def values(parts: AsyncIterator[Chunk | Restarted]) -> list[object]:
    return [part.value if isinstance(part, Chunk) else part async for part in parts]


def writer(go_on: asyncio.Event) -> Agent:
    agent = Agent("writer")

    @agent.capability("write", retries=1)
    async def write(ctx: TaskContext, words: list[str], fails: int = 0) -> int:
        for word in words:
            ctx.emit(word)
        if ctx.failures < fails:
            raise OSError("out of ink")
        await go_on.wait()
        ctx.emit({"end": True})
        return len(words)

    @agent.capability("in-a-thread")
    def in_a_thread(ctx: TaskContext, count: int) -> None:
        for number in range(count):
            ctx.emit(number)

    @agent.capability("much")
    async def much(ctx: TaskContext, drained: bool) -> None:
        for _ in range(40):
            ctx.emit("x" * 60_000)
            if drained:
                await ctx.drain()
        await go_on.wait()
        ctx.emit("end")

    return agent


async def test_chunks_arrive_while_the_task_is_running(mesh: Mesh, serve: Serve, go_on: asyncio.Event) -> None:
    await serve(writer(go_on))
    task = await mesh.enqueue("write", words=["once", "upon"])
    seen, places = [], []
    async for chunk in task.stream():
        assert isinstance(chunk, Chunk)
        seen.append(chunk.value)
        places.append(chunk.cursor)
        if chunk.value == "upon":
            assert (await task.record()).state == "running"
            go_on.set()
    assert seen == ["once", "upon", {"end": True}]
    assert await task.result(30) == 2
    for number, place in enumerate(places):
        assert await values(mesh.task(task.id).stream(after=place)) == seen[number + 1 :]


@pytest.mark.full
async def test_chunks_emitted_by_a_sync_handler_reach_many_readers_in_order(
    mesh: Mesh, serve: Serve, go_on: asyncio.Event
) -> None:
    task, long = await mesh.enqueue("in-a-thread", count=20), await mesh.enqueue("in-a-thread", count=3000)
    readers = [asyncio.create_task(values(task.stream())) for _ in range(1000)]
    other = asyncio.create_task(values(long.stream()))
    await serve(writer(go_on))
    for found in await asyncio.gather(*readers):
        assert found == list(range(20))
    assert await other == list(range(3000))
    if mesh.store.is_real_server:
        # Other tests have agents on this server, in databases of their own.
        own = f" db={(await mesh.store.command('CLIENT', 'INFO')).partition(' db=')[2].split()[0]} "
        connections = (await mesh.store.command("CLIENT", "LIST")).splitlines()
        assert 0 < len([one for one in connections if f"name={mesh.store.name}:" in one and own in one]) <= 16


async def test_the_work_to_subscribe_readers_of_one_task_grows_linearly(mesh, serve, go_on, monkeypatch):
    begun, begin = [], NewReply.begin
    monkeypatch.setattr(NewReply, "begin", lambda wait, position: begun.append(wait) or begin(wait, position))
    task = await mesh.enqueue("in-a-thread", count=1)
    readers = asyncio.gather(*(values(task.stream()) for _ in range(50)))
    await serve(writer(go_on))
    assert await readers == [[0]] * 50
    assert 0 < len(begun) <= 100


async def test_retry_emits_a_restart_marker_and_new_chunks(mesh: Mesh, serve: Serve, go_on: asyncio.Event) -> None:
    go_on.set()
    await serve(writer(go_on))
    task = await mesh.enqueue("write", words=["a", "b"], fails=1)
    parts = [part async for part in task.stream()]
    assert [(part.attempt, getattr(part, "value", Restarted)) for part in parts] == [
        (1, "a"),
        (1, "b"),
        (2, Restarted),
        (2, "a"),
        (2, "b"),
        (2, {"end": True}),
    ]
    for number, part in enumerate(parts):
        assert [one async for one in task.stream(part.cursor)] == parts[number + 1 :]


async def test_agent_that_lost_the_task_cannot_emit_chunks(mesh: Mesh, serve: Serve, go_on: asyncio.Event) -> None:
    id = await serve(writer(go_on))
    task = await mesh.enqueue("write", words=["a"])
    await anext(task.stream())
    add = mesh.queue.chunks.add
    # The second is repeated, as after a lost reply.
    assert await add(id, [EmittedChunks(task.id, 1, 1, [b'"b"']), EmittedChunks(task.id, 1, 1, [b'"b"'])]) == [
        True,
        True,
    ]
    assert await add(id, [EmittedChunks(task.id, 2, 0, [b'"c"'])]) == [False]
    assert await add("other.9", [EmittedChunks(task.id, 1, 0, [b'"c"'])]) == [False]
    go_on.set()
    await task.result(30)
    assert await values(task.stream()) == ["a", "b"]


async def test_chunks_over_the_buffer_limit_are_dropped_and_the_reader_gets_a_stream_gap_error(
    mesh: Mesh, serve: Serve, go_on: asyncio.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    await serve(writer(go_on))
    task = await mesh.enqueue("much", drained=False)
    go_on.set()
    assert len(await values(task.stream())) == 41
    monkeypatch.setattr("streammesh.agent.tasks.chunk_writer.MAX_OVERFLOW_BYTES", 0)
    task = await mesh.enqueue("much", drained=True)
    assert len(await values(task.stream())) == 41
    task, found = await mesh.enqueue("much", drained=False), list[object]()

    async def read() -> None:
        async for part in task.stream():
            found.append(part)

    with pytest.raises(StreamGap, match="chunks of task") as gap:
        await read()
    assert 10 < len(found) < 40
    # Also the last one, behind which no other shows that it is missing.
    assert gap.value.lost == 41 - len(found)
    assert await values(task.stream(gap.value.cursor)) == []


async def test_reading_trimmed_chunks_raises_stream_gap(mesh: Mesh, serve: Serve, go_on: asyncio.Event) -> None:
    await serve(writer(go_on))
    go_on.set()
    task = await mesh.enqueue("write", words=["a"])
    parts = [part async for part in task.stream()]
    await mesh.store.command("XDEL", mesh.keys.chunks(task.id), parts[0].cursor.partition("/")[0])
    with pytest.raises(StreamGap) as gap:
        await values(task.stream(after=parts[0].cursor))
    assert gap.value.lost is None


async def test_unknown_task_bad_cursor_and_oversized_chunk_raise(mesh: Mesh) -> None:
    with pytest.raises(TaskNotFound):
        await values(mesh.task("nobody").stream())
    with pytest.raises(InvalidPayload, match="cursor"):
        await values(mesh.task("nobody").stream(after="17"))
    given: list[object] = []
    context = TaskContext.fake(emit=given.append)
    context.emit({"a": (1, 2)})
    assert given == [{"a": [1, 2]}]
    with pytest.raises(PayloadTooLarge, match="chunk"):
        context.emit("x" * 70_000)


async def test_task_stream_yields_idle_markers_while_the_handler_emits_nothing_and_loses_no_chunks(
    mesh: Mesh, serve: Serve, go_on: asyncio.Event
) -> None:
    await serve(writer(go_on))
    task = await mesh.enqueue("write", words=["first"])
    seen: list[object] = []
    async for part in task.stream(idle=0.01):
        seen.append(part.value if isinstance(part, Chunk) else part)
        if "first" in seen and seen[-3:] == [Idle()] * 3:
            go_on.set()
    assert [part for part in seen if part != Idle()] == ["first", {"end": True}]
    with pytest.raises(InvalidPayload, match="idle"):
        await anext(task.stream(idle=0))
