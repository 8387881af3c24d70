"""The application of the crash tests: an agent, and a producer that runs with ``python -m tests.sql.shop``.

``$SHOP`` holds the settings as JSON. Each crash leaves a file in ``folder``, so that it happens only once.
"""

import asyncio
import json
import os
import random
import signal
from contextlib import suppress
from pathlib import Path

from streammesh import Agent, Run
from streammesh.sql import relay_connection
from streammesh.sql.relay import OutboxRelay
from tests.sql.libraries import Library, resolved

SETTINGS = json.loads(os.environ["SHOP"])
#: While these files exist, nothing crashes, and few orders are placed.
RECOVERING, BACKLOG = (Path(SETTINGS["folder"], name) for name in ("recovering", "backlog"))
if "django" in SETTINGS["kind"]:
    from django.conf import settings

    settings.configure()

sql = Library(
    SETTINGS["kind"], SETTINGS["url"], pgbouncer=SETTINGS.get("pgbouncer", False), schema=SETTINGS.get("schema")
)
agent = Agent("shop", slots=4, lease=2)  # no race: any lease may expire
relay_connection.QUIET_S = relay_connection.CONFIRM_S = 1.5


@agent.lifespan
async def open_pool():
    async with sql:
        yield


agent.lifespan(sql.db.relay)


def crash_once(place, order=0):
    """Die with SIGKILL the first time that one of the chosen orders gets here."""
    if order % SETTINGS["crash_every"] == 0 and not RECOVERING.exists():
        try:
            Path(SETTINGS["folder"], f"crash-{place}-{order}").touch(exist_ok=False)
        except FileExistsError:
            return
        os.kill(os.getpid(), signal.SIGKILL)


@sql.transaction
async def book(tx, kind: str, order: int) -> int:
    await sql.execute(tx, f"INSERT INTO ledger VALUES ('{kind}', {order})")
    if kind == "task":
        await resolved(sql.db.outbox(tx).enqueue("book", kind="follow-up", order=order))
    return order


agent.capability("book", retries=100)(book)


async def book_then_crash(kind: str, order: int) -> int:
    result = await sql.call(book, kind, order)
    crash_once(kind, order)
    return result


@agent.capability("credit", retries=100)
async def credit(order: int) -> int:
    # The control: this write has no marker, so crashes repeat it. It would not leave a replica either.
    with suppress(Exception):
        await sql.commit(lambda tx: sql.execute(tx, f"INSERT INTO ledger VALUES ('plain', {order})"))
    return await book_then_crash("task", order)


if SETTINGS.get("isolated"):

    @agent.capability("isolated", isolation="process", retries=1)
    def isolated(order: int) -> int:
        return asyncio.run(book_then_crash("process", order))


@agent.workflow("fulfill")
async def fulfill(run: Run) -> int:
    return await run.step(book_then_crash, "step", await run.signal("paid"))


def _crash_before_deleting(relay, chain, outcomes, recording=OutboxRelay._recording):
    for row in outcomes:
        if row.text and (message := json.loads(row.text))["name"] == "credit":
            crash_once("relay", message["payload"]["order"])
    return recording(relay, chain, outcomes)


OutboxRelay._recording = _crash_before_deleting


async def place_order(tx):
    order, outbox = random.randrange(2**31), sql.db.outbox(tx)
    await sql.execute(tx, f"INSERT INTO orders VALUES ({order})")
    await resolved(outbox.enqueue(credit, order))
    await resolved(outbox.signal(await resolved(outbox.start(fulfill)), "paid", order))
    if random.random() < 0.2:
        raise LookupError("rolled back")


async def produce():
    async with sql:
        while True:
            # Like a web server, the producer outlives a failed request.
            with suppress(Exception):
                await sql.commit(place_order)
            await asyncio.sleep(1 if BACKLOG.exists() else 0.05)


if __name__ == "__main__":
    asyncio.run(produce())
