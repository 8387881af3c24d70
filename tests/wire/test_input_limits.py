"""Versions, cron expressions and initial signals have limits, and errors quote little of a long option."""

from __future__ import annotations

import pytest

from streammesh import Agent, Mesh, Run, remote_workflow
from streammesh.errors import ConfigError, InvalidPayload, InvalidSchedule, MeshError, PayloadTooLarge, RunNotFound
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.runs.replay import replay
from streammesh.sql.messages import OutboxMessage
from streammesh.testing import run_until_idle

pytestmark = pytest.mark.parametrize("mesh", [1, 4], indirect=True)
LONG = "a" * 2_000_000


def cron_of(length: int) -> str:
    return ("1," * 500 + "1 * * * *").rjust(length)


@pytest.mark.leaves_work
async def test_new_work_cannot_name_a_version_above_the_limit(mesh: Mesh) -> None:
    run = await mesh.start("order", version=2**53)
    assert (await run.history())[0]["version"] == 2**53
    with pytest.raises(ConfigError, match="1 to 9007199254740992"):
        await mesh.start("order", version=2**53 + 1)
    with pytest.raises(InvalidSchedule, match="1 to 9007199254740992"):
        await mesh.schedule("daily", workflow="order", version=2**53 + 1, every=60)
    with pytest.raises(ConfigError, match="1 to 9007199254740992"):
        OutboxMessage.for_call("start", "order", {}, {"version": 2**53 + 1})


async def test_a_workflow_can_catch_the_error_for_a_version_and_replays(mesh: Mesh) -> None:
    agent = Agent("shop")

    @remote_workflow("order", version=10**20)
    async def order() -> None: ...

    @agent.workflow("parent")
    async def parent(run: Run) -> str:
        with pytest.raises(InvalidPayload, match="invalid version"):
            await run.child("order", version=2**53 + 1, wait=False)
        with pytest.raises(ConfigError, match="invalid version"):
            run.continue_as_new(order)
        return await run.step(str, "done")

    run = await mesh.start("parent")
    await run_until_idle(mesh, agent)
    assert await run.result(0) == "done"
    assert replay(agent.workflows["parent"], await run.history(), id=run.id, keys=mesh.keys).ended == "succeeded"


async def test_a_long_cron_expression_is_not_written(mesh: Mesh) -> None:
    await mesh.schedule("often", task="mail", cron=cron_of(1024))
    with pytest.raises(InvalidSchedule, match="over 1024 characters"):
        await mesh.schedule("often", task="mail", cron=cron_of(1025))
    assert (await mesh.schedules.read("often"))[1].rhythm.cron.strip() == cron_of(1024).strip()
    await mesh.schedules.remove("often", "test")


@pytest.mark.leaves_work
async def test_a_start_takes_as_many_bytes_of_signals_as_a_run_does(mesh: Mesh) -> None:
    with pytest.raises(PayloadTooLarge, match="signals= has"):
        await mesh.start("order", id="too-much", signals=[("row", "x" * 1_000_000)] * 17)
    with pytest.raises(RunNotFound):
        await mesh.run("too-much").head()
    # A large value is stored outside the journal.
    await mesh.start("order", signals=[("file", "x" * 17_000_000)])


async def test_errors_quote_only_the_start_of_a_long_option(mesh: Mesh) -> None:
    for call in (
        lambda: mesh.enqueue("mail", strategy=LONG),
        lambda: mesh.schedule("daily", task="mail", cron="0 7 * * *", tz=LONG),
        lambda: mesh.runs(state=LONG),
        lambda: mesh.tasks(LONG),
    ):
        with pytest.raises(MeshError, match=r"'a{76}\.\.\.") as raised:
            await call()
        assert len(str(raised.value)) < 300


@pytest.mark.leaves_work
async def test_doctor_notes_more_than_a_thousand_names(mesh: Mesh) -> None:
    async def noted() -> list[str]:
        return [found.verdict for found in await examine_mesh(mesh.store, mesh.keys) if found.subject == "names"]

    for shard in range(mesh.keys.shards):
        await mesh.store.command("SADD", mesh.keys.caps(shard), *(f"mail-{n}" for n in range(400)))
        await mesh.store.command("SADD", mesh.keys.workflows(shard), *(f"order-{n}" for n in range(600)))
    assert await noted() == []
    await mesh.start("one-more")
    assert await noted() == ["note"]
