"""A run's headers: the workflow reads them, and its tasks and children inherit them."""

from __future__ import annotations

from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, TaskContext
from streammesh.errors import InvalidPayload
from streammesh.testing import assert_replays
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def _agent() -> Agent:
    agent = Agent("tenants")

    @agent.capability("peek")
    async def peek(ctx: TaskContext, note: str = "") -> list[Any]:
        return [dict(ctx.headers), ctx.key]

    @agent.workflow("inner")
    async def inner(run: Run, headers: str = "") -> list[Any]:
        return [dict(run.headers), (await run.call("peek"))[0], headers]

    @agent.workflow("outer")
    async def outer(run: Run, again: bool = True) -> dict[str, Any]:
        if again:
            run.continue_as_new(again=False)
        return {
            "task": (await run.call("peek", note=run.headers["tenant"], headers={"user": "bob"}))[0],
            "map": await run.map("peek", [{}], key="acme"),
            "child": await run.child("inner"),
            "mapping": await run.child("inner", {}, headers={"user": "eve"}),
            "typed": await run.child(inner.with_options(headers={"user": "eve"})),
            "field": await run.child("inner", headers="an input"),
        }

    return agent


async def test_tasks_and_children_inherit_headers_unless_the_call_overrides_them(mesh: Mesh, serve: Serve) -> None:
    agent = _agent()
    await serve(agent)
    own = {"tenant": 'a/"c"mé', "user": "ada"}
    run = await mesh.start("outer", headers=own)
    eve = own | {"user": "eve"}
    assert await run.result(30) == {
        "task": own | {"user": "bob"},
        "map": [[own, "acme"]],
        "child": [own, own, ""],
        "mapping": [eve, eve, ""],
        "typed": [eve, eve, ""],
        "field": [own, own, "an input"],
    }
    assert (await run.head()).headers == own
    assert_replays(agent, await run.history(), id=run.id)


async def test_run_whose_headers_are_stored_in_the_old_format_still_gets_its_headers(mesh: Mesh, serve: Serve) -> None:
    run = await mesh.start("inner", id="old")
    await mesh.store.command("HSET", mesh.keys.run("old"), "header.tenant", "acme")
    await serve(_agent())
    assert await run.result(30) == [{"tenant": "acme"}, {"tenant": "acme"}, ""]


@pytest.mark.parametrize("form", ["name", "function", "with_options"])
async def test_start_many_gives_each_run_the_headers(mesh: Mesh, serve: Serve, form: str) -> None:
    agent, headers = Agent("tenants"), {"tenant": "acme"}

    @agent.workflow("whose")
    async def whose(run: Run) -> dict[str, str]:
        return dict(run.headers)

    await serve(agent)
    if form == "with_options":
        runs = await mesh.start_many(whose.with_options(headers=headers), [{}, {}])
    else:
        runs = await mesh.start_many("whose" if form == "name" else whose, [{}, {}], headers=headers)
    assert await mesh.results(runs, timeout=30) == [headers, headers]
    assert len(await mesh.runs(header=headers)) == 2


async def test_start_many_raises_for_invalid_headers(mesh: Mesh) -> None:
    with pytest.raises(InvalidPayload):
        await mesh.start_many("whose", [{}], headers={"id": "1"})
    assert not await mesh.runs()
