"""Which runs the action commands select, and what `--dry-run` predicts."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Mesh
from streammesh.wire.gateway_calls import CALL_WAITER
from tests.cli.conftest import Cli, Outcome
from tests.support.payment_outage import Outage, outage

__all__ = ["outage"]


async def run(cli: Cli, *arguments: str) -> Outcome:
    return await asyncio.to_thread(cli, "run", *arguments)


async def test_retry_by_filter_skips_a_failed_child_run_whose_parent_handled_the_failure(
    cli: Cli, outage: Outage
) -> None:
    await outage.start("with-fallback", "o-1", "succeeded")
    outage.down = False
    retried = await run(cli, "retry", "--since", "1h", "--yes")
    assert (retried.code, retried.out) == (0, "")
    assert "0 retried\n1 left to their parents, such as o-1:pay to o-1" in retried.err
    assert (await outage.retries("o-1:pay"), outage.charges) == ([0], ["backup"])


async def test_retry_all_retries_the_parent_run_which_reruns_its_failed_child(cli: Cli, outage: Outage) -> None:
    await outage.start("order", "o-1")
    outage.down = False
    assert "1 runs match" in (await run(cli, "retry", "--all")).err
    assert (await run(cli, "retry", "--all", "--yes")).lines == ["o-1"]
    await outage.reaches("o-1", "succeeded")
    assert outage.charges == ["primary"]


async def test_retry_by_filter_skips_child_runs_unless_they_are_detached(cli: Cli, mesh: Mesh, outage: Outage) -> None:
    for id in ("detached", "detached-orphan", "old"):
        await outage.start("detaching", id, "succeeded")
        await outage.reaches(f"{id}:pay", "failed")
    await outage.start("detaching", "also-awaited", "succeeded", then="await")
    await outage.start("with-fallback", "awaited-orphan", "succeeded")
    await mesh.store.command("HDEL", mesh.keys.run("old:pay"), "detached")
    for id in ("detached-orphan", "awaited-orphan"):
        await mesh.store.command("DEL", mesh.keys.run(id), mesh.keys.journal(id))
    assert (await run(cli, "retry", "--top-level", "--yes")).err == "no runs match\n"
    retried = await run(cli, "retry", "-w", "payment", "--yes")
    assert sorted(retried.lines) == ["detached-orphan:pay", "detached:pay"]
    assert "3 left to their parents" in retried.err
    assert await outage.retries("old:pay", "also-awaited:pay", "awaited-orphan:pay") == [0, 0, 0]


async def test_a_dry_run_lists_exactly_what_the_real_command_retries(cli: Cli, mesh: Mesh, outage: Outage) -> None:
    for workflow, id in (("order", "o-1"), ("compensating", "refunded"), ("payment", "call"), ("payment", "p-1")):
        await outage.start(workflow, id)
    await mesh.store.command("HSET", mesh.keys.run("call"), "waiters", f"{CALL_WAITER}60000")
    await outage.start("detaching", "d-1", "parked", then="charge")
    await outage.reaches("d-1:pay", "failed")
    await mesh.run("d-1").signal("go")
    await outage.reaches("d-1", "failed")
    outage.down = False
    dry = await run(cli, "retry", "--all", "--dry-run", "--json")
    assert (dry.code, sorted(line["id"] for line in dry.objects)) == (0, ["call", "d-1", "d-1:pay", "o-1", "p-1"])
    for words in ("5 would be retried", "1 would be rejected", "1 left to", "compensations"):
        assert words in dry.err
    assert await outage.retries("o-1", "o-1:pay", "p-1", "d-1", "d-1:pay") == [0] * 5
    real = await run(cli, "retry", "--all", "--yes", "--json")
    assert (real.code, real.objects) == (6, dry.objects)
    assert "1 of 6 runs could not be retried" in real.err


@pytest.mark.leaves_work
@pytest.mark.parametrize("verb", ["cancel", "terminate", "pause", "resume", "retry"])
async def test_dry_run_with_ids_reports_the_same_outcomes_as_the_real_command_and_changes_nothing(
    cli: Cli, mesh: Mesh, outage: Outage, verb: str
) -> None:
    ids = ["refunded", "failed", "succeeded", "parked", "paused"]
    await outage.start("compensating", "refunded")
    await outage.start("payment", "failed")
    await outage.start("payment", "succeeded", "succeeded", provider="backup")
    for id in ("parked", "paused"):
        await mesh.start("payment", id=id, delay=3600)
    await mesh.run("paused").pause()
    before = [await mesh.journal.copy(id) for id in ids]
    dry = await run(cli, verb, *ids, "--dry-run", "--json")
    text = await run(cli, verb, *ids, "--dry-run")
    assert [await mesh.journal.copy(id) for id in ids] == before
    real = await run(cli, verb, *ids, "--json")
    assert (dry.code, dry.objects) == (real.code, real.objects)
    assert text.lines == [line["id"] for line in real.objects if line["verdict"] == "ok"] != []
    assert f"{len(text.lines)} would be" in text.err
    assert (await run(cli, verb, "unknown", "--dry-run")).code == 4


async def test_retrying_a_child_run_by_id_warns_that_its_failed_parent_will_not_resume(
    cli: Cli, outage: Outage
) -> None:
    await outage.start("order", "o-1")
    await outage.start("detaching", "d-1", "succeeded")
    await outage.reaches("d-1:pay", "failed")
    outage.down = False
    assert (await run(cli, "retry", "d-1:pay")).err == ""
    for options in (["--dry-run"], []):
        retried = await run(cli, "retry", "o-1:pay", *options)
        assert (retried.code, retried.lines) == (0, ["o-1:pay"])
        assert "child of o-1, which does not continue" in retried.err
    await outage.reaches("o-1:pay", "succeeded")


@pytest.mark.parametrize("selection", [["b-1"], ["--all", "--yes"], ["--all", "--dry-run"]])
async def test_retry_suggests_run_fork_if_no_step_would_run_again(
    cli: Cli, outage: Outage, selection: list[str]
) -> None:
    await outage.start("buggy", "b-1")
    retried = await run(cli, "retry", *selection)
    assert (retried.code, retried.lines) == (0, ["b-1"])
    for words in ("no step of run b-1 runs again", "fails the same way", "streammesh run fork b-1 --from"):
        assert words in retried.err


async def test_run_commands_filter_by_end_time_and_error(cli: Cli, mesh: Mesh, outage: Outage) -> None:
    for workflow, id in (("order", "long"), ("payment", "earlier"), ("buggy", "bug")):
        await outage.start(workflow, id)
    await mesh.store.command("HSET", mesh.keys.run("earlier"), "finished_at", "2020-01-01T00:00:00.000Z")
    incident = ["--ended-since", "1h", "--error-type", "ConnectionError"]
    assert sorted((await run(cli, "ls", "-q", *incident)).lines) == ["long", "long:pay"]
    assert (await run(cli, "ls", "-q", *incident, "--top-level")).lines == ["long"]
    assert (await run(cli, "export", *incident, "--top-level")).objects[0]["run"] == "long"
    assert (await run(cli, "retry", *incident, "--dry-run")).lines == ["long"]
    assert (await run(cli, "retry", "--ended-until", "1h", "--dry-run")).lines == ["earlier"]
    assert (await run(cli, "retry", "--error", "such fie.d", "--dry-run")).lines == ["bug"]
    for invalid in (["--error", "("], ["--error-type", "httpx.ConnectError"]):
        assert (await run(cli, "retry", *invalid, "--yes")).code == 2


async def test_info_and_doctor_count_failed_runs_until_they_are_retried(cli: Cli, mesh: Mesh, outage: Outage) -> None:
    async def output(*arguments: str) -> Outcome:
        return await asyncio.to_thread(cli, *arguments)

    for id in ("p-1", "p-2"):
        await outage.start("payment", id)
    assert "0 stuck · 2 failed" in (await output("info", "--sample", "0")).out
    assert (await output("info", "--sample", "0", "--json")).json["runs"]["failed"] == 2
    assert "failed runs 2 of payment" in " ".join((await output("doctor")).out.split())
    outage.down = False
    for id in ("p-1", "p-2"):
        await mesh.run(id).retry()
        await outage.reaches(id, "succeeded")
    assert "failed" not in (await output("info", "--sample", "0")).out
    assert "failed runs" not in (await output("doctor")).out


def test_failed_run_count_is_shown_as_incomplete_if_an_older_release_recorded_failures(cli: Cli) -> None:
    cli.ok("run", "start", "order")
    # An earlier release counts the failure, but does not index the run.
    cli.redis("HINCRBY", f"{{{cli.namespace}}}:tally:order", "failed", 1)
    assert "0+ failed" in cli.ok("info", "--sample", "0").out
    assert "not counted yet" in cli("doctor").out
