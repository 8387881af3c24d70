"""Spellings from the first release still work, and warn with the name of the replacement."""

from __future__ import annotations

import importlib
import json
import re
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

import streammesh
from streammesh import Agent, Mesh, Run, errors, sync
from streammesh.testing import MeshClock, run_until_idle


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("streammesh.Call", "streammesh.CallForBids", streammesh.CallForBids),
        ("streammesh.PeerInfo", "streammesh.AgentInfo", streammesh.AgentInfo),
        ("streammesh.Record", "streammesh.TaskRecord", streammesh.TaskRecord),
        ("streammesh.State", "streammesh.TaskState", streammesh.TaskState),
        ("streammesh.errors.Defer", "streammesh.Defer", streammesh.Defer),
        ("streammesh.errors.Refuse", "streammesh.Refuse", streammesh.Refuse),
        ("streammesh.errors.Reject", "streammesh.Reject", streammesh.Reject),
        ("streammesh.errors.Retry", "streammesh.Retry", streammesh.Retry),
        ("streammesh.movable.MeshClock", "streammesh.testing.MeshClock", MeshClock),
    ],
)
def test_deprecated_name_resolves_to_the_current_class(old: str, new: str, expected: type) -> None:
    module, _, name = old.rpartition(".")
    with pytest.warns(DeprecationWarning, match=re.escape(f"{old} is deprecated; use {new}")) as caught:
        assert getattr(importlib.import_module(module), name) is expected
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize("module", [streammesh, errors])
def test_unknown_name_raises_attribute_error(module: object) -> None:
    with pytest.raises(AttributeError, match="has no attribute 'Retyr'"):
        module.Retyr  # noqa: B018


async def test_runs_accepts_the_deprecated_status_argument(mesh: Mesh) -> None:
    await mesh.start("publish", id="open")
    await (await mesh.start("publish", id="ended")).terminate()
    with pytest.warns(DeprecationWarning, match="status= is deprecated; use state=") as caught:
        assert [run.id for run in await mesh.runs(status="open")] == ["open"]
    assert [warning.filename for warning in caught] == [__file__]
    assert [run.id for run in await mesh.runs("open")] == ["open"]
    with pytest.raises(TypeError, match="pass only state="):
        await mesh.runs("open", status="failed")


def test_sync_runs_accepts_the_deprecated_status_argument(url: str, namespace: str) -> None:
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        mesh.start("publish", id="open")
        mesh.start("publish", id="ended").terminate()
        with pytest.warns(DeprecationWarning, match="use state="):
            assert [run.id for run in mesh.runs(status="open")] == ["open"]
        assert [run.id for run in mesh.runs("open")] == ["open"]


def command(mesh: Mesh, *words: str) -> tuple[list[dict], str]:
    """The JSON lines that a command prints, and its stderr."""
    program = [sys.executable, "-m", "streammesh", "--url", mesh.url, "--namespace", mesh.namespace, "--json"]
    done = subprocess.run([*program, *words], capture_output=True, text=True, check=True, timeout=60)
    return [json.loads(line) for line in done.stdout.splitlines()], done.stderr


async def test_run_ls_accepts_the_deprecated_status_flag(mesh: Mesh) -> None:
    await mesh.start("publish", id="open")
    await (await mesh.start("publish", id="ended")).terminate()
    runs, warning = command(mesh, "run", "ls", "--status", "open")
    assert [run["id"] for run in runs] == ["open"]
    assert "Use --state" in warning


async def test_agents_members_accepts_the_deprecated_since_flag(mesh: Mesh) -> None:
    agent = Agent("studio")
    agent.capability("resize")(lambda: None)
    await run_until_idle(mesh, agent)
    (first, *later), _ = command(mesh, "agents", "members")
    assert later
    found, warning = command(mesh, "agents", "members", "--since", first["cursor"])
    assert found == later
    assert "Use --after" in warning


async def test_schedule_next_command_accepts_its_deprecated_environment_variable(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    schedule = await mesh.schedule("nightly", task="resize", every=3600)
    monkeypatch.setenv("STREAMMESH_SCHEDULE_NEXT_COUNT", "2")
    assert len(command(mesh, "schedule", "next", "nightly")[0]) == 2
    await schedule.remove()


async def test_step_accepts_its_function_by_keyword(mesh: Mesh) -> None:
    agent = Agent("press")

    def describe(function: str = "archive", *, book: str) -> str:
        return f"{function} {book}"

    @agent.workflow("publish")
    async def publish(run: Run) -> list[str]:
        return [await run.step(function=describe, book="Emma"), await run.step(describe, function="bind", book="Emma")]

    handle = await mesh.start("publish")
    await run_until_idle(mesh, agent)
    assert await handle.result(timeout=10) == ["archive Emma", "bind Emma"]


@pytest.mark.parametrize("roll_back", [lambda saga: saga.back(), lambda saga: saga.through(cancelled=False)])
async def test_saga_can_be_rolled_back_manually(mesh: Mesh, roll_back: Callable[[Any], Any]) -> None:
    agent, released = Agent("desk"), []

    @agent.capability("release")
    async def release(seat: str) -> None:
        released.append(seat)
        if seat == "4b":
            raise ValueError("unknown seat")

    @agent.workflow("book")
    async def book(run: Run) -> list[str]:
        async with run.saga() as saga:
            saga.undo("release", seat="4a")
            saga.undo("release", seat="4b")
            return [str(error) for error in await roll_back(saga)]

    handle = await mesh.start("book")
    await run_until_idle(mesh, agent)
    assert await handle.result(timeout=10) == ["ValueError: unknown seat"]
    assert released == ["4b", "4a"]


async def test_store_of_a_mesh_keeps_its_earlier_attribute_names(mesh: Mesh) -> None:
    store: Any = mesh.store
    assert store.genuine is store.is_real_server
    assert store.home is store.process_guard
    assert (store.over, store.switched) == (store.closed_event, store.failover_event)
    assert (store.meaning, store.lacking) == (store.translate, store.record_forbidden)
    assert (store.judge, store.about) == (store.check_servers, store.server_info)
    assert (store.ahead, store.named) == (store.clock_offset_ms, store.server_name)
