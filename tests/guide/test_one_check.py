"""A payload for a declared function is checked by the same code, wherever it is given."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import ConfigError, InvalidPayload, RunFailed
from streammesh.testing import working


@dataclass
class Charge:
    amount: int


@dataclass
class Refund:
    amount: int


BAD: dict[str, dict[str, Any]] = {"a Refund would arrive as Charge": {"op": Refund(5)}, "the unknown opp": {"opp": 1}}


@pytest.mark.parametrize("said", BAD)
async def test_schedules_auctions_and_forks_refuse_what_enqueue_refuses(mesh: Mesh, said: str) -> None:
    agent, bad = Agent("bank"), BAD[said]

    @agent.capability("book")
    async def book(op: Charge | Refund) -> None: ...

    @agent.workflow("pay")
    async def pay(run: Run, op: Charge | Refund) -> None:
        await run.auction(book, bad)

    with pytest.raises(ConfigError, match=said):
        agent.every(hours=1, input=bad)(book)
    async with working(mesh, agent):
        run = await mesh.start(pay, Charge(5))
        with pytest.raises(RunFailed, match=said):
            await run.result(10)
        for call in (
            mesh.enqueue(book, **bad),
            mesh.schedule("nightly", task=book, input=bad, every=60),
            mesh.schedule("nightly", workflow=pay, input=bad, every=60),
            mesh.auction(book, bad),
            run.fork("book.0", input=bad),
        ):
            with pytest.raises(InvalidPayload, match=said):
                await call


async def test_a_batch_refuses_a_payload_of_another_class(mesh: Mesh) -> None:
    @Agent("bank").batch("charge")
    async def charge(charges: list[Charge]) -> None: ...

    with pytest.raises(InvalidPayload, match="a Refund would arrive as Charge"):
        await mesh.enqueue(charge, Refund(5))  # type: ignore[call-overload]


async def test_no_private_keyword_of_start_takes_a_field(mesh: Mesh) -> None:
    agent = Agent("estate")

    @agent.workflow("house")
    async def house(run: Run, built: int, call: str) -> str:
        return f"{built} {call}"

    async with working(mesh, agent):
        assert await (await mesh.start("house", built=1920, call="ada")).result(10) == "1920 ada"
