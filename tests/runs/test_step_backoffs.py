"""A local step between two attempts is waiting. It obeys a pause or drain, and keeps its count of attempts."""

import asyncio

import pytest

from streammesh import Agent, Run, Work
from streammesh.agent.runs import step_backoffs
from streammesh.errors import RunFailed, StepFailed
from streammesh.testing import run_until_idle
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import serving

pytestmark = pytest.mark.parametrize("mesh", [4], ids=["four-shards"], indirect=True)


class Outage:
    """A step that always fails. Its backoff is an hour after ``slow_after`` failures, and otherwise zero."""

    def __init__(self, monkeypatch, slow_after):
        self.attempts, self.slow_after, self.gate = [], slow_after, asyncio.Event()
        self.gate.set()
        monkeypatch.setattr(step_backoffs, "_delay", lambda failures: 3600 * (failures == self.slow_after))

    def agent(self, grace=60):
        agent = Agent("mailer", gossip=False, grace=grace)

        @agent.around
        async def count(work: Work):
            if work.name == "post":
                self.attempts.append(work.attempt)
            yield

        async def post() -> None:
            await self.gate.wait()
            raise OSError("down")

        async def hang() -> None:
            if self.slow_after:
                await asyncio.Event().wait()

        @agent.workflow("notify")
        async def notify(run: Run, then: str = "", once: bool = False) -> int:
            other = asyncio.create_task(run.step(hang)) if then == "wait" else asyncio.sleep(0)
            try:
                await run.step(post, retries=4, at_most_once=once)
            except StepFailed as error:
                await other
                if then == "raise":
                    raise
                if then == "continue":
                    run.continue_as_new()
                return error.attempts

        return agent


@pytest.mark.parametrize("during", ["backoff", "attempt"])
async def test_a_pause_holds_the_next_attempt(mesh, monkeypatch, during):
    outage, run = Outage(monkeypatch, 1), await mesh.start("notify")
    if during == "attempt":
        outage.gate.clear()
    async with serving(mesh, outage.agent()):
        await eventually(lambda: outage.attempts)
        await run.pause()
        outage.gate.set()
        await reaches(run, "paused")
        assert outage.attempts == [1]
        outage.slow_after = 0
        await run.resume()
        assert (await run.result(60), outage.attempts) == (5, [1, 2, 3, 4, 5])


@pytest.mark.parametrize("then", ["", "wait", "continue", "raise"])
async def test_the_count_survives_drains_but_not_a_retry_or_a_new_generation(mesh, monkeypatch, then):
    outage, run = Outage(monkeypatch, 0), await mesh.start("notify", then=then)
    for outage.slow_after in (2, 4):
        # The other step outlasts the drain.
        async with serving(mesh, outage.agent(grace=0.5 if then == "wait" else 60)):
            await eventually(lambda: len(outage.attempts) == outage.slow_after)
    outage.slow_after = 0
    await run_until_idle(mesh, outage.agent())
    if then == "raise":
        await run.retry()
        await run_until_idle(mesh, outage.agent())
        with pytest.raises(RunFailed, match="down"):
            await run.result(0)
    else:
        assert await run.result(0) == 5
    assert outage.attempts == [1, 2, 3, 4, 5] * (2 if then in ("continue", "raise") else 1)


async def test_a_pause_leaves_no_at_most_once_step_in_doubt(mesh, monkeypatch):
    outage, run = Outage(monkeypatch, 0), await mesh.start("notify", once=True)
    outage.gate.clear()
    async with serving(mesh, outage.agent()):
        await eventually(lambda: outage.attempts)
        await run.pause()
        outage.gate.set()
        await eventually(lambda: len(outage.attempts) == 5)
        await run.resume()
        assert await run.result(60) == 5


async def test_middleware_and_thread_hooks_get_the_traceparent_of_a_step(mesh):
    agent, seen, trace = Agent("mailer", gossip=False), [], f"00-{'a' * 32}-{'b' * 16}-01"

    @agent.around
    async def middleware(work: Work):
        seen.append((work.kind, work.traceparent))
        yield

    @agent.around_thread
    def hook(work: Work):
        seen.append(("thread", work.traceparent))
        yield

    def post() -> None: ...

    @agent.workflow("notify")
    async def notify(run: Run) -> None:
        await run.step(post)

    run = await mesh.start("notify")
    await mesh.store.command("HSET", mesh.keys.run(run.id), "traceparent", trace)
    await run_until_idle(mesh, agent)
    assert set(seen) == {("run", trace), ("step", trace), ("thread", trace)}
