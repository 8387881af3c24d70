"""A failed run continues under its own ID, and no successful step runs again."""

from __future__ import annotations

import asyncio
import subprocess
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from streammesh import Agent, Idle, Mesh, Run, RunHandle, TaskContext
from streammesh.errors import ResultTimeout, RunConflict, RunFailed, StepFailed
from streammesh.inspection.runs.run_history import RunHistory
from streammesh.store.reply_waits import Answer
from streammesh.testing import assert_replays
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

WAIT = 30


class Shop:
    """An agent whose `work` fails for the values in ``broken``. ``done`` counts the successful calls."""

    def __init__(self, *broken: Any) -> None:
        self.agent = Agent("shop", slots=32)
        self.broken, self.done, self.ids = set(broken), Counter[Any](), dict[Any, set[str]]()

        @self.agent.capability("work", retries=0)
        async def work(ctx: TaskContext, n: Any) -> Any:
            self.ids.setdefault(n, set()).add(ctx.id)
            return await self.local(n)

    async def local(self, n: Any) -> Any:
        if n in self.broken:
            raise ValueError(f"{n} is broken")
        self.done[n] += 1
        return n

    async def failed(self, mesh: Mesh, serve: Serve, workflow: Callable[..., Any]) -> RunHandle[Any]:
        self.agent.workflow("flow")(workflow)
        await serve(self.agent)
        run = await mesh.start("flow", id="r")
        with pytest.raises(RunFailed):
            await run.result(WAIT)
        return run

    async def retried(self, run: RunHandle[Any]) -> Any:
        self.broken.clear()
        assert await run.retry(by="ada") == "ok"
        result = await run.result(WAIT)
        assert_replays(self.agent, await run.history(), id=run.id)
        assert set(self.done.values()) <= {1}
        return result


@pytest.mark.parametrize("limit", [0, 1, 4])
async def test_retry_of_a_map_reruns_only_its_failed_and_cancelled_steps(mesh: Mesh, serve: Serve, limit: int) -> None:
    async def flow(run: Run) -> Any:
        return await run.map("work", [{"n": n} for n in range(12)], limit=limit)

    shop = Shop(2, 3, 7)
    run = await shop.failed(mesh, serve, flow)
    assert await shop.retried(run) == list(range(12))
    assert all(len(ids) == 1 for ids in shop.ids.values())
    assert await run.retry() == "unchanged succeeded"
    assert await mesh.store.command("XLEN", mesh.keys.dead("work", mesh.keys.shard_of("r"))) == 0
    (retry,) = [step for step in (await RunHistory(mesh.store, mesh.keys).read("r")).steps if step.what == "retry"]
    assert retry.name == "by ada"
    assert "is broken" in retry.error


async def test_retry_reuses_the_result_of_every_kind_of_step_that_succeeded_after_the_failed_step(
    mesh: Mesh, serve: Serve
) -> None:
    shop = Shop(1, "local 4")

    async def flow(run: Run) -> Any:
        gate = asyncio.Semaphore(2)

        async def branch(n: int) -> Any:
            async with gate:
                await run.call("work", n=n)
                await run.sleep(0.001)
                await run.step(shop.local, f"local {n}", at_most_once=n % 2 == 0)
                await run.step(shop.local, f"{n}" * 20_000)
                await run.library_step("adapter", partial(shop.local, f"library {n}"), fingerprint=n)
                await run.redis(("INCR", run.key("count")))
                return n

        results = await asyncio.gather(*map(branch, range(6)), return_exceptions=True)
        if any(isinstance(result, StepFailed) for result in results):
            raise RuntimeError("some failed")
        return results, await run.redis(("INCRBY", run.key("count"), 0))

    assert await shop.retried(await shop.failed(mesh, serve, flow)) == [list(range(6)), [6]]
    await mesh.store.command("DEL", mesh.keys.user("count", mesh.keys.shard_of("r")))


async def test_retry_reruns_the_step_that_failed_the_run_but_not_earlier_failures_that_were_handled(
    mesh: Mesh, serve: Serve
) -> None:
    async def flow(run: Run) -> Any:
        try:
            paid = await run.call("work", n="card")
        except StepFailed:
            paid = await run.call("work", n="invoice")
        try:
            await run.call("work", n="ship")
        except StepFailed:
            await run.call("work", n="apologize")
            raise
        return [paid, await run.call("work", n="thank")]

    shop = Shop("card", "ship")
    run = await shop.failed(mesh, serve, flow)
    assert await run.retry() == "ok"
    with pytest.raises(RunFailed, match="ship is broken"):
        await run.result(WAIT)
    assert await shop.retried(run) == ["invoice", "thank"]
    assert set(shop.done) == {"invoice", "apologize", "ship", "thank"}
    assert shop.ids["thank"] != shop.ids["apologize"]
    assert await (await run.fork("work.3", id="f")).result(WAIT) == ["invoice", "thank"]


