"""After lost writes, a task keeps its key if only the arguments in ``@db.transaction(ignore=)`` have changed."""

import itertools
from contextlib import suppress

import pytest

from streammesh import Agent, Run
from streammesh.testing import run_until_idle
from tests.sql.relays import drained, relaying, start
from tests.support.backups import back_up

pytestmark = pytest.mark.parametrize("kind", ["sqlalchemy-sqlite"])


async def bookings(sql, mesh, url, way):
    """Run the outbox's workflow twice from one backup, with other times, and return the invoices that were booked."""
    agent, booked, clock = Agent("billing"), [], itertools.count()

    @agent.capability("book")
    @sql.db.transaction(ignore=["paid_at"])
    def book(session, invoice: str, paid_at: int) -> None:
        booked.append(invoice)

    def now() -> int:
        return next(clock)

    @agent.workflow("flow")
    async def flow(run: Run, way: str = way) -> None:
        if way == "child":
            await run.child(flow, "call")
            return
        if way == "generation":
            run.continue_as_new(way="call")
        for invoice in "aab":
            payload = {"invoice": invoice, "paid_at": await run.step(now)}
            if way == "call":
                await run.call(book.with_options(key="acme"), **payload)
            elif way == "undo":
                with suppress(KeyError):
                    async with run.saga() as saga:
                        saga.undo(book, **payload)
                        raise KeyError
            else:
                await (run.map(book, [payload]) if way == "map" else run.auction(book, payload))

    async with relaying(sql.db, mesh):
        await drained(mesh)
    restore = back_up(url)
    for _ in range(2):
        restore()
        await run_until_idle(mesh, agent)
        await mesh.run("renewal").result(0)
    return "".join(booked)


@pytest.mark.parametrize("way", ["call", "map", "auction", "undo", "child", "generation"])
async def test_each_call_is_booked_once(sql, mesh, url, way):
    await sql.send(start("renewal"))
    assert await bookings(sql, mesh, url, way) == "aab"


@pytest.mark.parametrize("way", ["call", "child", "generation"])
async def test_the_keys_from_a_row_of_0_6_still_follow_from_all_arguments(sql, mesh, url, way):
    await sql.send(start("renewal"))
    sql.query("UPDATE streammesh_outbox SET message = json_set(message, '$.by_arguments', json('true'))")
    assert await bookings(sql, mesh, url, way) == "aabaab"
