"""Agents report their version, and `doctor` names those that run another one."""

from __future__ import annotations

import logging

import pytest

from streammesh import Agent, AgentInfo, Mesh, __version__
from streammesh.inspection.agent_versions import examine_versions
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from tests.releases.release_code import PREVIOUS_VERSION
from tests.support.serving import Serve


def idle_agent() -> Agent:
    agent = Agent("shop")
    agent.capability("noop")(lambda: None)
    return agent


async def test_an_agent_reports_its_version(mesh: Mesh, serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "streammesh"):
        await serve(idle_agent())
    assert f" version={__version__}" in caplog.text
    assert [agent.fields["version"] for agent in await mesh.agents()] == [__version__]
    findings = await examine_mesh(mesh.store, mesh.keys)
    assert [finding.verdict for finding in findings if finding.subject == "versions"] == ["ok"]


def test_doctor_lists_agents_whose_streammesh_version_is_different_or_unknown() -> None:
    cards = {"same.1": {"version": __version__}, "newer.2": {"version": "99.0.0"}, "old.3": {}, "old.4": {}}
    findings = examine_versions(AgentInfo.of(id, card, whole_card=True) for id, card in cards.items())
    assert [(finding.verdict, finding.text.partition(", but")[0]) for finding in findings] == [
        ("note", "newer.2 runs streammesh 99.0.0"),
        ("note", "old.3, old.4 run a release before 0.4.0 (no version reported)"),
    ]


def test_doctor_says_that_only_agents_before_the_previous_release_must_stop() -> None:
    cards = {"previous.1": {"version": PREVIOUS_VERSION}, "old.2": {"version": "0.7.0"}, "older.3": {}}
    old, previous, older = examine_versions(AgentInfo.of(id, card, whole_card=True) for id, card in cards.items())
    assert "can share a mesh only with 0.8 or later" in old.text
    assert old.cure.startswith("stop all agents and clients of 0.7")
    assert older.cure == old.cure
    assert "share a mesh" not in previous.text


def test_doctor_shortens_a_long_list_of_old_agents() -> None:
    [finding] = examine_versions(AgentInfo.of(f"old.{number}", {}, whole_card=True) for number in range(10, 35))
    assert "old.19 and 15 more run" in finding.text


def test_doctor_version_check_reports_nothing_if_no_agent_is_running() -> None:
    assert examine_versions([]) == []
