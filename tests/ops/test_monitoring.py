"""The alerts, dashboard and manifests use metrics that exist, and the tools that read them accept them."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from streammesh.inspection.doctor.storage_check import StorageHealth
from streammesh.inspection.metrics.alert_rules import ALERTS, alert_rules, rules_text
from streammesh.inspection.metrics.prometheus_text import (
    archive_metrics,
    memory_metrics,
    metrics_of,
    outbox_metrics,
    replica_metrics,
    run_metrics,
    storage_metrics,
)
from streammesh.inspection.overview import Overview
from streammesh.inspection.runs.run_listing import RunNumbers
from streammesh.runs.archive.queue import Backlog
from tests.cli.conftest import Cli, cli

__all__ = ["cli"]

ROOT = Path(__file__).resolve().parents[2]
OPS = ROOT / "ops"
RULES = OPS / "prometheus" / "rules.yml"
#: Those that `read_metrics` adds.
QUESTIONS = {"streammesh_questions_open", "streammesh_question_oldest_age_seconds"}


def promtool(*words: str) -> str:
    """The output of promtool for an input that is right."""
    found = shutil.which("promtool")
    if found is None:
        pytest.skip("needs promtool (apt-get install prometheus)")
    done = subprocess.run([found, *words], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def expressions() -> list[str]:
    """Those of the dashboard, with values for its variables."""
    board = json.loads((OPS / "grafana" / "streammesh.json").read_text(encoding="utf-8"))
    found = [target["expr"] for panel in board["panels"] for target in panel.get("targets", ())]
    return [one.replace("$__rate_interval", "5m").replace("$mesh", "m").replace("$capability", ".*") for one in found]


def test_prometheus_rules_file_matches_the_output_of_the_alerts_command() -> None:
    """`streammesh alerts > ops/prometheus/rules.yml` writes them anew."""
    assert RULES.read_text(encoding="utf-8") == rules_text(alert_rules("mesh", {}))


@pytest.mark.costly
@pytest.mark.full
def test_every_alert_fires_only_when_it_should() -> None:
    """The cases are in ops/prometheus/rules_test.yml: one of each alert, and a mesh that is well for all."""
    tests = (OPS / "prometheus" / "rules_test.yml").read_text(encoding="utf-8")
    names = re.findall(r"- alert: (\w+)", RULES.read_text(encoding="utf-8"))
    assert re.findall(r"alertname: (\w+), exp_alerts: \[\]", tests) == names
    assert sorted(re.findall(r"alertname: (\w+)\n +exp_alerts:\n +- exp_labels", tests)) == sorted(names)
    assert "SUCCESS" in promtool("test", "rules", str(OPS / "prometheus" / "rules_test.yml"))


def test_per_capability_rules_and_dashboard_queries_are_valid_promql(tmp_path: Path) -> None:
    (tmp_path / "own.yml").write_text(rules_text(alert_rules('a "mesh"', {"email.send": 30, "report": 3600})))
    rows = [f"  - record: panel{n}\n    expr: {json.dumps(one)}" for n, one in enumerate(expressions())]
    (tmp_path / "board.yml").write_text("\n".join(["groups:", "- name: board", "  rules:", *rows, ""]))
    for name, count in (("own.yml", len(ALERTS) + 3), ("board.yml", len(rows))):
        assert f"{count} rules found" in promtool("check", "rules", str(tmp_path / name))


def test_the_dashboard_has_a_panel_for_each_metric_of_an_alert() -> None:
    metric = re.compile(r"\bstreammesh_\w+")
    alerted = set(metric.findall(rules_text(alert_rules("mesh", {"email.send": 30}))))
    assert alerted
    assert alerted - set(metric.findall(" ".join(expressions()))) == set()


def test_dashboard_panels_have_unique_ids_and_do_not_overlap() -> None:
    panels = json.loads((OPS / "grafana" / "streammesh.json").read_text(encoding="utf-8"))["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    cells = [
        (at["x"] + x, at["y"] + y)
        for at in (panel["gridPos"] for panel in panels)
        for x in range(at["w"])
        for y in range(at["h"])
    ]
    assert len(set(cells)) == len(cells)


def test_every_queried_metric_exists() -> None:
    nothing = metrics_of(Overview(0, (), (), 0, 0, None, 0), RunNumbers({}, {}, True, {}), {}, [])
    known = {one.name for one in (*nothing, *run_metrics({}), *archive_metrics(Backlog(0, 0, 0)))} | QUESTIONS
    known |= {one.name for one in storage_metrics(StorageHealth(0, {}))}
    known |= {metric.name for metric in (*outbox_metrics([]), *memory_metrics([]), *replica_metrics({}, 0))}
    asked = set(re.findall(r"\bstreammesh_\w+", RULES.read_text(encoding="utf-8") + "".join(expressions())))
    assert {re.sub(r"_bucket$", "", name) for name in asked} <= known


@pytest.mark.full
def test_kubernetes_manifests_pass_schema_validation() -> None:
    files = [str(path) for path in sorted((OPS / "kubernetes").glob("*.yaml")) if path.stem[0] not in "k"]
    assert len(files) == 3
    program = Path(sys.executable).with_name("kubernetes-validate")
    done = subprocess.run([program, "--strict", *files], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, (done.stdout + done.stderr).count(" passed for ")) == (0, 5), done


def test_the_manifest_has_the_keda_trigger_that_the_command_prints(cli: Cli) -> None:
    cli.ok("enqueue", "summarize", "text=Hello")
    manifest = (OPS / "kubernetes" / "keda.yaml").read_text(encoding="utf-8")
    assert " ".join(manifest.split()).endswith("triggers: " + " ".join(cli.ok("caps", "ls", "--keda").out.split()))
    pool = cli.ok("caps", "ls", "--keda", "--only", "sum*,a&b", "--except", "summarize")
    assert "/metrics/pool?only=sum*&only=a%26b&except=summarize\n" in pool.out
    assert re.findall(r"'(.+)' matches no", pool.err) == ["a&b"]


def test_applying_the_manifests_again_keeps_the_number_of_scaled_pods() -> None:
    assert not re.search(r"(?m)^ *replicas:", (OPS / "kubernetes" / "agents.yaml").read_text(encoding="utf-8"))
