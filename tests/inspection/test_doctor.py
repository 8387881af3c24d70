"""`doctor` reports each kind of incident in the last hour in one line, with a count, the newest example and a fix."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import streammesh
from streammesh import Agent, Mesh, Run
from streammesh.inspection.doctor import mesh_checks
from streammesh.inspection.doctor.mesh_checks import _INCIDENTS, INCIDENT_WINDOW_MS, examine_mesh
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.testing.until_idle import run_until_idle, working

LUA = "".join(path.read_text() for path in (Path(streammesh.__file__).parent / "lua").rglob("*.lua"))
TOLD = set(re.findall(r"event\('([a-z_.]+)'", LUA))


@pytest.fixture
async def mesh(url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace, shards=2) as mesh:
        yield mesh


async def told(mesh: Mesh, kind: str) -> list[str]:
    return [f"{one.text} -> {one.cure}" for one in await examine_mesh(mesh.store, mesh.keys) if one.subject == kind]


def test_doctor_checks_for_every_event_type_that_signals_lost_data_or_another_fault() -> None:
    aside = {
        kind for kind in TOLD if re.search(r"set_aside|unusable|too_large|lost|recreated|poison|went_back|held", kind)
    }
    # The outbox check reports lost rows for as long as they wait, not only for an hour.
    assert aside - {"outbox.lost"} == set(_INCIDENTS)


async def test_doctor_reports_discarded_corrupt_data_with_a_fix(mesh: Mesh) -> None:
    agent = Agent("ann")

    @agent.capability("note")
    async def note() -> None: ...

    await run_until_idle(mesh, agent)
    await mesh.store.command("ZADD", mesh.keys.due(0), 0, "nonsense", 0, "more \x1b[2J nonsense")
    await mesh.store.command("ZADD", mesh.keys.due(1), 0, "in the other shard")
    await mesh.store.command("SET", mesh.keys.dead("note"), "no stream")
    add = ("XADD", mesh.keys.tasks("note"), "*", "payload", "no JSON")
    await mesh.store.command(*add)
    await run_until_idle(mesh, agent)
    (due,) = await told(mesh, "due.set_aside")
    assert re.match(
        r"3 members of .* in the last hour; most recently \S+ ago: member .*: removed an unknown member", due
    )
    assert due.endswith("find the client that writes to that key")
    (stream,) = await told(mesh, "stream.unusable")
    assert f"stream {mesh.keys.dead('note')} task r" in stream
    assert "DEL it" in stream


async def test_doctor_reads_a_bounded_number_of_events_from_the_last_hour(mesh: Mesh) -> None:
    now = await mesh.status.now_ms()
    events = mesh.keys.events(1)
    add = ("XADD", events, f"{now - INCIDENT_WINDOW_MS - 5000}-0", "type", "clock.went_back", "ms", 7)
    await mesh.store.command(*add)
    assert await told(mesh, "clock.went_back") == []
    for start in range(0, 12_000, 2_000):
        await mesh.store.commands(
            [("XADD", events, "*", "type", "clock.went_back", "ms", start + n) for n in range(2_000)]
        )
    (line,) = await told(mesh, "clock.went_back")
    assert line.startswith("10000 backward jumps of the server's clock in the last hour")
    assert ": ms 11999 -> " in line


async def test_doctor_does_not_report_a_timer_with_an_infinite_due_time_as_late(mesh: Mesh) -> None:
    for score, late in (("inf", 0), ("-inf", 0), ("1", 1)):
        await mesh.store.command("ZADD", mesh.keys.due(), score, "strange")
        assert len(await told(mesh, "delayed work")) == late


def billing(workflow: str, version: int = 1) -> Agent:
    agent = Agent("billing")

    @agent.workflow(workflow, version=version)
    async def subscription(run: Run) -> None:
        if await run.signal("seats", as_type=int):
            run.continue_as_new()

    return agent


@pytest.mark.parametrize(("workflow", "version"), [("membership", 1), ("subscription", 2)])
async def test_doctor_reports_parked_runs_that_no_agent_can_continue(mesh: Mesh, workflow: str, version: int) -> None:
    async def findings() -> list[tuple[str, str]]:
        found = await examine_mesh(mesh.store, mesh.keys)
        return [(one.verdict, one.text.partition(",")[0]) for one in found if one.subject == "nobody"]

    for _ in range(3):
        await mesh.start("subscription")
    await run_until_idle(mesh, billing("subscription"))
    assert await findings() == [("note", "3 parked runs cannot continue without subscription")]
    async with working(mesh, billing(workflow, version)):
        assert await findings() == [("fault", "3 parked runs cannot continue without subscription")]
        async with working(mesh, billing("subscription")):
            assert await findings() == []


async def test_each_skipped_signal_is_reported_once_for_a_week(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    run = await mesh.start("subscription")
    for payloads in (["three"], [], ["four", 4], ["five"]):
        for payload in payloads:
            await run.signal("seats", payload)
        await run.signal("wake")
        await run_until_idle(mesh, billing("subscription"), replay_every_step=True)
    (text,) = await told(mesh, "skipped signals")
    assert text.startswith("runs of subscription have skipped 3 with an invalid payload")
    events = await mesh.store.command("XRANGE", mesh.keys.events(mesh.keys.shard_of(run.id)), "-", "+")
    assert sum("run.signal_skipped" in fields and run.id in fields for _, fields in events) == 3
    assert "skipped the invalid signal seats: " in (await RunExplainer(mesh.store, mesh.keys).explain(run.id)).text
    monkeypatch.setattr(mesh_checks, "SKIPPED_SIGNALS_WINDOW_MS", 0)
    assert await told(mesh, "skipped signals") == []
