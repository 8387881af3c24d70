"""The commands show what keeps a run from ending or continuing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import pytest

from streammesh import Agent, Run, sync
from streammesh.testing import sync_working
from tests.cli.conftest import Cli
from tests.cli.test_run import explained, in_state


def open_invoice() -> None: ...
def create_invoice() -> None: ...


def release(step: Callable[[], None] = open_invoice) -> Agent:
    agent = Agent("billing")

    @agent.workflow("invoice")
    async def invoice(run: Run, stubborn: bool = False) -> None:
        await run.step(step)
        with suppress(*[asyncio.CancelledError] * stubborn):
            await run.signal("approved")
        await run.signal("paid")

    return agent


def work(cli: Cli, agent: Agent, until: str) -> None:
    with sync.Mesh.connect(cli.url, namespace=cli.namespace) as mesh, sync_working(mesh, agent):
        in_state(cli, "i", until)


@pytest.mark.parametrize("state", ["stuck", "paused"])
def test_a_cancellation_that_waits_for_an_operator_is_visible(cli: Cli, state: str) -> None:
    cli.ok("run", "start", "invoice", "--id", "i")
    work(cli, release(), "parked")
    if state == "paused":
        cli.ok("run", "pause", "i")
    else:
        cli.ok("run", "signal", "i", "approved")
        work(cli, release(create_invoice), "stuck")
    assert "cancellation" not in explained(cli, "i")[2]

    cancelled = cli.ok("run", "cancel", "i", "--by", "ada")
    assert cancelled.lines == ["i"]
    assert f"is {state}, so its cancellation is pending" in cancelled.err
    assert "streammesh run terminate i" in cancelled.err
    assert "a cancellation by ada is pending" in explained(cli, "i")[2]

    cli.ok("run", "resume", "i")
    assert "a cancellation by ada is pending" in explained(cli, "i")[2]
    work(cli, release(), "cancelled")
    assert "pending" not in explained(cli, "i")[2]


def test_a_cancellation_that_the_workflow_has_caught_is_not_pending(cli: Cli) -> None:
    cli.ok("run", "start", "invoice", "stubborn:=true", "--id", "i")
    work(cli, release(), "parked")
    assert cli.ok("run", "cancel", "i").err == ""
    work(cli, release(), "parked")
    cli.ok("run", "pause", "i")
    assert "pending" not in explained(cli, "i")[2]


def test_explain_continues_after_an_unknown_id(cli: Cli) -> None:
    cli.ok("run", "start", "invoice", "--id", "i")
    outcome = cli("run", "explain", "gone", "i", "lost")
    assert (outcome.code, [line.partition(":")[0] for line in outcome.lines]) == (4, ["i queued"])
    assert "gone" in outcome.err
    assert "lost" in outcome.err
