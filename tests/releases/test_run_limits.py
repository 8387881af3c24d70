"""Limits on runs, with the runs and ACL users that release 0.3, which had no such limits, has left in a mesh."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.testing import run_until_idle, working
from tests.cli.conftest import Cli
from tests.limits.chats import Chats, end, lines_left, start
from tests.releases.release_code import release_python, unpack_release
from tests.support.acl_users import Users
from tests.support.serving import Serve

pytestmark = [pytest.mark.full, pytest.mark.sharded]

Old = Callable[[str], Awaitable[str]]

OLD_AGENT = """
from streammesh import Agent
agent = Agent("old")

@agent.workflow("turn")
async def turn(run, name):
    return await run.signal("end")

for id in ("a:a1", "a:a2"):
    mesh.run(id).signal("end")
mesh.wait(lambda inner: agent.serve(inner, burst=True))
"""
OLD_ROLES = """
import json
from streammesh.inspection.acl_roles import acl_rule
print(json.dumps([acl_rule(role, mesh.namespace) for role in ("agent", "producer", "observer")]))
"""


@pytest.fixture
def old(mesh: Mesh, tmp_path: Path) -> Old:
    """``await old(code)`` runs code with a synchronous client ``mesh`` of release 0.3, and returns its output."""
    env = unpack_release("a1d1212c", tmp_path / "release")
    connect = f"from streammesh.sync import Mesh\nmesh = Mesh.connect({mesh.url!r}, namespace={mesh.namespace!r})\n"

    def run(code: str) -> str:
        command = release_python("-c", f"{connect}{code}\nmesh.close()")
        return subprocess.check_output(command, env=env, cwd=tmp_path, text=True, timeout=60)

    return lambda code: asyncio.to_thread(run, code)


@pytest.mark.costly
async def test_runs_that_an_old_agent_has_ended_leak_no_slot(mesh: Mesh, serve: Serve, old: Old) -> None:
    a1, a2, a3 = await start(mesh, "a1", "a2", "a3")
    await run_until_idle(mesh, Chats().agent)
    await old(OLD_AGENT)
    assert [(await run.head()).state for run in (a1, a2, a3)] == ["succeeded", "succeeded", "parked"]
    await serve(Chats().agent)
    await end(a3)
    assert await lines_left(mesh) == []


@pytest.mark.costly
async def test_old_acl_rules_allow_limits_on_runs(mesh: Mesh, old: Old, request: pytest.FixtureRequest) -> None:
    if request.config.option.cluster:
        pytest.skip("not applicable: the users are created on a single server")
    async with AsyncExitStack() as stack:
        users = stack.enter_context(closing(Users(mesh.url)))
        *urls, observer = [users(*rule.split()) for rule in json.loads(await old(OLD_ROLES))]
        agent, producer = [await stack.enter_async_context(Mesh.connect(url, namespace=mesh.namespace)) for url in urls]
        (a1,) = await start(producer, "a1")
        await stack.enter_async_context(working(agent, Chats().agent))
        a2, a3 = await start(producer, "a2", "a3")
        for words, expected in (("run explain a:a3", "position 2"), ("limits show chat", "a:a1")):
            assert expected in (await asyncio.to_thread(Cli(observer, mesh.namespace).ok, *words.split())).out
        await a2.cancel()
        await start(producer, "a1", on_conflict="replace")
        await end(a3, a1)
        assert [refusal for refusal in users.refused() if "(lua)" in refusal] == []
