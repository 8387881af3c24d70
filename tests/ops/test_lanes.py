"""The lane runner of .ci/run and ops/release, and the installation of the programs that the tests need."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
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


def test_a_lane_runs_alongside_another_with_its_own_output_and_result(capsys, tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    second = Lane("second", [f"sh -c 'echo > {pipe}'", "false"], alongside="first")
    assert lanes.main([Lane("first", [f"cat {pipe}"]), second], []) == 1
    output = capsys.readouterr().out
    assert output.index("--- first: passed") < output.index("--- second\n") < output.index("FAILED: second")


def test_setup_overlaps_the_earlier_jobs_and_its_failure_fails_only_its_job(capsys, tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    only_once = [f"mkdir {tmp_path}/ready", f"echo > {pipe}"]
    selection = [
        Lane("first", [f"cat {pipe}"]),
        Lane("broken", ["true"], setup=["echo no space left", "false", "true"]),
        *(Lane(name, [f"test -e {tmp_path}/ready"], setup=only_once) for name in ("third", "last")),
    ]
    assert lanes.main(selection, []) == 1
    printed = capsys.readouterr().out
    assert "no space left" in printed
    assert "FAILED: broken (" in printed


def test_failed_gate_does_not_wait_for_a_setup() -> None:
    assert lanes.main([Lane("gate", ["false"], is_gate=True), Lane("later", [], setup=["sleep 1000"])], []) == 1


def test_release_draws_a_new_seed_and_keeps_it_when_it_resumes(tmp_path: Path) -> None:
    drawn = [release.seed_for(tmp_path / name) for name in "abca"]
    assert drawn[0] == drawn[3]
    assert len(set(drawn)) > 1


@pytest.fixture
def progress(tmp_path: Path) -> lanes.Progress:
    subprocess.run(["git", "init", "-q", checkout := tmp_path / "checkout"], check=True)
    options = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *options, "commit", "-qm", "first", "--allow-empty"], cwd=checkout, check=True)
    return lanes.Progress(tmp_path / "progress", checkout)


def test_rerun_repeats_only_the_lanes_that_failed_or_whose_files_have_changed(tmp_path: Path, progress) -> None:
    once, repaired, app = tmp_path / "once", progress.checkout / "repaired", progress.checkout / "app.py"
    app.write_text("first")
    selection = [Lane("slow/a", [f"mkdir {once}"], uses="app.py".__eq__), Lane("slow/b", [f"test -e {repaired}"])]
    assert [lanes.main(selection, [], progress) for _ in range(2)] == [1, 1]
    repaired.touch()
    # mkdir fails if it runs again.
    assert lanes.main(selection, [], progress) == 0
    app.write_text("second")
    assert lanes.main(selection, [], progress) == 1


def test_ci_job_is_not_recorded_as_passed_if_the_code_changed_during_the_job(progress) -> None:
    assert lanes.main([Lane("first", [f"touch {progress.checkout / 'edited'}"])], [], progress) == 1
    assert not progress.folder.exists()


def test_ci_jobs_are_selected_by_name_or_group() -> None:
    selection = [Lane("slow/good", ["true"]), Lane("slow/broken", ["false"]), Lane("fast", ["true"])]
    assert [lanes.main(selection, [name]) for name in ("fast", "slow/good", "slow")] == [0, 0, 1]
    with pytest.raises(SystemExit, match="2"):
        lanes.main(selection, ["typo"])


@pytest.mark.parametrize(("flags", "tasks"), [([], 200_000), (["--million"], 1_000_000)])
def test_the_soak_has_a_million_tasks_only_on_request(capsys, flags: list[str], tasks: int) -> None:
    assert lanes.main(release.LANES, ["--list", "soak", *flags]) == 0
    assert sum(map(int, re.findall(r"--tasks (\d+)", capsys.readouterr().out))) == tasks


def collected(command: str) -> list[str]:
    words = [word for word in shlex.split(command)[1:] if word != "--parallel"]
    listing = [sys.executable, "-m", "pytest", *words, "--collect-only", "-q", "-n0"]
    done = subprocess.run(listing, cwd=ROOT, capture_output=True, text=True, timeout=600, check=True)
    return [line for line in done.stdout.splitlines() if "::" in line]


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("everything", "groups"),
    [
        ("-m slow tests/chaos", ("chaos/", "slow/chaos")),
        ("--slow tests/contract", ("contract/server", "variants/part")),
        ("--cluster tests/contract", ("contract/cluster", "cluster/sharded")),
    ],
)
def test_the_release_lanes_run_each_test_once(everything: str, groups: tuple[str, ...]) -> None:
    found = [test for lane in release.LANES if lane.name.startswith(groups) for test in collected(lane.commands[-1])]
    own = [test for test in found if test.startswith(everything.rpartition(" ")[2])]
    assert sorted(own) == sorted(collected(f"ops/test {everything}")) != []


@pytest.mark.parametrize(
    ("path", "repeated"),
    [
        ("streammesh/lua/look.lua", "core slow/gossip soak/server-0"),
        ("tests/support/servers.py", "core slow/gossip soak/server-0"),
        ("tests/gossip/test_properties.py", "core slow/gossip"),
        ("tests/chaos/test_packing.py", "core"),
        ("docs/quickstart.md", "core"),
    ],
)
def test_a_change_repeats_the_release_lanes_that_use_the_file(path: str, repeated: str) -> None:
    using = {lane.name for lane in release.LANES if lane.uses(path)}
    assert using & {"core", "slow/gossip", "soak/server-0"} == {*repeated.split()}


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