async def test_retry_also_resumes_failed_and_cancelled_children(mesh: Mesh, serve: Serve) -> None:
    shop = Shop("b2")

    @shop.agent.workflow("part")
    async def part(run: Run, name: str) -> Any:
        await run.call("work", n=f"{name}1")
        if name != "c":
            await run.signal("go")
        return await run.call("work", n=f"{name}2")

    @shop.agent.workflow("flow")
    async def flow(run: Run) -> Any:
        return await asyncio.gather(*(run.child("part", id=name, name=name) for name in "abc"))

    await serve(shop.agent)
    run = await mesh.start("flow", id="r")
    await eventually(lambda: {"a1", "b1", "c2"} <= shop.done.keys())
    await mesh.run("r:b").signal("go")
    await reaches(run, "failed")
    shop.broken.clear()
    assert await run.retry() == "ok"
    assert (await run.retry()).startswith("unchanged")
    for id in ("r", "r:a"):
        for key in (mesh.keys.run(id), mesh.keys.journal(id)):
            assert await mesh.store.command("PTTL", key) == -1
    assert {head.id for head in await mesh.runs("open")} >= {"r", "r:a"}
    assert await mesh.runs("failed") == await mesh.runs("cancelled") == []
    await mesh.run("r:a").signal("go")
    assert await run.result(WAIT) == ["a2", "b2", "c2"]
    assert set(shop.done.values()) == {1}


async def test_a_question_that_timed_out_is_asked_again(mesh: Mesh, serve: Serve) -> None:
    shop, timeout = Shop(), [0.01]

    async def flow(run: Run) -> Any:
        await run.call("work", n=1)
        return await run.ask("Ship it?", options=["yes", "no"], timeout=timeout[0])

    run = await shop.failed(mesh, serve, flow)
    timeout[0] = 3600
    await run.retry()
    (question,) = await eventually(mesh.inbox.questions)
    await mesh.inbox.answer(question.id, "yes")
    assert (await run.result(WAIT), shop.done) == ("yes", {1: 1})


async def test_retry_does_not_reuse_an_answer_from_the_except_block_for_a_different_question(
    mesh: Mesh, serve: Serve
) -> None:
    shop = Shop(1)

    @shop.agent.workflow("flow")
    async def flow(run: Run) -> Any:
        try:
            await run.call("work", n=1)
        except StepFailed:
            await run.ask("Give up?")
            raise
        return await run.ask("Ship it?")

    async def answer(text: str) -> None:
        (question,) = await eventually(mesh.inbox.questions)
        await mesh.inbox.answer(question.id, text)

    await serve(shop.agent)
    run = await mesh.start("flow", id="r")
    await answer("give up")
    await reaches(run, "failed")
    shop.broken.clear()
    await run.retry()
    await answer("ship")
    assert await run.result(WAIT) == "ship"


async def test_sleep_after_a_retry_does_not_reuse_the_fired_timer_of_the_earlier_except_block(
    mesh: Mesh, serve: Serve
) -> None:
    async def flow(run: Run) -> None:
        try:
            await run.call("work", n=1)
        except StepFailed:
            await run.sleep(0.001)
            raise
        await run.sleep(86_400)

    async def sleeps() -> bool:
        return any(target.startswith("timer") for target in (await run.head()).open.values())

    shop = Shop(1)
    run = await shop.failed(mesh, serve, flow)
    shop.broken.clear()
    await run.retry()
    await eventually(sleeps)
    await run.terminate()


async def test_waiting_for_the_result_of_a_retried_run_ignores_its_earlier_failure(mesh: Mesh, serve: Serve) -> None:
    async def flow(run: Run) -> Any:
        await run.call("work", n=1)
        return await run.signal("go")

    shop = Shop(1)
    run = await shop.failed(mesh, serve, flow)
    await run.retry()
    await reaches(run, "failed")
    shop.broken.clear()
    await run.retry()
    await reaches(run, "parked")
    # Whether the real reply is still unread depends on timing, so deliver it here.
    old = Answer("run r", "failed", "old", "0-0")
    deliver = partial(asyncio.get_running_loop().call_soon, mesh.replies.resolve, old)
    mesh.replies.may_have_unread = True
    deliver()
    with pytest.raises(ResultTimeout):
        await run.result(0.2)
    deliver()
    chunks = run.stream(idle=0.05)
    assert isinstance(await anext(chunks, None), Idle)
    await chunks.aclose()
    await run.signal("go", 7)
    assert await run.result(WAIT) == 7


