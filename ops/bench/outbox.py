"""The SQL outbox on PostgreSQL: the time from a commit to its handler, and the rate at which a relay drains rows."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from statistics import median

import psycopg

from ops.bench.figures import Figure
from ops.bench.process import Server
from ops.bench.workload_size import Size
from streammesh import Agent, Mesh
from streammesh.sql import Database
from streammesh.sql.statements import BATCH_ROWS
from streammesh.testing import working
from tests.support.postgres import Postgres, find_program

__all__ = ["measure"]

#: The concurrent calls of the baseline. A relay sends as many rows in one batch.
CONCURRENT_CALLS = BATCH_ROWS
TIMEOUT_S = 600.0


def relay_of(database: str) -> tuple[Database, Agent]:
    """Create the tables, and return an agent that runs the relay."""
    db, agent = Database(database), Agent("relay")
    db.create_tables()
    agent.lifespan(db.relay)
    return db, agent


def commit_tasks(db: Database, database: str, count: int) -> float:
    """Commit ``count`` tasks in one transaction, and return the time at which the commit started."""
    with psycopg.connect(database) as connection:
        outbox = db.outbox(connection)
        for order in range(count):
            outbox.enqueue("receipt", order=order)
        return time.perf_counter()


async def delays(url: str, database: str, count: int) -> list[float]:
    """Return the ms from each of ``count`` commits to its handler."""
    db, agent = relay_of(database)
    arrivals, found = asyncio.Queue[float](), []

    @agent.capability("receipt")
    async def receipt(order: int) -> None:
        arrivals.put_nowait(time.perf_counter())

    async with Mesh.connect(url) as mesh, working(mesh, agent, timeout=60.0), asyncio.timeout(TIMEOUT_S):
        for _ in range(count):
            # Otherwise each commit would directly follow a poll.
            await asyncio.sleep(random.uniform(0.0, 0.4))
            committed = await asyncio.to_thread(commit_tasks, db, database, 1)
            found.append((await arrivals.get() - committed) * 1000)
    return found


async def relay_rate(url: str, database: str, count: int) -> float:
    """Return the rows per second at which a backlog reaches Redis, including the agent's startup. No handler runs."""
    db, agent = relay_of(database)

    @agent.capability("idle")
    async def idle() -> None:
        """An agent needs a handler."""

    commit_tasks(db, database, count)
    async with Mesh.connect(url) as mesh:
        began = time.perf_counter()
        async with working(mesh, agent, timeout=60.0), asyncio.timeout(TIMEOUT_S):
            while await mesh.store.command("XLEN", mesh.keys.tasks("receipt")) != count:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            return count / (time.perf_counter() - began)


async def direct_rate(url: str, count: int) -> float:
    """Return the tasks per second of concurrent `Mesh.enqueue` calls."""
    async with Mesh.connect(url) as mesh:
        began = time.perf_counter()
        for first in range(0, count, CONCURRENT_CALLS):
            orders = range(first, min(count, first + CONCURRENT_CALLS))
            await asyncio.gather(*(mesh.enqueue("receipt", order=order) for order in orders))
        return count / (time.perf_counter() - began)


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Measure each case on a new Redis server and an empty database."""
    if find_program("postgres") is None:
        say("outbox: skipped, because PostgreSQL is not installed; run .ci/install")
        return []
    small, large = size.outbox_backlogs
    rates: dict[int, list[float]] = {small: [], large: []}
    waits, direct = [], []
    with Postgres(fsync=True) as postgres:
        for turn in range(size.rounds):
            say(f"outbox, round {turn + 1} of {size.rounds}")
            with Server() as server:
                waits.append(asyncio.run(delays(server.url, postgres.create_database(), size.outbox_commits)))
            with Server() as server:
                direct.append(asyncio.run(direct_rate(server.url, small)))
            for count, found in rates.items():
                with Server() as server:
                    found.append(asyncio.run(relay_rate(server.url, postgres.create_database(), count)))
    return [
        Figure.shown("from a commit to its handler, p50", "ms", [*map(median, waits)]),
        Figure.shown("the same, longest", "ms", [*map(max, waits)]),
        Figure(f"a relay with {small:,} rows", "rows/s", tuple(rates[small]), "direct enqueues", tuple(direct)),
        Figure.against(
            f"a relay with {large:,} rows", "rows/s", rates[large], f"{small:,} rows", rates[small], least=0.8
        ),
    ]
