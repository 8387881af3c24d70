"""Every benchmark runs, and its arithmetic is correct. The workloads here are too small to measure anything."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from ops.bench.__main__ import GROUPS, main
from ops.bench.commits import has_commit
from ops.bench.figures import Figure, as_json, missed_targets, table
from ops.bench.peers import PEERS
from ops.bench.workload_size import TINY
from ops.lanes import TOOLS
from tests.support.skips import NO_BENCHMARK_PEER

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("group", GROUPS)
def test_every_benchmark_group_runs_and_loses_no_tasks(group: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if group == "dbos":
        pytest.importorskip("dbos", reason=NO_BENCHMARK_PEER)
    if group == "peers" and not any(peer.python.exists() for peer in PEERS):
        pytest.skip(NO_BENCHMARK_PEER)
    if group in ("peers", "values") and (TOOLS / "redis8").exists():
        # ChasquiMQ does not run on Valkey, which comes first on the PATH.
        for module in ("process", "machine"):
            monkeypatch.setattr(f"ops.bench.{module}.find_server", lambda: str(TOOLS / "redis8/bin/redis-server"))
    figures = GROUPS[group](TINY, lambda line: None)
    assert figures
    for figure in figures:
        assert len(figure.values) >= 1
        # Memory figures are differences. At this size, a shrinking client buffer outweighs the tasks.
        assert figure.value >= 0 or (group == "sizing" and figure.unit.startswith("bytes"))
        if figure.name.startswith(("lost", "settled twice")):
            assert figure.met, figure
        if figure.target and figure.unit in ("s", "ms", "us", "s/10,000", "tasks/s"):
            assert figure.floors or "lease" in figure.name, "a target must not depend on the machine's speed"


def test_against_option_benchmarks_another_commit_and_reports_the_machine(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    if not has_commit("HEAD"):
        pytest.skip("this is not a Git checkout")
    path = tmp_path / "figures.json"
    assert main(["--tiny", "everyday", "--against", "HEAD", "--json", str(path)]) == 0
    report = json.loads(path.read_text())
    assert all(figure["ratio"] > 0 for figure in report["figures"]["everyday"] if figure["unit"] == "/s")
    output = capsys.readouterr().out
    assert "(HEAD: " in output
    assert all(report[key] in output for key in ("cpu", "python", "server"))


def test_against_option_alone_holds_each_release_workload_to_the_other_commit(tmp_path):
    if not has_commit("HEAD"):
        pytest.skip("this is not a Git checkout")
    code = main(["--tiny", "--against", "HEAD", "--json", str(path := tmp_path / "figures.json")])
    ((group, figures),) = json.loads(path.read_text())["figures"].items()
    assert (group, {figure["target"] for figure in figures}) == ("release", {">= 0.9 x HEAD"})
    assert code == any(figure["ratio"] < 0.9 for figure in figures)


@pytest.mark.parametrize(("group", "message"), [("everyday", "is not a commit"), ("crash", "only to the groups")])
def test_against_option_rejects_an_unknown_commit_and_unsupported_benchmark_groups(
    group: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main([group, "--against", "no-such-commit"])
    assert message in capsys.readouterr().err


def test_benchmark_with_a_missing_package_is_skipped_with_an_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    monkeypatch.setattr("ops.bench.dbos_comparison.find_spec", lambda name: None)
    assert GROUPS["dbos"](TINY, said.append) == []
    assert "pip install '/path/to/streammesh[bench]'" in said[0]


def test_missing_competitor_libraries_are_reported_with_their_install_command(monkeypatch, tmp_path):
    said = []
    monkeypatch.setattr("ops.bench.peers.ENVIRONMENTS", tmp_path)
    assert GROUPS["peers"](TINY, said.append) == []
    assert "chasquimq, ardiq, celery" in said[0]
    assert "--install-peers" in said[0]


def test_benchmark_ratio_to_the_baseline_is_the_median_of_the_per_round_ratios() -> None:
    figure = Figure.against("ours", "/s", [50, 10, 30], "bare", [100, 10, 100], least=0.5)
    assert (figure.value, figure.ratio, figure.met, figure.target) == (30, 0.5, True, ">= 0.5 x bare")
    assert Figure.against("wait", "ms", [3.0], "bare", [1.0], most=1.6).met is False


def test_benchmark_target_is_checked_against_the_median_measurement() -> None:
    assert Figure.at_most("cost", "commands", [1, 2, 90], 2).met
    assert Figure.at_most("cost", "commands", [1, 3, 3], 2).met is False
    assert Figure.shown("told", "/s", [1]).met is None


def test_table_and_json_report_the_same_values() -> None:
    groups = {"waits": [Figure.against("ours", "ms", [2.0, 3.0], "bare", [1.0, 1.0], most=1.6)]}
    lines = table(groups).splitlines()
    assert lines[0].split() == ["figure", "median", "spread", "ratio", "target"]
    assert lines[2].split() == ["ours", "2.5", "ms", "2..3", "2.50", "<=", "1.6", "x", "bare", "MISSED"]
    (said,) = as_json(groups)["waits"]
    assert (said["value"], said["ratio"], said["met"], said["values"]) == (2.5, 2.5, False, (2.0, 3.0))


def test_summary_counts_the_targets_and_lists_only_the_missed_ones() -> None:
    met, missed = Figure.at_most("lost", "", [0], 0), Figure.at_most("size", "bytes", [9], 5)
    summary, _, *rows = missed_targets(
        {"crash": [met], "memory": [missed, Figure.shown("wait", "ms", [1])]}
    ).splitlines()
    assert (summary, [row.split()[0] for row in rows]) == ("Met 1 of 2 targets. Missed:", ["memory:", "size"])
    assert missed_targets({"crash": [met]}) == "Met 1 of 1 targets."


def test_command_writes_json_and_exits_nonzero_if_a_target_is_missed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "figures.json"
    code = main(["--tiny", "crash", "--json", str(path)])
    figures = json.loads(path.read_text())["figures"]["crash"]
    assert code == int(any(figure["met"] is False for figure in figures))
    assert re.search(r"CPU: .*, family .*\nA fixed loop took [\d.]+ to .*\bcrash\b", capsys.readouterr().out, re.DOTALL)


@pytest.mark.parametrize("words", [["nonsense"], ["--rounds", "0"]])
def test_invalid_arguments_exit_with_code_2_and_list_valid_values(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as refusal:
        main(words)
    assert refusal.value.code == 2
    said = capsys.readouterr().err
    assert "throughput" in said or "1 or more" in said
