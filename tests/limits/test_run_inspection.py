"""Limits on runs in explanations, the doctor, metrics, the command line and the console."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Mesh, Run
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.web.access import Access
from streammesh.web.application import application_of
from streammesh.web.console import Console
from tests.cli.conftest import Cli, Outcome
from tests.limits.chats import Chats, end, start, waits_for
from tests.support.data_scan import places_with
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import Serve
from tests.web.browser import Browser

pytestmark = pytest.mark.sharded


async def test_commands_and_console_show_waiting_runs_and_do_not_count_them_as_runnable(
    mesh: Mesh, serve: Serve
) -> None:
    async def cli(words: str) -> Outcome:
        return await asyncio.to_thread(Cli(mesh.url, mesh.namespace).ok, *words.split())

    await serve(Chats().agent)
    b1, a1, a2 = await start(mesh, "b1", "a1", "a2")
    a3 = mesh.run((await cli("run start turn name=a3 --key a")).out.strip())
    await reaches(a1, "parked")
    await reaches(b1, "parked")
    cause = (await cli(f"run explain {a3.id} --json")).json
    assert cause["cause"] == "limit"
    assert cause["text"] == "waits for the limit chat (key a) at position 2; run a:a1 (parked) holds the slot"
    assert (await cli("run ls")).out.count("the limit chat") == 2
    assert (await cli("limits ls")).lines[1].split()[:8] == [
        "chat",
        "2",
        "1",
        "per",
        "key",
        "2",
        "run:note",
        "run:turn",
    ]
    lines = [{"key": key, "in_use": 1, "waiting": n, "holders": [f"{key}:{key}1"]} for key, n in (("a", 2), ("b", 0))]
    assert (await cli("limits show chat --json")).json["runs"] == lines
    assert (await cli("limits show chat --key b --json")).json["runs"] == lines[1:]
    assert (await cli("limits show chat")).lines[0] == "chat: 2 in use, at most 1 per key"
    assert ["key", "a"] in [line.split() for line in (await cli(f"run show {a3.id}")).lines]
    metrics = (await cli("metrics")).out.replace(f'mesh="{mesh.namespace}",', "")
    assert 'limit_runs_waiting{limit="chat"} 2\n' in metrics
    assert 'runs_runnable{workflow="turn"} 0\n' in metrics

    access = Access("a-token-of-the-tests")
    browser = Browser(application_of(Console(mesh, access)))
    await browser.get(f"/login?code={access.code('ada')}")
    assert "a 1 2 a:a1" in (await browser.get("/limits")).words
    assert "at position 2" in (await browser.get(f"/runs/{a3.id}")).words
    await browser.submit("/limits", limit="chat", act="set", concurrency="2")
    assert await waits_for(a2, a3) == [None, "chat:a"]
    await end(b1, a1, a2, a3)


@pytest.mark.parametrize("state", ["paused", "stuck"])
async def test_doctor_names_the_halted_run_that_blocks_a_key(mesh: Mesh, serve: Serve, state: str) -> None:
    async def findings() -> list[str]:
        return [found.text for found in await examine_mesh(mesh.store, mesh.keys) if "slot of" in found.text]

    await serve(Chats().agent)
    holder, second = await start(mesh, "a1", "a2")
    await reaches(holder, "parked")
    assert await findings() == []
    if state == "paused":
        await holder.pause()
    else:
        await mesh.store.command("RPUSH", mesh.keys.journal(holder.id), "not a record")
        await holder.signal("end")
    await reaches(holder, state)
    assert await findings() == [f"the {state} run a:a1 holds a slot of the limit chat (key a), with 1 waiting"]
    await holder.terminate()
    await end(second)


@pytest.mark.parametrize("mesh", [1], indirect=True)
async def test_doctor_reports_a_deadlock_only_when_no_holder_can_end(mesh: Mesh, serve: Serve) -> None:
    chats = Chats(total=2)

    @chats.agent.workflow("forward", limits=["chat", "all"])
    async def forward(run: Run, name: str) -> None:
        await run.signal("forward")
        await run.child("turn", {"name": name}, key="s", id="kid")

    async def deadlocks_after_forwarding(id: str) -> list[str]:
        await mesh.run(id).signal("forward")
        await eventually(lambda: mesh.store.command("EXISTS", mesh.keys.run(f"{id}:kid")))
        await reaches(mesh.run(id), "parked")
        return [found.text for found in await examine_mesh(mesh.store, mesh.keys) if "deadlock" in found.text]

    await serve(chats.agent)
    (a1, b1), (s1,) = await start(mesh, "a1", "b1", workflow="forward"), await start(mesh, "s1")
    assert await deadlocks_after_forwarding(a1.id) == []
    assert sorted(text.split()[2] for text in await deadlocks_after_forwarding(b1.id)) == [a1.id, s1.id]
    await a1.cancel()
    await end(b1, s1, mesh.run("b:b1:kid"))


async def test_erasure_leaves_no_trace_of_the_key(mesh: Mesh, serve: Serve) -> None:
    await serve(Chats().agent)
    runs = [await mesh.start("turn", {"name": "x"}, key="lovelace", headers={"user": "7"}) for _ in range(3)]
    await reaches(runs[0], "parked")
    state = mesh.keys.started("~limit:state", mesh.keys.shard_of("lovelace"))
    await mesh.store.command("HSET", state, "holders", "chat:lovelace -inf")
    await mesh.erase(header={"user": "7"})
    assert await places_with("lovelace", mesh) == {}
