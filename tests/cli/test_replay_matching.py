"""`run replay` with a filter checks all open runs before a release."""

from __future__ import annotations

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
    assert "test_replay_matching.py:14" in group["where"]
    assert "2 of 2 runs do not match" in press(*replay, f"{__name__}:changed").err
    press.ok("run", "terminate", *ids)
