"""Children and roles that are called with ``emit_to="run"`` speak in their parent's stream."""

from __future__ import annotations

import asyncio
from dataclasses import asdict
from typing import Any

import pytest

from streammesh import Agent, Ballot, Chunk, Mesh, Restarted, Run, RunHandle, TaskContext
from streammesh.errors import RunFailed
from streammesh.gateway.http import _event
from streammesh.testing import run_until_idle
from tests.cli.conftest import Cli
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


async def spoken(run: RunHandle[Any]) -> list[tuple[str, Any]]:
    return [(part.speaker, getattr(part, "value", Restarted)) async for part in run.stream()]


async def test_each_chunk_names_its_role_and_child_in_every_client(
    mesh: Mesh, serve: Serve, url: str, namespace: str
) -> None:
    agent = Agent("legal")

    @agent.capability("write", retries=1)
    async def write(ctx: TaskContext) -> None:
        ctx.emit("final" if ctx.failures else "draft")
        if not ctx.failures:
            raise OSError("out of ink")

    @agent.workflow("aide")
    async def aide(run: Run) -> None:
        await run.call("write", emit_to="run")

    @agent.votes()
    async def expert(run: Run, ballot: Ballot) -> str:
        run.emit({"round": 1})
        await run.child(aide.with_options(emit_to="run"))
        await run.child("aide")
        return "yes"

    @agent.workflow("review")
    async def review(run: Run) -> None:
        run.emit("opens")
        await run.vote("Sign?", ["yes", "no"], roles=["legal"], emit_to="run")
        await run.vote("Quietly?", ["yes", "no"], roles=["legal"])
        run.emit("closes")

    run = await mesh.start("review")
    await run_until_idle(mesh, agent)
    assert await spoken(run) == [
        ("", "opens"),
        ("legal", {"round": 1}),
        *(("legal/aide", value) for value in ("draft", Restarted, "final")),
        ("", "closes"),
    ]
    parts = [part async for part in run.stream()]
    assert [b'"speaker":"legal/aide"' in _event(part) for part in parts] == [False, False, True, True, True, False]
    assert list(asdict(parts[2])) == ["value", "attempt", "cursor", "step"]
    assert Chunk(**asdict(parts[2])).speaker == "legal/aide"

    cli = Cli(url, namespace)
    text = await asyncio.to_thread(cli.ok, "run", "stream", run.id)
    assert text.lines == ["opens", '[legal] {"round": 1}', "[legal/aide] draft", "[legal/aide] final", "[run] closes"]
    lines = await asyncio.to_thread(cli.ok, "run", "stream", run.id, "--json")
    assert [line.get("speaker") for line in lines.objects] == [part.speaker or None for part in parts]


async def test_emit_to_among_keyword_inputs_is_a_field_of_the_child(mesh: Mesh) -> None:
    agent = Agent("desk")

    @agent.workflow("echo")
    async def echo(run: Run, emit_to: str) -> str:
        run.emit(emit_to)
        return emit_to

    @agent.workflow("parent")
    async def parent(run: Run) -> list[str]:
        return [
            await run.child("echo", emit_to="run"),
            await run.child(echo, emit_to="kafka"),
            await run.child("echo", {"emit_to": "both"}, emit_to="run", id="named"),
        ]

    run = await mesh.start("parent")
    await run_until_idle(mesh, agent)
    assert (await run.result(30), await spoken(run)) == (["run", "kafka", "both"], [("named", "both")])


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (lambda run: run.vote("Sign?", ["yes", "no"], emit_to="run"), "InvalidVote.*needs roles="),
        (lambda run: run.collect("review", emit_to="run"), "InvalidVote.*needs roles="),
        (lambda run: run.collect("review", roles=["legal"], emit_to="parent"), "InvalidVote.*emit_to"),
        (lambda run: run.child("other", {"a": 1}, emit_to="parent"), "InvalidPayload.*emit_to"),
    ],
)
async def test_unusable_emit_to_is_rejected(mesh: Mesh, call: Any, problem: str) -> None:
    agent = Agent("desk")

    @agent.workflow("parent")
    async def parent(run: Run) -> None:
        await call(run)

    run = await mesh.start("parent")
    await run_until_idle(mesh, agent)
    with pytest.raises(RunFailed, match=problem):
        await run.result(30)


@pytest.mark.parametrize("replaced", [False, True])
async def test_detached_child_speaks_across_continue_as_new_but_not_to_a_replacement(
    mesh: Mesh, serve: Serve, replaced: bool
) -> None:
    agent, proceed = Agent("desk"), asyncio.Event()

    @agent.capability("write")
    async def write(ctx: TaskContext) -> None:
        ctx.emit("one")
        await proceed.wait()
        ctx.emit("two")

    @agent.workflow("aide")
    async def aide(run: Run) -> None:
        await run.call("write", emit_to="run")

    @agent.workflow("parent")
    async def parent(run: Run, first: bool) -> None:
        if first:
            await run.child("aide", {}, id="aide", wait=False, emit_to="run")
        run.set_status(first=first)
        await run.signal("go")
        if first:
            run.continue_as_new(first=False)

    async def is_second() -> bool:
        return await run.status() == {"first": False}

    await serve(agent)
    run = await mesh.start("parent", first=True, id="p")
    stream = run.stream()
    assert (await anext(stream)).speaker == "aide"
    await stream.aclose()
    await (mesh.start("parent", first=False, id="p", on_conflict="replace") if replaced else run.signal("go"))
    await eventually(is_second)
    proceed.set()
    await mesh.run("p:aide").result(30)
    await run.signal("go")
    assert await spoken(run) == ([] if replaced else [("aide", "one"), ("aide", "two")])
