"""A run has one chunk stream, which carries `run.emit` values and the chunks of steps that opt in."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Chunk, Mesh, Restarted, Run, TaskContext
from streammesh.errors import InvalidPayload, RunFailed, RunNotFound
from tests.support.library import library, reaches
from tests.support.serving import Serve
from tests.tasks.test_streaming import values

pytestmark = pytest.mark.sharded


async def test_run_stream_has_workflow_and_step_chunks_exactly_once(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.capability("write", retries=1)
    async def write(ctx: TaskContext, word: str) -> str:
        ctx.emit(word)
        if ctx.failures < 1:
            raise OSError("out of ink")
        return word

    @agent.workflow("tale")
    async def tale(run: Run) -> str:
        run.emit("begins")
        await run.signal("go")
        run.emit({"then": 1})
        word: str = await run.call("write", word="middle", emit_to="run")
        await run.call("write", word="silent")
        run.emit("waits")
        # Parked here, and replayed from the start when the signal comes.
        await run.signal("go")
        run.emit("ends")
        return word

    await serve(agent)
    run = await mesh.start("tale")
    reading = asyncio.create_task(_parts(mesh, run.id))
    for _ in range(2):
        await reaches(run, "parked")
        await run.signal("go")
    assert await run.result(20) == "middle"
    parts = await reading
    assert [(part.step, part.attempt, getattr(part, "value", Restarted)) for part in parts] == [
        ("", 0, "begins"),
        ("", 0, {"then": 1}),
        ("write.0", 1, "middle"),
        ("write.0", 2, Restarted),
        ("write.0", 2, "middle"),
        ("", 0, "waits"),
        ("", 0, "ends"),
    ]
    for number, part in enumerate(parts):
        assert [one async for one in run.stream(part.cursor)] == parts[number + 1 :]
    record = await mesh.store.command("HGETALL", mesh.keys.run(run.id))
    assert "begins" not in str(record) + str(await run.history())


@pytest.mark.full
async def test_workflow_can_emit_thousands_of_chunks_without_waiting(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("many")
    async def many(run: Run) -> None:
        for n in range(3_000):
            run.emit(n)
        await run.signal("go")

    await serve(agent)
    run = await mesh.start("many")
    await reaches(run, "parked")
    await run.signal("go")
    assert await values(run.stream()) == [*range(3_000)]
    # Each entry takes the server as long as a task does, and it does nothing else meanwhile.
    assert await mesh.store.command("XLEN", mesh.keys.prefix(mesh.keys.shard_of(run.id)) + f"chunks:run {run.id}") < 40


async def _parts(mesh: Mesh, id: str) -> list[Chunk | Restarted]:
    return [part async for part in mesh.run(id).stream()]


async def test_stream_continues_across_continue_as_new(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.capability("tell")
    async def tell(ctx: TaskContext, word: str) -> None:
        ctx.emit(word)

    @agent.workflow("rounds")
    async def rounds(run: Run, left: int) -> None:
        run.emit(f"{left}a")
        await run.call("tell", word=f"{left}!", emit_to="run")
        run.emit(f"{left}b")
        if left > 1:
            run.continue_as_new(left=left - 1)

    await serve(agent)
    run = await mesh.start("rounds", left=3, id="the-run")
    assert await values(run.stream()) == ["3a", "3!", "3b", "2a", "2!", "2b", "1a", "1!", "1b"]
    # Another run of that id has nothing of the one before.
    run = await mesh.start("rounds", left=1, id="the-run", on_conflict="replace")
    assert await values(run.stream()) == ["1a", "1!", "1b"]


async def test_invalid_emit_or_stream_request_raises_an_error(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("wrong")
    async def wrong(run: Run) -> None:
        with pytest.raises(InvalidPayload, match="chunk"):
            run.emit(object())
        await run.call("double", n=1, emit_to="me")  # type: ignore[call-overload]

    await serve(agent)
    with pytest.raises(RunFailed, match="emit_to"):
        await (await mesh.start("wrong")).result(10)
    with pytest.raises(RunNotFound):
        await values(mesh.run("nobody").stream())
