"""Commits are fenced by agent and attempt, so an agent that has lost a run cannot write to it."""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.agent.runs.run_committer import RECORD_SUFFIX_BYTES
from streammesh.runs.engine.outbox import Effect
from streammesh.runs.run_store import Commit
from tests.support.eventually import eventually
from tests.support.serving import gated

pytestmark = pytest.mark.anyio


class Clerk:
    """An agent whose one workflow is in the middle of a local step until it is let go, and writes then."""

    def __init__(self, name: str, lease: float = 10.0) -> None:
        self.agent = Agent(name, lease=lease)
        self.going, self.gate = asyncio.Event(), asyncio.Event()
        #: How often its step began.
        self.began = 0

        async def hold() -> str:
            self.began += 1
            self.going.set()
            await self.gate.wait()
            return name

        @self.agent.workflow("held")
        async def held(run: Run) -> list[Any]:
            done = await run.step(hold)
            return [done, (await run.redis(("INCR", run.key("n"))))[0]]

    def serving(self, mesh: Mesh) -> AbstractAsyncContextManager[None]:
        return gated(mesh, self.agent, self.gate)


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.realtime
async def test_agent_whose_lease_expired_cannot_write_to_a_run_that_another_agent_took_over(
    url: str, namespace: str, shards: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the heartbeats are lost, not the connections. Both executors have journals of the same length."""
    async with Mesh.connect(url, namespace=namespace, shards=shards) as mesh:
        late, other = Clerk("late", lease=1.0), Clerk("other", lease=1.0)
        async with late.serving(mesh):
            run = await mesh.start("held", id="r")
            await asyncio.wait_for(late.going.wait(), 30)
            serving = late.agent.serving
            assert serving
            runs, executor = serving.parts.runs, serving.parts.run_executor
            assert runs
            assert executor
            with monkeypatch.context() as patch:
                patch.setattr(serving.parts.heartbeat, "_beat", lambda card: None)
                # It would take its own run back, and be another attempt.
                runs.slots.draining = True
                runs.wake()
                async with other.serving(mesh):
                    await asyncio.wait_for(other.going.wait(), 30)
                    before = await run.history()
                    assert len(before) == 1
                    # Both are in the same step, and know the same journal: nothing but the fence tells them apart.
                    late.gate.set()
                    await eventually(lambda: executor.services.committer.fenced == 1, timeout=30)
                    assert await run.history() == before
                    assert await mesh.store.command("EXISTS", mesh.keys.user("n", mesh.keys.shard_of("r"))) == 0
                    other.gate.set()
                    assert await run.result(30) == ["other", 1]
                    patch.undo()

                    async def back() -> bool:
                        return len(await mesh.registry.agents()) == 2

                    await eventually(back, timeout=30)
        assert (late.began, other.began) == (1, 1)
        journal = await run.history()
        assert [record["what"] for record in journal] == ["start", "step", "step", "end"]
        head = await run.head()
        assert (head.state, head.fields["attempt"]) == ("succeeded", "2")


@pytest.mark.parametrize("then", ["continue", "park", "succeeded", "failed", "stuck", "again"])
@pytest.mark.parametrize("zombie", ["another agent, in this attempt", "this agent, in an attempt before", "both"])
async def test_journal_write_from_the_wrong_agent_or_an_earlier_attempt_is_rejected(
    url: str, namespace: str, zombie: str, then: str
) -> None:
    """It knows the journal to its end, and has never said this before."""
    async with Mesh.connect(url, namespace=namespace) as mesh:
        clerk = Clerk("clerk")
        async with clerk.serving(mesh):
            run = await mesh.start("held", id="r")
            await asyncio.wait_for(clerk.going.wait(), 30)
            head = (await run.head()).fields
            texts = await mesh.store.command("LRANGE", mesh.keys.journal("r"), 0, -1)
            agent, attempt = head["agent"], int(head["attempt"])
            agent = "ghost.99" if zombie != "this agent, in an attempt before" else agent
            attempt = attempt - 1 if zombie != "another agent, in this attempt" else attempt
            value = '"stolen"' if then == "succeeded" else '["go"]' if then == "park" else ""
            step = (
                b'{"what":"step","path":"hold.0","name":"hold","after":0,"result":"stolen",'
                b'"at":"2026-01-01T00:00:00.000Z"}'
            )
            effects = [
                Effect("timer", "t.0", (1, 0)),
                Effect("redis", "redis.0", (0, 1, 2, "INCR", mesh.keys.user("n"))),
                Effect("status", "", ('{"by":"a ghost"}',)),
            ]
            last = texts[-1].encode()[-RECORD_SUFFIX_BYTES:]
            commit = Commit("r", attempt, 424242, len(texts), [last], then, value, [step], effects)
            assert await mesh.journal.commit(agent, commit) == ["fenced"]
            assert (await run.head()).fields == head
            assert await mesh.store.command("LRANGE", mesh.keys.journal("r"), 0, -1) == texts
            assert await mesh.store.command("EXISTS", mesh.keys.user("n"), mesh.keys.due()) == 0
            clerk.gate.set()
            assert await run.result(30) == ["clerk", 1]
