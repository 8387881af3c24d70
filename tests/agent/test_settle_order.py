"""In a backlog, Redis settles one batch while the agent runs the next."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from streammesh import Agent, Mesh
from streammesh.store.store import Store
from tests.support.serving import serving

SLOTS = 16


@pytest.fixture
async def mesh(url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace, shards=1) as mesh:
        yield mesh


@pytest.fixture
def agent() -> Agent:
    agent = Agent("quick", slots=SLOTS)

    @agent.capability("echo")
    async def echo(n: int) -> int:
        return n

    return agent


def is_whole_claim(name: str, args: list[Any]) -> bool:
    return name == "task_claim" and args[1] == SLOTS and "echo" in args


async def test_outcomes_in_a_backlog_are_sent_between_a_claims_reply_and_the_next_claim(
    mesh: Mesh, agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.agent.claiming.settler.CLAIM_WAIT_S", 600)
    run, calls, settling = Store.run, list[str](), asyncio.Lock()

    async def recorded(store: Store, name: str, keys: Any, args: Any, *more: Any, **named: Any) -> Any:
        if name == "task_settle":
            calls.append("settle")
            async with settling:
                return await run(store, name, keys, args, *more, **named)
        if not is_whole_claim(name, args):
            return await run(store, name, keys, args, *more, **named)
        calls.append("claim")
        # Two connections can reply in any order.
        async with settling:
            reply = await run(store, name, keys, args, *more, **named)
        calls.append("reply")
        return reply

    tasks = await mesh.enqueue_many("echo", [{"n": n} for n in range(5 * SLOTS)])
    monkeypatch.setattr(Store, "run", recorded)
    async with serving(mesh, agent):
        assert await mesh.results(tasks, timeout=30) == list(range(5 * SLOTS))
    assert calls[:14] == ["claim", "reply", *["claim", "reply", "settle"] * 4]


async def test_outcomes_are_settled_even_if_the_next_claim_hangs(
    mesh: Mesh, agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, turns = Store.run, asyncio.Semaphore(1)

    async def hanging(store: Store, name: str, keys: Any, args: Any, *more: Any, **named: Any) -> Any:
        if is_whole_claim(name, args):
            await turns.acquire()
        return await run(store, name, keys, args, *more, **named)

    tasks = await mesh.enqueue_many("echo", [{"n": n} for n in range(2 * SLOTS)])
    monkeypatch.setattr(Store, "run", hanging)
    async with serving(mesh, agent):
        try:
            assert await mesh.results(tasks[:SLOTS], timeout=30) == list(range(SLOTS))
        finally:
            monkeypatch.setattr(Store, "run", run)
            turns.release()
