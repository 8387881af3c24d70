"""The `erase` command."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Cli


def test_erase_lists_its_matches_and_deletes_them_only_after_a_confirmation(cli: Cli) -> None:
    for customer in ("ada", "bob"):
        cli.ok("enqueue", "greet", "--id", f"task-{customer}", "--header", f"customer={customer}")
        cli.ok("run", "start", "press", "--id", f"run-{customer}", "--header", f"customer={customer}")
    erase = ("erase", "--header", "customer=ada")

    listed = cli.ok(*erase, "--dry-run")
    assert listed.lines == ["run run-ada", "task task-ada"]
    assert "would erase 1 run, 1 task, 0 archived runs, 0 dead letters" in listed.err
    assert cli.ok(*erase, "--dry-run", "--json").objects[0] == {"kind": "run", "id": "run-ada"}
    unconfirmed = cli(*erase)
    assert (unconfirmed.code, "pass --yes" in unconfirmed.err, cli.state("task-ada")) == (2, True, "queued")

    counts = {"runs": 1, "tasks": 1, "archived": 0, "dead_letters": 0, "warnings": [], "outbox_rows": 0}
    counts |= {"messages": 0, "schedules": 0}
    assert cli.ok(*erase, "--yes", "--json").json == counts
    assert cli.ok("task", "ls", "-q").lines + cli.ok("run", "ls", "-q").lines == ["task-bob", "run-bob"]
    assert cli.ok("erase", "--run", "run-bob", "--task", "task-bob", "-y").out.startswith("erased 1 run, 1 task, ")


def test_erase_lists_and_counts_schedules(cli: Cli) -> None:
    cli.ok("schedule", "add", "news", "-t", "greet", "--every", "1h", "--header", "customer=ada")
    erase = ("erase", "--header", "customer=ada")
    assert cli.ok(*erase, "--dry-run").lines == ["schedule news"]
    assert "1 records match" in cli(*erase).err
    assert cli.ok(*erase, "--yes").out.endswith(", 1 schedule\n")
    assert cli.ok("schedule", "ls", "-q").lines == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ((), "select what to erase"),
        (("--header", "customer=ada", "--run", "order-7"), "select what to erase"),
        (("--header", "customer="), "empty value"),
        (("--header", "customer=ada", "--header", "customer=bob"), "is given twice"),
    ],
)
def test_erase_exits_2_for_a_missing_empty_or_conflicting_filter(
    cli: Cli, options: tuple[str, ...], message: str
) -> None:
    outcome = cli("erase", "--yes", *options)
    assert (outcome.code, message in outcome.err) == (2, True), outcome
