"""The lane runner of .ci/run and ops/release, and the installation of the programs that the tests need."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from ops import lanes, release
from ops.lanes import ROOT, Lane


def test_failed_ci_job_does_not_stop_the_other_jobs(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    selection = [
        Lane("broken", ["false", f"touch {tmp_path}/next-command"]),
        Lane("missing", [f"{tmp_path}/no-such-program"]),
        Lane("good", ["echo '=== 3 passed, 1 skipped in 0.50s ==='"]),
    ]
    assert lanes.main(selection, []) == 1
    broken, missing, good, verdict = capsys.readouterr().out.partition("--- summary\n")[2].splitlines()
    assert [line.split()[1] for line in (broken, missing, good)] == ["FAILED", "FAILED", "passed"]
    assert good.endswith(" s  3 passed, 1 skipped")
    assert verdict.startswith("FAILED: broken, missing")
    assert not (tmp_path / "next-command").exists()


def test_failed_gate_stops_the_later_jobs(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    later = Lane("later", [f"touch {tmp_path}/ran"])
    assert lanes.main([Lane("gate", ["false"], is_gate=True), later], []) == 1
    assert capsys.readouterr().out.splitlines()[-2].split() == ["later", "not", "run"]
    assert not (tmp_path / "ran").exists()
    assert lanes.main([Lane("gate", ["true"], is_gate=True), later], []) == 0
    assert (tmp_path / "ran").exists()


def test_lanes_share_an_equal_setup_and_a_failed_setup_fails_only_its_lanes(capsys, tmp_path: Path) -> None:
    selection = [
        Lane("broken", ["true"], setup=["false", "true"]),
        *(Lane(name, [f"test -e {tmp_path}/ready"], setup=[f"mkdir {tmp_path}/ready"]) for name in ("second", "last")),
    ]
    assert lanes.main(selection, []) == 1
    assert "FAILED: broken (" in capsys.readouterr().out


def test_lanes_are_selected_by_name() -> None:
    selection = [Lane("good", ["true"]), Lane("broken", ["false"])]
    assert [lanes.main(selection, names) for names in (["good"], ["broken"], [])] == [0, 1, 1]
    with pytest.raises(SystemExit, match="2"):
        lanes.main(selection, ["typo"])


def test_the_tests_that_the_release_names_exist() -> None:
    named = re.findall(r"tests/[\w/.:]+", " ".join(command for lane in release.LANES for command in lane.commands))
    assert len(named) > 20
    for path, _, test in (name.partition("::") for name in named):
        assert (ROOT / path).exists()
        assert not test or f"def {test}(" in (ROOT / path).read_text(encoding="utf-8")


ON_PATH = [
    "git",
    "redis-server",
    "redis-cli",
    "chromium",
    "promtool",
    "curl",
    "openssl",
    "systemd-analyze",
    "cc",
    "valgrind",
]
IN_CACHE = [
    *(f"{name}/bin/{name}" for name in ("valkey-server", "docker-compose", "weed", "python3.14", "node", "nginx")),
    "python3.11/bin/python3.11",
    "redis8/bin/redis-server",
    "uv/bin/uv",
    "actionlint/bin/actionlint",
]


def run_ci(folder: Path, hidden: str) -> subprocess.CompletedProcess[str]:
    """Run a copy of .ci/run with stubs for all programs except ``hidden``. Its package managers always fail."""
    stubs = {f"path/{name}": "exit 0" for name in ON_PATH if name != hidden}
    stubs |= {f"cache/streammesh-ci/{path}": "echo lanes ran" for path in IN_CACHE if path != hidden}
    stubs |= {"path/apt-get": "exit 100", "path/micromamba": "exit 1"}
    stubs |= {"tests/gateway/node/install": f"exit {int(hidden == 'npm')}"}
    stubs |= {"tests/gateway/old_clients/install": f"exit {int(hidden == 'pip')}"}
    for name, code in stubs.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"#!/bin/sh\n{code}\n")
        (folder / name).chmod(0o755)
    for name in ("bash", "dirname", "timeout", "rm", "mkdir", "ln"):
        (folder / "path" / name).symlink_to(shutil.which(name) or pytest.skip(f"needs {name}"))
    shutil.copytree(ROOT / ".ci", folder / ".ci")
    environment = {**os.environ, "PATH": str(folder / "path"), "XDG_CACHE_HOME": str(folder / "cache")}
    return subprocess.run([folder / ".ci" / "run"], env=environment, capture_output=True, text=True, timeout=60)


def test_ci_runs_its_jobs_if_every_required_program_is_installed(tmp_path: Path) -> None:
    done = run_ci(tmp_path, hidden="")
    assert (done.returncode, "lanes ran" in done.stdout) == (0, True), done.stderr


@pytest.mark.parametrize("hidden", [*ON_PATH, *IN_CACHE, "npm", "pip"])
def test_ci_fails_if_a_program_cannot_be_installed(hidden: str, tmp_path: Path) -> None:
    done = run_ci(tmp_path, hidden)
    assert (done.returncode, "lanes ran" in done.stdout) == (1, False)
    assert done.stderr.splitlines()[-1].startswith(f"ci: {Path(hidden).name} ")
