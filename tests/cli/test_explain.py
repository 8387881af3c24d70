"""`task explain` gives a one-line cause for every task state."""

from __future__ import annotations

import re
import signal

import pytest

from tests.cli.conftest import APP, Cli, Spawner
from tests.support.eventually import eventually_sync


def explained(cli: Cli, id: str) -> tuple[str, str, str]:
    output = cli.ok("task", "explain", id, "--json").json
    assert cli.ok("task", "explain", id).out.startswith(f"{output['state']}: ")
    assert len(cli.ok("task", "explain", id).lines) == 1
    return output["state"], output["cause"], output["text"]


def test_explain_reports_the_outcome_of_finished_tasks(shop: Cli) -> None:
    shop.ok("call", "greet", "name=a", "--id", "done")
    state, word, text = explained(shop, "done")
    assert (state, word) == ("succeeded", "finished")
    assert "on shop." in text
    shop("call", "refuse", "--id", "refused")
    state, word, text = explained(shop, "refused")
    assert (state, word) == ("failed", "rejected")
    assert "rejected by its handler" in text
    assert text.endswith("the shop is closed")
    shop("call", "broken", "--id", "dead")
    state, word, text = explained(shop, "dead")
    assert (state, word) == ("dead", "dead")
    assert "it failed with a non-retryable error: ValueError: cannot do this" in text
    assert "streammesh dead replay dead" in text
    shop("call", "greet", "wrong=1", "--id", "invalid")
    assert "invalid payload" in explained(shop, "invalid")[2]
    shop.ok("enqueue", "greet", "--id", "gone", "--in", "1h")
    shop.ok("task", "cancel", "gone")
    assert explained(shop, "gone")[:2] == ("cancelled", "cancelled")
    shop("call", "hold", "seconds:=20", "--deadline", "200ms", "--id", "late")
    assert explained(shop, "late")[:2] == ("expired", "expired")


def test_explain_reports_when_a_delayed_task_starts(shop: Cli) -> None:
    shop.ok("enqueue", "greet", "name=a", "--id", "later", "--in", "1h")
    state, word, text = explained(shop, "later")
    assert (state, word) == ("delayed", "delayed")
    assert "starts in 59m" in text or "starts in 1h00m" in text
    shop.ok("enqueue", "flaky", "--id", "again")
    # The task is retried in the meantime, so check a single snapshot.
    why = re.compile(r"delayed: next attempt in .*, after error in attempt \d: ConnectionError: not now")
    eventually_sync(lambda: why.match(shop.ok("task", "explain", "again").out) is not None)


def test_explain_reports_that_no_agent_offers_the_capability(cli: Cli) -> None:
    cli.ok("enqueue", "greet", "--id", "t")
    state, word, text = explained(cli, "t")
    assert (state, word) == ("queued", "nobody")
    assert text.endswith("no live agent offers greet")


@pytest.mark.costly
@pytest.mark.full
def test_explain_names_the_last_agent_that_offered_the_capability(cli: Cli, spawn: Spawner) -> None:
    agent = spawn("agent", "--app", APP, "--name", "lefty")
    agent.says(" ready ")
    agent.send(signal.SIGTERM)
    agent.ends()
    cli.ok("enqueue", "greet", "--id", "t")
    assert "no live agent offers greet (last: lefty.1, left " in explained(cli, "t")[2]
    agent = spawn("agent", "--app", APP, "--name", "dier")
    agent.says(" ready ")
    agent.popen.kill()
    cli.ok("enqueue", "hold", "--id", "t2")
    eventually_sync(lambda: "(last: dier.2, silent for " in explained(cli, "t2")[2])
    spawn("agent", "--app", "tests.cli.task_app:other").says("found dier.2 ")
    assert "(last: dier.2, died " in explained(cli, "t2")[2]


def test_explain_reports_who_paused_the_capability(shop: Cli) -> None:
    shop.ok("caps", "pause", "headers", "--by", "ada")
    outcome = shop("enqueue", "headers", "--id", "paused")
    assert "headers is paused by ada" in outcome.err
    state, word, text = explained(shop, "paused")
    assert (state, word) == ("queued", "paused")
    assert "capability headers is paused by ada " in text
    shop.ok("caps", "resume", "headers")
    eventually_sync(lambda: shop.state("paused") == "succeeded")


def test_explain_reports_that_a_task_is_waiting_because_its_agent_is_busy(shop: Cli) -> None:
    for id in ("busy0", "busy1"):
        shop.ok("enqueue", "hold", "seconds:=60", "--id", id, "-q")
    # Both slots are taken before anything waits, so that the order is known.
    eventually_sync(lambda: shop.state("busy0") == shop.state("busy1") == "running")
    for id in ("busy2", "busy3"):
        shop.ok("enqueue", "hold", "seconds:=60", "--id", id, "-q")
    shop.ok("enqueue", "hold", "seconds:=60", "--id", "mine", "--to", "shop", "-q")
    eventually_sync(lambda: explained(shop, "busy3")[1] == "busy")
    state, word, text = explained(shop, "busy3")
    assert (state, word) == ("queued", "busy")
    assert "its only agent shop.1 is busy (2 of 2 slots), 1 task ahead of it" in text
    assert "addressed to shop.1, which is busy (2 of 2 slots)" in explained(shop, "mine")[2]
    state, word, text = explained(shop, "busy0")
    assert (state, word) == ("running", "running")
    assert "on shop.1 for " in text
    assert "(attempt 1, last heartbeat " in text
    shop("task", "cancel", "busy0", "busy1", "busy2", "busy3", "mine")


@pytest.mark.costly
def test_explain_reports_the_lost_lease_of_a_dead_agent(cli: Cli, spawn: Spawner) -> None:
    agent = spawn("agent", "--app", APP)
    agent.says(" ready ")
    cli.ok("enqueue", "hold", "seconds:=60", "--id", "t")
    eventually_sync(lambda: cli.state("t") == "running")
    agent.popen.kill()
    eventually_sync(lambda: explained(cli, "t")[1] == "lease_lost")
    state, _, text = explained(cli, "t")
    assert state == "running"
    assert "lease lost: shop.1 (attempt 1) sent its last heartbeat " in text
    assert "no live agent offers hold (last: shop.1, silent for " in text


def test_explain_reports_that_a_delayed_task_is_due_but_no_agent_is_running(cli: Cli) -> None:
    cli.ok("enqueue", "greet", "--id", "t", "--in", "50ms")
    eventually_sync(lambda: explained(cli, "t")[1] == "due")
    assert "but there is no live agent to queue it" in explained(cli, "t")[2]


def test_explain_reports_free_slots_for_a_task_about_to_start(cli: Cli) -> None:
    """This state is brief in a healthy mesh, so register an agent that never claims tasks."""
    cli.ok("enqueue", "greet", "--id", "t")
    prefix = f"{{{cli.namespace}}}:"
    now = cli.redis("TIME")[0]
    card: dict[str, str | int] = {"name": "ghost", "state": "ready", "slots": 4, "busy": 1, "capabilities": "greet"}
    cli.redis("HSET", f"{prefix}agent:ghost.9", *[word for pair in card.items() for word in pair])
    cli.redis("ZADD", f"{prefix}agents", f"{now}000", "ghost.9")
    state, word, text = explained(cli, "t")
    assert (state, word) == ("queued", "soon")
    assert "3 of 4 slots are free, 0 tasks ahead of it" in text
    cli.redis("HSET", f"{prefix}agent:ghost.9", "state", "draining")
    assert explained(cli, "t")[1] == "draining"
    cli.redis("DEL", f"{prefix}agent:ghost.9")
