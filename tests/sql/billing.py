"""The application of tests/sql/lost_writes.py. It uses only the public API of release 0.5.

``$SHOP`` holds the settings as JSON. Payments rely on `idempotency_key` and `@db.transaction` alone.
"""

import asyncio
import json
import os
import random
from contextlib import suppress

from psycopg_pool import ConnectionPool

from streammesh import Agent, Run, idempotency_key
from streammesh.errors import StepFailed, StepInDoubt
from streammesh.sql import Database

SETTINGS = json.loads(os.environ["SHOP"])
pool = ConnectionPool(SETTINGS["url"], min_size=1, max_size=6, open=True)
db = Database(pool)
agent = Agent("billing", slots=8, lease=SETTINGS["lease"], gossip=False)
relay = Agent("relay", lease=SETTINGS["lease"], gossip=False)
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


def unpaid(batch: str) -> list[str]:
    """A run that starts again gets a shorter list."""
    query = "SELECT purchase FROM purchases WHERE purchase LIKE %s EXCEPT SELECT purchase FROM bookings ORDER BY 1"
    with pool.connection() as connection:
        return [purchase for (purchase,) in connection.execute(query, (f"{batch}.%",))]


agent.capability("book", retries=20)(book)


@agent.workflow("loop")
async def loop(run: Run) -> None:
    for purchase in await run.step(unpaid, run.id, retries=20):
        await run.call(charge, purchase)
        await run.call("book", purchase=purchase)


@agent.workflow("map")
async def map_(run: Run) -> None:
    await run.map(sell, [{"purchase": purchase} for purchase in await run.step(unpaid, run.id, retries=20)], limit=1)


@agent.capability("decide", retries=20)
@db.transaction
def decide(connection, subject: str, outcome: str = "returned") -> None:
    connection.execute("INSERT INTO outcomes VALUES (%s, %s)", (subject, outcome))


@agent.capability("payout", on_failure="decide")
async def payout(subject: str) -> None:
    raise OSError("the account is closed")


@agent.workflow("trial")
async def trial(run: Run, days: float) -> None:
    try:
        await run.signal("confirmed", timeout=days)
    except TimeoutError:
        await run.call(decide, run.id, "lapsed")
    else:
        await run.call(decide, run.id, "confirmed")


async def reserve() -> None:
    if random.random() < 0.5:
        raise LookupError("out of stock")


@agent.workflow("shipment")
async def shipment(run: Run) -> None:
    with suppress(StepFailed):
        async with run.saga() as saga:
            await run.call(decide, run.id, "paid")
            saga.undo("decide", subject=run.id, outcome="refunded")
            await run.step(reserve)
            await run.call(decide, run.id, "shipped")


@agent.capability("mail")
def mail(subject: str, number: int) -> None:
    """This effect has no key."""
    with pool.connection() as connection:
        connection.execute("INSERT INTO mails (subject, number) VALUES (%s, %s)", (subject, number))


@agent.workflow("mailing")
async def mailing(run: Run, count: int) -> None:
    for number in range(count):
        await (run.step if number % 3 else run.call)(mail, run.id, number)
    with suppress(StepInDoubt):
        await run.step(mail, run.id, count, at_most_once=True)


@agent.workflow("membership")
async def membership(run: Run) -> None:
    period = await run.signal("period")
    try:
        await run.signal("cancel", timeout=period)
    except TimeoutError:
        await run.child("invoice", purchase=run.id)
