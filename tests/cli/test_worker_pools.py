"""`streammesh agent --only` and `--except`."""

from __future__ import annotations

import signal

import pytest

from streammesh.sync import Mesh
from tests.support.eventually import eventually_sync

APP, OTHER = "tests.cli.pools_app:agent", "tests.cli.pools_app:other"


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (["--only", "serach.*"], "--only 'serach.*' matches no capability or workflow"),
        (["--only", "search"], "did you mean 'search.*'?"),
        (["--only", "search.*,mail.sent"], "did you mean 'mail.send'?"),
        (["--except", "zzz"], "the app has mail.send, orders.checkout, search.cleanup, search.index"),
        (["--only", ""], "--only '' matches no"),
        (["--only", "search.*", "--except", "*.index,*.cleanup"], "leaves no capability or workflow"),
        (["--only", "zzz", "--processes", "2"], "--only 'zzz' matches no"),
    ],
)
def test_a_pattern_that_matches_nothing_or_an_empty_pool_exits_2(cli, options, error):
    outcome = cli("agent", "--app", APP, *options)
    assert outcome.code == 2
    assert error in outcome.err


def test_pools_share_a_limit_and_a_schedule_and_run_only_their_own_work(cli, spawn):
    search_pool = ("agent", "--app", APP, "--name", "search", "--only", "search.*")
    spawn("agent", "--app", APP, "--name", "rest", "--except", "search.*").says("ready")
    with Mesh.connect(cli.url, namespace=cli.namespace) as mesh:

        def schedule():
            return mesh.wait(lambda client: client.schedules.read("search.cleanup"))[1]

        def stale():
            return mesh.wait(undeclared)

        due, waiting = schedule().fields["next"], cli.ok("schedule", "run-now", "search.cleanup", "-q").out.strip()
        assert (stale(), cli.state(waiting)) == ([], "queued")
        search = spawn(*search_pool)
        assert mesh.task(waiting).result(timeout=30) == "search"
        tasks = [mesh.enqueue(name) for _ in range(15) for name in ("search.index", "mail.send")]
        assert mesh.results(tasks, timeout=30) == [["search", 1], ["rest", 1]] * 15

        search.send(signal.SIGKILL)
        search.ends()
        handle = mesh.start("orders.checkout")
        eventually_sync(lambda: [agent.name for agent in mesh.agents()] == ["rest"])
        assert stale() == []
        spawn(*search_pool)
        assert handle.result(timeout=30) == ["search", "rest"]
        assert schedule().fields["next"] == due


async def undeclared(mesh):
    return await mesh.schedules.undeclared(await mesh.agents())


@pytest.mark.parametrize(
    ("options", "served"),
    [
        (["--only", "mail.*", "--only", "reports.*"], {("mail.send",), ("reports.build",)}),
        (["--except", "search.*,reports.*"], {("mail.send",)}),
    ],
)
def test_a_supervisor_gives_each_app_its_own_patterns(cli, spawn, options, served):
    process = spawn("agent", "--app", APP, "--app", OTHER, *options)
    process.says(" ready ", times=len(served))
    with Mesh.connect(cli.url, namespace=cli.namespace) as mesh:
        assert {tuple(agent.capabilities) for agent in mesh.agents()} == served
    process.send(signal.SIGTERM)
    assert process.ends() == 143