async def test_retry_is_rejected_if_it_would_repeat_a_successful_at_most_once_step(mesh: Mesh, serve: Serve) -> None:
    shop = Shop()

    async def flow(run: Run) -> None:
        await run.step(shop.local, "charge", at_most_once=True)
        run.blame(error := ValueError("the receipt is invalid"), run.last_path)
        raise error

    run = await shop.failed(mesh, serve, flow)
    with pytest.raises(RunConflict, match=r"its at-most-once step \S+ has already succeeded"):
        await run.retry()
    assert ((await run.head()).state, shop.done) == ("failed", {"charge": 1})


async def test_run_that_failed_in_workflow_code_succeeds_if_retried_after_a_fix(mesh: Mesh, serve: Serve) -> None:
    shop, prices = Shop(), dict[int, int]()

    async def flow(run: Run) -> Any:
        return prices[await run.call("work", n=1)]

    run = await shop.failed(mesh, serve, flow)
    prices[1] = 5
    assert await shop.retried(run) == 5


async def test_failed_fork_can_be_retried(mesh: Mesh, serve: Serve) -> None:
    async def flow(run: Run) -> Any:
        return await run.map("work", [{"n": n} for n in range(2)])

    shop = Shop(0, 1)
    fork = await (await shop.failed(mesh, serve, flow)).fork("1:work.0", id="f")
    await reaches(fork, "failed")
    assert await shop.retried(fork) == [0, 1]


@pytest.mark.parametrize("recorded", [True, False], ids=["this release", "an earlier release"])
async def test_retry_raises_run_conflict_if_compensations_have_run(mesh: Mesh, serve: Serve, recorded: bool) -> None:
    async def flow(run: Run) -> None:
        async with run.saga() as saga:
            saga.undo("work", n="refund")
            await run.call("work", n="ship")

    run = await Shop("ship").failed(mesh, serve, flow)
    if not recorded:
        await mesh.store.command("HDEL", mesh.keys.run("r"), "ending")
    before = await run.history()
    with pytest.raises(RunConflict, match=r"compensations .*streammesh run fork r --from work\.0"):
        await run.retry()
    assert await run.history() == before


PARALLEL = """
import asyncio
from redis.asyncio import Redis, RedisCluster
from streammesh import Agent, Run

agent = Agent("readers", slots=64)
redis = (RedisCluster if "+cluster" in URL else Redis).from_url(URL.replace("+cluster", "").partition(",")[0])

@agent.capability("read", retries=0)
async def read(n: int) -> int:
    await redis.hincrby(f"{SPACE}-calls", str(n))
    while n >= 170 and not await redis.exists(f"{SPACE}-open"):
        await asyncio.sleep(0.05)
    if n in (150, 151, 152) and not await redis.exists(f"{SPACE}-fixed"):
        raise ValueError("rate limited")
    return n * n

@agent.workflow("digest")
async def digest(run: Run) -> int:
    return sum(await run.map("read", [{"n": n} for n in range(200)]))

agent.run(URL, namespace=SPACE)
"""


@pytest.mark.full
@pytest.mark.leaves_work
async def test_retried_run_repeats_no_successful_step_even_if_its_agent_is_killed(
    mesh: Mesh, redis: Any, namespace: str, script: Callable[..., subprocess.Popen[str]]
) -> None:
    async def calls() -> dict[int, int]:
        return {int(n): int(count) for n, count in (await redis.hgetall(f"{namespace}-calls")).items()}

    async def succeeded() -> set[int]:
        steps = (await RunHistory(mesh.store, mesh.keys).read("r")).steps
        return {int(step.path.partition(":")[0]) for step in steps if step.state == "succeeded"}

    async def halfway() -> bool:
        return await succeeded() == set(range(170))

    first = script(PARALLEL)
    run = await mesh.start("digest", id="r")
    await reaches(run, "failed")
    await redis.set(f"{namespace}-fixed", 1)
    early, early_calls = await succeeded(), await calls()
    assert len(early) > 80
    assert await run.retry() == "ok"
    await eventually(halfway)
    first.kill()
    before = await calls()
    await redis.set(f"{namespace}-open", 1)
    script(PARALLEL)
    assert await run.result(60) == sum(n * n for n in range(200))
    after = await calls()
    assert all(after[n] == early_calls[n] == 1 for n in early)
    assert all(after[n] == before[n] for n in range(170))
    await redis.delete(*(f"{namespace}-{name}" for name in ("calls", "fixed", "open")))
