"""`run replay` with a filter checks all open runs before a release."""

from __future__ import annotations

from functools import partial

import pytest
from pydantic import BaseModel

from streammesh import Agent, Run
from tests.cli.conftest import Cli
from tests.cli.test_run import in_state

changed = Agent("changed")


@changed.workflow("page")
async def page(run: Run, words: list[str]) -> None:
    await run.call("proofread")


def test_run_replay_groups_journal_mismatches_by_source_line_and_exits_1(press: Cli) -> None:
    ids = ["check-1", "check-2"]
    for id in ids:
        press.ok("run", "start", "page", 'words:=["ab"]', "--id", id)
        in_state(press, id, "parked")
    replay = ("run", "replay", "--state", "open", "--prefix", "check-", "--app")
    assert press.ok(*replay, "tests.cli.workflow_app:agent").lines == ["2 of 2 runs match the code"]
    failed = press(*replay, f"{__name__}:changed", "--json")
    (group,) = failed.json["mismatches"]
    assert (failed.code, sorted(group["runs"])) == (1, ids)
    assert "test_replay_matching.py:19" in group["where"]
    assert "2 of 2 runs do not match" in press(*replay, f"{__name__}:changed").err
    press.ok("run", "terminate", *ids)


class Plan(BaseModel):
    quantity: int = 1


billing = Agent("billing")


@billing.workflow("subscription")
async def subscription(run: Run, plan: Plan) -> None:
    await run.signal("renew")


@pytest.mark.parametrize("selection", [["--state", "open"], ["s"], ["--journal", "-"]])
def test_run_replay_fails_for_dropped_fields_until_each_is_allowed(cli: Cli, selection: list[str]) -> None:
    for id in "st":
        cli.ok("run", "start", "subscription", 'plan:={"seats":3,"note":"x"}', "--id", id)
    export = cli.ok("run", "export", "s", "t").out
    replay = partial(cli, "run", "replay", "--app", f"{__name__}:billing", *selection, stdin=export)
    failed = replay()
    assert failed.code == 1
    assert "--allow-drop input.plan.seats" in failed.out + failed.err
    assert "--allow-drop input.plan.note" in failed.out + failed.err
    assert selection == ["s"] or "2 of 2 runs do not match" in failed.err
    assert replay("--json", "--allow-drop", "seats", "--allow-drop", "ote").json["ok"] is False
    assert replay("--json", "--allow-drop", "seats", "--allow-drop", "input.plan.note").json["ok"] is True
    assert replay("--prefixes", "--allow-drop", "input.*").code == 0


def test_a_check_of_no_run_names_the_mesh_and_fails_on_request(cli: Cli) -> None:
    replay = ("run", "replay", "--app", f"{__name__}:billing", "--state", "open")
    passed, failed = cli.ok(*replay), cli(*replay, "--fail-on-skipped", "--json")
    assert (passed.lines, cli.namespace in passed.err) == (["no run was checked"], True)
    assert (failed.code, failed.json["ok"]) == (1, False)


def test_runs_of_other_apps_fail_the_check_only_on_request(cli: Cli) -> None:
    cli.ok("run", "start", "membership")
    replay = ("run", "replay", "--app", f"{__name__}:billing", "--state", "open", "--json")
    assert "membership" in cli.ok(*replay).err
    failed = cli(*replay, "--fail-on-skipped")
    assert (failed.code, failed.json["ok"], failed.json["skipped"]) == (1, False, {"membership": 1})
