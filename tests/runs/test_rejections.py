"""A workflow sees the class of the `Reject` that a handler raised, as a client does."""

from __future__ import annotations

import pytest

from streammesh import Agent, Reject, Run
from streammesh.errors import StepFailed
from streammesh.runs.release_check import read_run
from streammesh.runs.replay import replay, replay_every_prefix
from streammesh.testing import run_until_idle


class CardDeclined(Reject): ...


def payments(errors: list[Exception]) -> Agent:
    agent = Agent("payments")

    @agent.capability("charge", retries=0)
    async def charge() -> str:
        if errors:
            raise errors.pop()
        return "paid"

    @agent.workflow("pay")
    async def pay(run: Run, way: str = "call", catches: bool = True) -> list[str]:
        try:
            match way:
                case "map":
                    await run.map(charge, [{}])
                case "shared":
                    await run.call("charge", unique="card")
                case "auction":
                    await run.auction("charge", bidders=[], fallback="queue", window=0.01)
                case _:
                    await run.call(charge)
        except StepFailed as error:
            if not catches:
                raise
            run.set_status(type=error.error_type)
            await run.signal("seen")
            return [error.error_type, str(error)]
        return []

    return agent


@pytest.mark.parametrize("way", ["call", "map", "shared", "auction"])
@pytest.mark.parametrize(
    ("error", "seen"),
    [
        (CardDeclined("no funds"), ["CardDeclined", "no funds"]),
        (Reject("no funds"), ["", "no funds"]),
        (OSError("down"), ["OSError", "OSError: down"]),
    ],
)
async def test_error_type_is_the_subclass_and_the_message_is_the_reason(mesh, way, error, seen):
    agent, run = payments([error]), await mesh.start("pay", way=way)
    await run.signal("seen")
    await run_until_idle(mesh, agent, replay_every_step=True)
    assert await run.result(30) == seen
    records = await run.history()
    assert replay_every_prefix(agent.workflows["pay"], records, id=run.id).remark == ""
    # Agents of 0.4 can still replay the other journals.
    assert any(record["what"] == "patched" for record in records) == isinstance(error, CardDeclined)


async def test_a_run_that_has_caught_the_error_without_its_type_replays_unchanged(mesh):
    agent, run = payments([CardDeclined("no funds")]), await mesh.start("pay")
    await run_until_idle(mesh, agent)
    stored = await read_run(mesh.journal, run.id)
    # An agent of 0.4 executed the run, and a newer one the task.
    records = [record for record in stored.records if record["what"] != "patched"]
    records += [
        {"what": "signal", "name": "seen", "payload": None},
        {"what": "end", "state": "succeeded", "result": ["", "no funds"]},
    ]
    assert replay(agent.workflows["pay"], records, id=run.id).remark == ""
    parked = replay(agent.workflows["pay"], records[:-2], id=run.id, rested=stored.rested)
    assert parked.asks == ("unpatched/subclass charge.0",)


async def test_a_run_that_failed_with_a_subclass_can_be_retried(mesh):
    agent, run = payments([CardDeclined("again"), CardDeclined("no funds")]), await mesh.start("pay", catches=False)
    for reason in ("no funds", "again"):
        await run_until_idle(mesh, agent)
        assert (await run.head()).fields["error"] == f"StepFailed: {reason}"
        await run.retry()
    await run_until_idle(mesh, agent)
    assert await run.result(30) == []
