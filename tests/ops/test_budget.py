"""Tasks and workflows need no more Redis commands and round trips than ops/bench/counts/budget.json allows."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ops.bench.counts.budget import CHECKED, overruns
from ops.bench.process import ROOT
from tests.support.servers import find_binary
from tests.support.skips import require_server


def check(tree: Path) -> subprocess.CompletedProcess[str]:
    """Check the package in ``tree``. The option -P gives a fresh interpreter, which has not imported streammesh."""
    require_server("valkey")
    command = [sys.executable, "-P", "-m", "ops.bench.counts.budget", "--json", "--server", str(find_binary("valkey"))]
    env = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (tree, ROOT)))}
    return subprocess.run(command, env=env, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def checked() -> subprocess.CompletedProcess[str]:
    return check(ROOT)


def test_commands_and_round_trips_are_within_the_budget(checked: subprocess.CompletedProcess[str]) -> None:
    assert checked.returncode == 0, checked.stderr
    assert json.loads(checked.stdout).keys() == CHECKED.keys()


@pytest.mark.slow
def test_budget_check_fails_if_the_code_adds_a_redis_command_and_a_round_trip(checked, tmp_path: Path) -> None:
    package = shutil.copytree(ROOT / "streammesh", tmp_path / "streammesh")
    # One command in each call of a script that only runs use, and one round trip in each bulk enqueue.
    for file, line, addition in (
        ("lua/run_start.lua", "#!lua\n", "redis.call('ECHO', 'added')\n"),
        ("tasks/queue.py", "await self._store_large(batch)\n", "            await self._store.command('DBSIZE')\n"),
    ):
        text = (package / file).read_text()
        assert line in text
        (package / file).write_text(text.replace(line, line + addition, 1))
    done = check(tmp_path)
    assert done.returncode == 1
    assert "ECHO +1" in done.stderr
    before, after = json.loads(checked.stdout), json.loads(done.stdout)
    found = {(line.split(":")[0], line.split()[2]) for line in overruns(after, before)}
    assert {("chain", "commands"), ("bulk", "trips"), ("bulk", "commands")} <= found
    assert after["chain"]["commands"] == before["chain"]["commands"] + 1
    # The counts of the other workloads repeat exactly.
    for name in ("enqueue", "call", "result", "wake-again"):
        assert after[name] == before[name]
