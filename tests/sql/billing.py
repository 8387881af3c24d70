"""The application of tests/sql/lost_writes.py. It uses only the public API of release 0.4.

``$SHOP`` holds the settings as JSON. Payments rely on `idempotency_key` and `@db.transaction` alone.
"""

import asyncio
import json
import os

from psycopg_pool import ConnectionPool

from streammesh import Agent, Run, idempotency_key
from streammesh.sql import Database

SETTINGS = json.loads(os.environ["SHOP"])
pool = ConnectionPool(SETTINGS["url"], min_size=1, max_size=6, open=True)
db = Database(pool)
agent = Agent("billing", slots=8, lease=2, gossip=False)  # no race: any lease may expire
relay = Agent("relay", lease=2, gossip=False)  # no race: any lease may expire
relay.capability("nothing")(lambda: None)
relay.lifespan(db.relay)
if SETTINGS["kind"] == "agent with relay":
    agent.lifespan(db.relay)


@agent.capability("charge", retries=20)
def charge(purchase: str, reference: str = "") -> None:
    """The payment provider ignores a request whose key it has seen."""
    with pool.connection() as connection:
        connection.execute(
            "INSERT INTO charges VALUES (%s, %s, %s) ON CONFLICT (key) DO UPDATE SET requests = charges.requests + 1",
            (idempotency_key(), purchase, reference),
        )


@db.transaction
def book(connection, purchase: str, reference: str = "") -> None:
    connection.execute("INSERT INTO bookings (purchase, reference) VALUES (%s, %s)", (purchase, reference))
    db.outbox(connection).enqueue("receipt", purchase=purchase)


@agent.capability("receipt", retries=20)
@db.transaction
def receipt(connection, purchase: str) -> None:
    connection.execute("INSERT INTO receipts VALUES (%s)", (purchase,))


@agent.capability("sell", retries=20)
def sell(purchase: str) -> None:
    charge(purchase)
    book(purchase)


@agent.workflow("invoice")
async def invoice(run: Run, purchase: str) -> None:
    reference = str(run.uuid())
    await run.call(charge, purchase, reference)
    await run.step(book, purchase, reference, retries=20)


@agent.workflow("order")
async def order(run: Run, purchase: str) -> None:
    await asyncio.gather(run.signal("confirmed"), run.sleep(0.05))
    await run.child("invoice", purchase=purchase)


@agent.workflow("subscription")
async def subscription(run: Run) -> None:
    for _ in range(5):
        if (purchase := await run.signal("buy")) is None:
            return
        await run.child("invoice", id=purchase, purchase=purchase)
    run.continue_as_new()


@agent.workflow("renewal")
async def renewal(run: Run) -> None:
    await run.child("invoice", purchase=f"renewal-{run.scheduled_at.timestamp():.0f}", wait=False)
