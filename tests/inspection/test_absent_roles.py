"""A role without an agent is reported, and a role that waits for a person is not."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.agent.liveness import maintenance
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.runs.lost_waits import LostWaits
from streammesh.store import reply_listener
from streammesh.testing import MeshClock, working
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.web.test_panels import team, waiting_for_the_boss

pytestmark = pytest.mark.sharded


def voter(role: str, topic: str = "deal") -> Agent:
    agent = Agent(role)
    agent.votes(topic)(lambda ballot: "yes")
    return agent


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [text.partition(" of the role ")[2] for text in caplog.messages if " is waiting: " in text]


@pytest.mark.parametrize("kind", ["vote", "collect"])
async def test_a_client_warns_once(mesh: Mesh, monkeypatch, caplog, kind: str) -> None:
    monkeypatch.setattr(reply_listener, "FIRST_POLL_DELAY_S", 0.02)
    asked = ("Sign?", ["yes", "no"]) if kind == "vote" else ("default",)
    calls = [asyncio.create_task(getattr(mesh, kind)(*asked, roles=["legal"], id=id)) for id in "ab"]
    await eventually(lambda: warnings_in(caplog))
    await mesh.replies.look(["vote a", "vote b"])
    for id in "ab":
        await mesh.votes.cancel(id)
    await asyncio.gather(*calls, return_exceptions=True)
    verb = "votes" if kind == "vote" else "on"
    assert warnings_in(caplog) == [f"legal is waiting: no live agent offers streammesh.legal.{verb}.default"]


async def test_an_agent_warns_of_the_role_that_a_run_waits_for(mesh: Mesh, monkeypatch, caplog) -> None:
    monkeypatch.setattr(maintenance, "AUDIT_INTERVAL_S", 0.05)
    desk, clock = Agent("desk"), await MeshClock.take(mesh)

    @desk.workflow("review")
    async def review(run: Run) -> None:
        await run.vote("Sign?", ["yes", "no"], topic="deal", roles=["legal", "risk"])

    async with working(mesh, desk, voter("risk")):
        run = await mesh.start("review")
        await reaches(run, "parked")
        await clock.jump(seconds=4)
        await eventually(lambda: warnings_in(caplog))
        findings = await examine_mesh(mesh.store, mesh.keys)
        assert "fault" in [found.verdict for found in findings if "waiting for streammesh.legal" in found.text]
        async with working(mesh, voter("legal")):
            await run.result(30)
    assert [text.partition(";")[0] for text in warnings_in(caplog)] == [
        "legal is waiting: no live agent offers streammesh.legal.votes.deal"
    ]
    assert "was repaired" not in caplog.text


async def test_doctor_reports_a_role_that_a_vote_passed_without(mesh: Mesh) -> None:
    async def reported() -> list[str]:
        return [found.text for found in await examine_mesh(mesh.store, mesh.keys) if found.subject == "absent role"]

    clock = await MeshClock.take(mesh)
    async with working(mesh, voter("legal", "other"), voter("risk"), voter("sales")):
        await mesh.vote("Sign?", ["yes", "no"], topic="deal", roles=["legal", "risk", "sales"])
        assert [text.partition(",")[0] for text in await reported()] == ["the role legal has no live agent for deal"]
        async with working(mesh, voter("legal")):
            assert await reported() == []
    assert len(await reported()) == 1
    await clock.jump(minutes=61)
    assert await reported() == []


async def test_a_role_that_waits_for_a_person_is_no_fault(mesh: Mesh, caplog) -> None:
    clock = await MeshClock.take(mesh)
    async with working(mesh, *team()):
        run, seat = await waiting_for_the_boss(mesh)
        await clock.jump(hours=5)
        assert await LostWaits(mesh.store, mesh.keys).repair(mesh.keys.shard_of(run.id), [], 0) == []

        async def has_no_fault() -> bool:
            return all(found.verdict != "fault" for found in await examine_mesh(mesh.store, mesh.keys))

        # The last sweep looks old until the next one.
        await eventually(has_no_fault)
        cause = await RunExplainer(mesh.store, mesh.keys).explain(run.id)
        assert cause.word == "vote"
        assert f"role boss, whose run {seat.id} is parked: waits for" in cause.text
        await mesh.inbox.answer(seat.id, "sign")
        await run.result(30)
    assert warnings_in(caplog) == []
