"""An application with an outbox and transactions. Every release since 0.4 can run it. Do not change its workflows.

`python sql_app.py URL DATABASE_URL` leaves waiting rows, an undeliverable row, and the markers of unfinished work. It
then kills itself between a commit and the settlement of that task.
"""

import asyncio
import logging
import os
import sys
from datetime import date, timedelta
from decimal import Decimal

import sqlalchemy

from streammesh import Agent, Mesh, Run
from streammesh.sql import Database
from streammesh.testing import run_until_idle
from tests.releases.stored_meshes import NAMESPACE


def engine_for(database: str) -> sqlalchemy.Engine:
    """``database`` is a PostgreSQL URL or the path of a SQLite file."""
    return sqlalchemy.create_engine(
        database.replace("://", "+psycopg://") if "://" in database else f"sqlite:///{database}"
    )


def make_agent(engine: sqlalchemy.Engine, name: str, after_commit=lambda entry: None) -> tuple[Agent, Database]:
    # The recorded markers must not expire.
    agent, db = Agent(name, gossip=False), Database(engine, retention=timedelta(days=11_000), name="shop")

    @db.transaction(name="book")
    def book(session, entry: str, details: dict) -> str:
        session.execute(sqlalchemy.text("INSERT INTO ledger VALUES (:entry, :name)"), {"entry": entry, "name": name})
        return f"booked by {name}"

    def book_and_report(entry: str) -> str:
        receipt = book(entry, {"total": Decimal("19.90"), "due": date(2030, 1, 31), "rate": 0.19, "note": None})
        after_commit(entry)
        return receipt

    agent.capability("book", retries=0)(lambda entry: book_and_report(entry))

    @agent.workflow("invoice")
    async def invoice(run: Run) -> list[str]:
        return [await run.step(book, f"{run.id} first", {}), await run.step(book_and_report, f"{run.id} second")]

    @agent.workflow("order")
    async def order(run: Run) -> list:
        return [await run.signal("paid"), await run.signal("paid")]

    return agent, db


async def main(url: str, database: str) -> None:
    def after_commit(entry: str) -> None:
        if entry == "killed":
            os._exit(0)
        raise ConnectionError("the report was not sent")

    engine = engine_for(database)
    agent, db = make_agent(engine, "old", after_commit)
    agent.lifespan(db.relay)
    db.create_tables()
    with engine.begin() as connection:
        connection.execute(sqlalchemy.text("CREATE TABLE ledger (entry TEXT, agent TEXT)"))
        outbox = db.outbox(connection)
        outbox.enqueue("book", id="dead", entry="dead")
        outbox.start("invoice", id="failed")
        outbox.start("order", id="parked")
        outbox.signal("parked", "paid", 1)
        outbox.signal("missing", "paid", 0)
        connection.execute(sqlalchemy.text("CREATE TABLE sent AS SELECT * FROM streammesh_outbox WHERE seq IN (3, 4)"))
    async with Mesh.connect(url, namespace=NAMESPACE, shards=3) as mesh:
        await run_until_idle(mesh, agent, timeout=200)
        with engine.begin() as connection:
            # As if the relay had died after it sent these rows.
            connection.execute(sqlalchemy.text("INSERT INTO streammesh_outbox SELECT * FROM sent"))
            connection.execute(sqlalchemy.text("DROP TABLE sent"))
            outbox = db.outbox(connection)
            outbox.signal("parked", "paid", 2)
            outbox.enqueue("book", entry="generated ID")
            outbox.enqueue("book", id="waiting", entry="waiting", priority="high", key=7, headers={"customer": "acme"})
            outbox.enqueue("book", id="delayed", entry="delayed", delay=3600)
            outbox.start("invoice", {}, id="acme:1", key="acme", version=1, retention=3600)
            outbox.start("order", id="signalled")
            outbox.signal("signalled", "paid", {"cents": 5}, id="payment-1")
            outbox.signal("signalled", "paid", "Grüße")
        await mesh.enqueue("book", id="killed", entry="killed")
        await make_agent(engine, "old", after_commit)[0].serve(mesh)


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import sql_app

    logging.disable()
    asyncio.run(sql_app.main(*sys.argv[1:]))
