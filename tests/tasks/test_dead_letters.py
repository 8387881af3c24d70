"""A dead task is kept with its payload and cause until it is replayed or removed."""

from __future__ import annotations

import pytest

from streammesh import Agent, Mesh
from streammesh.errors import TaskDead
from streammesh.testing.until_idle import run_until_idle

pytestmark = pytest.mark.sharded


def press(broken: list[bool]) -> Agent:
    agent = Agent("press")

    @agent.capability("print", retries=1)
    async def print_(text: str) -> str:
        if broken:
            raise RuntimeError("out of ink")
        return f"printed {text}"

    return agent


async def test_dead_letter_records_the_payload_reason_and_agent(mesh: Mesh) -> None:
    await mesh.enqueue("print", {"text": "A"}, id="print-1")
    await run_until_idle(mesh, press(broken=[True]))
    assert await mesh.dead.counts() == {"print": 1}
    (letter,) = [one async for one in mesh.dead.letters("print")]
    assert (letter.id, letter.payload, letter.reason, letter.attempts) == ("print-1", '{"text":"A"}', "attempts", 2)
    assert letter.error == "RuntimeError: out of ink"
    assert letter.agent.startswith("press.")


async def test_replay_reruns_the_same_task_with_a_fresh_retry_budget(mesh: Mesh) -> None:
    broken = [True]
    task = await mesh.enqueue("print", {"text": "A"}, id="print-1")
    await run_until_idle(mesh, press(broken))
    with pytest.raises(TaskDead):
        await task.result()

    (letter,) = [one async for one in mesh.dead.letters()]
    assert await mesh.dead.replay(letter) == "ok print-1"
    report = await run_until_idle(mesh, press(broken))
    assert (report.attempts, report.dead) == (2, 1)  # still broken: again two attempts

    broken.clear()
    (letter,) = [one async for one in mesh.dead.letters()]
    await mesh.dead.replay(letter)
    await run_until_idle(mesh, press(broken))
    assert await task.result() == "printed A"
    assert await mesh.dead.counts() == {}
    assert await mesh.dead.replay(letter) == "missing"


async def test_dead_letters_can_be_filtered_by_error(mesh: Mesh) -> None:
    await mesh.enqueue_many("print", [{"text": "A"}, {"words": "B"}, {"text": "C"}])
    await run_until_idle(mesh, press(broken=[True]))
    async for letter in mesh.dead.letters("print", error="out of ink"):
        await mesh.dead.replay(letter)
    assert await mesh.dead.counts() == {"print": 1}
    assert (await run_until_idle(mesh, press(broken=[]))).succeeded == 2


async def test_dead_letter_can_be_removed(mesh: Mesh) -> None:
    task = await mesh.enqueue("print", text="A")
    await run_until_idle(mesh, press(broken=[True]))
    (letter,) = [one async for one in mesh.dead.letters()]
    assert await mesh.dead.remove(letter)
    assert not await mesh.dead.remove(letter)
    assert await mesh.dead.counts() == {}
    with pytest.raises(TaskDead, match="out of ink"):  # the record remembers for a while
        await task.result()


async def test_enqueueing_with_the_id_of_a_dead_task_does_not_rerun_the_task(mesh: Mesh) -> None:
    """Whether it is worth another try is for somebody to decide who has seen the cause."""
    await mesh.enqueue("print", {"text": "A"}, id="print-1")
    await run_until_idle(mesh, press(broken=[True]))
    again = await mesh.enqueue("print", {"text": "A"}, id="print-1")
    assert not again.created
    with pytest.raises(TaskDead):
        await again.result()
