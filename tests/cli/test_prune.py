"""The `prune` command."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Callable

import pytest

from streammesh import sync
from tests.cli.conftest import Cli
from tests.support.acl_users import Users

KILLED = """
import os, signal
from streammesh.cli import run
from streammesh.erasure import pruning

pruning.BATCH = 1
pruning.Pruning._count = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
run(["-u", URL, "-N", SPACE, "prune", "--older-than", "0", "--yes"])
"""


@pytest.fixture(autouse=True)
def _work(cli: Cli) -> None:
    with sync.Mesh.connect(cli.url, namespace=cli.namespace) as mesh:
        for name in ("a", "b"):
            mesh.enqueue(name, id=f"task-{name}").cancel()
            mesh.start(name, id=f"run-{name}").terminate()
        mesh.enqueue("a", id="task-open")
        mesh.start("a", id="run-open")


def listed(cli: Cli) -> set[str]:
    return {*cli.ok("task", "ls", "-q").lines, *cli.ok("run", "ls", "-q").lines}


@pytest.mark.parametrize(
    ("options", "pruned"),
    [
        ("--older-than 0", "task-a task-b run-a run-b"),
        ("--older-than 1h", ""),
        ("--older-than 99999999w", ""),
        ("--older-than 2999-01-01T00:00:00Z --state succeeded", ""),
        ("--state cancelled --workflow a", "run-a"),
        ("--workflow a@1 --workflow b@2 --capability b", "run-a task-b"),
        ("--capability a", "task-a"),
    ],
)
def test_filters_select_finished_work(cli: Cli, options: str, pruned: str) -> None:
    before = listed(cli)
    predicted = cli.ok("prune", *options.split(), "--dry-run", "--json").json
    assert listed(cli) == before
    assert cli.ok("prune", *options.split(), "--yes", "--json").json == predicted
    assert before - listed(cli) == set(pruned.split())
    assert (predicted["runs"], predicted["tasks"]) == (pruned.count("run"), pruned.count("task"))


def test_prune_needs_a_filter_and_a_confirmation_and_says_that_ids_stop_deduplicating(cli: Cli) -> None:
    assert cli("prune", "--yes").code == 2
    unconfirmed = cli("prune", "--older-than", "0")
    assert (unconfirmed.code, len(listed(cli))) == (2, 6)
    assert "IDs stop deduplicating" in unconfirmed.err
    assert cli.ok("prune", "--older-than", "0", "-y").lines[-1].startswith("pruned 2 runs and 2 tasks, about ")


def test_an_operator_can_prune_a_full_server(cli: Cli) -> None:
    if "cluster" in cli.url:
        pytest.skip("not applicable: ACL users belong to one server")
    users = Users(cli.url)
    try:
        url = users.role("operator", cli.namespace)
        cli.redis("CONFIG", "SET", "maxmemory", 1)
        assert cli("prune", "--older-than", "0", "--yes", url=url).code == 0
        assert users.refused() == []
    finally:
        cli.redis("CONFIG", "SET", "maxmemory", 0)
        users.close()
    assert listed(cli) == {"task-open", "run-open"}


def test_a_killed_prune_leaves_whole_records(cli: Cli, script: Callable[..., subprocess.Popen[str]]) -> None:
    assert script(KILLED).wait() == -signal.SIGKILL
    (id,) = cli.ok("run", "ls", "--state", "cancelled", "-q").lines
    assert cli.ok("run", "history", id).lines
    assert cli.ok("prune", "--older-than", "0", "--yes", "--json").json["runs"] == 1
    assert listed(cli) == {"task-open", "run-open"}
