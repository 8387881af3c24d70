"""`doctor` and the metrics show storage outages, and `storage adopt` follows a move or a restore."""

from __future__ import annotations

import json
import shutil

import pytest

from tests.support.archived_runs import LARGE
from tests.support.eventually import eventually_sync

APP = "tests.support.archived_runs:agent"
PAYLOAD = json.dumps({"text": "x" * LARGE})


def storage_findings(cli, verdict):
    findings = cli("doctor", "--json").json["findings"]
    return [one["text"] for one in findings if (one["subject"], one["verdict"]) == ("storage", verdict)]


def metric(cli, name):
    return next(one["value"] for one in cli.ok("metrics", "--json").objects if one["metric"] == f"streammesh_{name}")


@pytest.mark.full
def test_doctor_and_metrics_report_an_agent_that_cannot_use_the_storage_until_it_recovers(cli, spawn, tmp_path):
    disk = tmp_path / "not-yet"
    agent = spawn("agent", "--app", APP, STREAMMESH_STORAGE_URL=disk.as_uri())
    (text,) = eventually_sync(lambda: storage_findings(cli, "fault"))
    assert "cannot use the storage" in text
    assert "create or mount it" in text
    assert metric(cli, "storage_failing_agents") == 1
    assert metric(cli, "storage_errors_total") > 0
    assert cli.ok("call", "echo", "text=small").json == "small"

    disk.mkdir()
    eventually_sync(lambda: not storage_findings(cli, "fault"))
    assert metric(cli, "storage_failing_agents") == 0
    agent.says("works again")


@pytest.mark.parametrize("denied", ["PUT", "DELETE", "GET"])
def test_doctor_reports_which_s3_request_was_denied(cli, fake_s3, monkeypatch, denied):
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", fake_s3.url)
    assert storage_findings(cli, "ok")
    assert fake_s3.objects == {}
    fake_s3.denied.add(denied)
    (text,) = storage_findings(cli, "fault")
    assert "AccessDenied" in text
    # A denied GET already fails the check of the marker.
    assert denied == "GET" or f"the {denied} request of the storage check failed" in text


def test_storage_adopt_requires_all_large_values_at_the_new_path_and_disables_the_old_path(cli, tmp_path, monkeypatch):
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    new.mkdir()
    assert "no storage is configured" in cli("storage", "adopt", "--yes").err
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", old.as_uri())
    cli.ok("enqueue", "echo", "--id", "t-1", "-p", "-", stdin=PAYLOAD)

    monkeypatch.setenv("STREAMMESH_STORAGE_URL", new.as_uri())
    incomplete = cli("storage", "adopt", "--yes")
    assert (incomplete.code, list(new.iterdir())) == (1, [])
    assert "lacks 1 of the large values" in incomplete.err
    shutil.copytree(old / cli.namespace / "values", new / cli.namespace / "values")
    assert "storage adopt" in storage_findings(cli, "fault")[0]
    assert "pass --yes" in cli("storage", "adopt").err
    assert cli.ok("storage", "adopt", "--yes", "--json").json["missing_values"] == []
    assert cli.ok("task", "show", "t-1", "--json", "--full").json["payload"] == json.loads(PAYLOAD)

    monkeypatch.setenv("STREAMMESH_STORAGE_URL", old.as_uri())
    assert "has adopted another storage" in storage_findings(cli, "fault")[0]


def test_storage_adopt_rejects_an_empty_directory_without_force(cli, directory_url, monkeypatch):
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", directory_url)
    assert "check the path of your copy" in cli("storage", "adopt", "--yes").err
    assert "no archived runs" in cli.ok("storage", "adopt", "--yes", "--force").err


def test_storage_adopt_with_force_accepts_an_empty_directory_and_lists_missing_values(
    cli, directory_url, tmp_path, monkeypatch
):
    monkeypatch.setenv("STREAMMESH_STORAGE_URL", directory_url)
    cli.ok("enqueue", "echo", "-p", "-", stdin=PAYLOAD)
    shutil.rmtree(tmp_path / "storage" / cli.namespace)
    assert len(cli.ok("storage", "adopt", "--yes", "--force", "--json").json["missing_values"]) == 1
    cli.ok("enqueue", "echo", "-p", "-", stdin=PAYLOAD)
