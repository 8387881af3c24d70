"""The testing option ``replay_every_step``."""

import asyncio
import itertools

from streammesh import Agent, AnswerDetails
from streammesh.testing import run_until_idle


async def test_run_is_replayed_after_each_step_and_no_step_or_chunk_is_repeated(mesh):
    agent, starts, calls = Agent("host"), [], []

    @agent.capability("note")
    async def note(name: str):
        calls.append(name)

    @agent.workflow("flow")
    async def flow(run):
        starts.append(len(calls))
        await run.step(calls.append, "local")
        run.emit("chunk")
        await run.step(calls.append, "once", at_most_once=True)
        await run.call(note, name="task")
        await asyncio.gather(*(run.step(calls.append, "parallel") for _ in range(2)))

    handle = await mesh.start("flow")
    await run_until_idle(mesh, agent, replay_every_step=True)
    assert (starts, calls) == ([0, 1, 2, 3, 5], ["local", "once", "task", "parallel", "parallel"])
    assert [chunk.value async for chunk in handle.stream()] == ["chunk"]


async def test_option_finds_nondeterminism_in_a_run_that_never_waits_and_ends_with_its_call(mesh):
    agent, numbers = Agent("host"), itertools.count()

    @agent.workflow("flow")
    async def flow(run):
        await run.step(abs, next(numbers))

    for replayed, state in [(True, "stuck"), (False, "succeeded")]:
        handle = await mesh.start("flow")
        await run_until_idle(mesh, agent, replay_every_step=replayed)
        assert (await handle.head()).state == state


async def test_details_of_an_answer_survive_replays(mesh):
    agent = Agent("host")

    @agent.workflow("flow")
    async def flow(run) -> AnswerDetails:
        answer = await run.ask("How many?", schema=int, details=True)
        await run.step(repr, answer.note)
        return answer

    handle = await mesh.start(flow)
    await run_until_idle(mesh, agent)
    await mesh.inbox.answer(handle.id, 3, by="stock", note="counted twice")
    await run_until_idle(mesh, agent, replay_every_step=True)
    assert await handle.result(10) == AnswerDetails(3, "stock", "counted twice")
