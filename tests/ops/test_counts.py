"""The instruction meter runs, and its ratios are correct."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from ops.bench.commits import has_commit
from ops.bench.counts.__main__ import main
from ops.bench.counts.report import summary, table

pytestmark = pytest.mark.slow


def test_cost_ratios_are_the_working_tree_counts_divided_by_the_baseline_commit_counts() -> None:
    ours = {"agent": 100_000, "redis": 200_000, "trips": 4, "commands": 25, "HSET": 2}
    result = summary("call", ours, {"agent": 400_000, "redis": 200_000, "trips": 5, "commands": 25})
    assert result["ratios"] == {"agent": 0.25, "redis": 1.0, "total": 0.5, "trips": 0.8, "commands": 1.0}
    _, first, other, ratios, commands = map(str.split, table({"call": result}, "main", commands=True).splitlines())
    assert first == ["call", "task", "100.0", "-", "-", "200.0", "300.0", "4.00", "0.00", "25.0"]
    assert other[:2] == ["main", "400.0"]
    assert ratios == ["ratio", "0.25", "-", "-", "1.00", "0.50", "0.80", "-", "1.00"]
    assert commands == ["HSET", "2.00"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["nonsense"], "steps-def"),
        (["--against", "no-such-commit"], "is not a commit"),
        (["--server", "no-such-program"], "is not a program"),
        (["--json", "no/such/directory.json"], "does not exist"),
        ([], "apt-get install valgrind"),
    ],
)
def test_invalid_arguments_exit_with_code_2_and_a_fix(words: list[str], message: str, capsys, monkeypatch) -> None:
    monkeypatch.setattr(shutil, "which", lambda _: None)
    with pytest.raises(SystemExit) as caught:
        main(words)
    assert caught.value.code == 2
    assert message in capsys.readouterr().err


def test_comparing_the_working_tree_with_git_head_gives_a_cost_ratio_near_one(tmp_path: Path) -> None:
    if not shutil.which("valgrind") or not has_commit("HEAD"):
        pytest.skip("needs valgrind (apt-get install valgrind) and a Git checkout")
    assert main(["bulk", "--against", "HEAD", "--json", str(tmp_path / "counts.json")]) == 0
    ratios = json.loads((tmp_path / "counts.json").read_text())["workloads"]["bulk"]["ratios"]
    assert ratios["total"] == pytest.approx(1, abs=0.1)
